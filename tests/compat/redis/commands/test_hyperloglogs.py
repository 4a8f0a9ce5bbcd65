"""Tests that HyperLogLogs match Valkey's bytes and counts at every size, and of invalid values."""

import pytest

from raftcache.cache.ops import Get, Set
from raftcache.compat.redis.commands.encodings import hyperloglog
from tests.support.cache.commands import Server
from tests.support.valkey import Reply, run_server


def test_hyperloglog_matches_valkey_from_sparse_to_dense() -> None:
    server = Server()
    encodings = set()
    added = 0
    with run_server() as valkey:
        for count in (0, 1, 9, 90, 900, *[100] * 9, 8000, 8000):
            elements = [b"element %d" % number for number in range(added, added + count)][::-1]
            added += count
            for args in (
                ("PFADD", "all", *elements[:5000]),
                ("PFADD", "other", *elements[::2]),
                ("PFMERGE", "merged", "all", "other"),
                ("GETRANGE", "all", 0, -1),
                ("GETRANGE", "merged", 0, 7),
                ("GETRANGE", "merged", 16, -1),
                ("PFCOUNT", "all", "other"),
                ("PFCOUNT", "merged"),
            ):
                assert Reply.parse(server.call(*args)) == valkey.send(*args), (added, args[:4])
            encodings.add(server.call("GETRANGE", "all", 4, 4))
    assert len(encodings) == 2


def test_pfadd_and_pfmerge_keep_the_ttl() -> None:
    server = Server()
    server.apply(Set(b"h", hyperloglog.EMPTY, 5000))
    assert server.call("PFADD", "h", "a") == b":1\r\n"
    assert server.call("PFMERGE", "h", "none") == b"+OK\r\n"
    assert server.apply(Get(b"h")).ttl_ms == 5000


HEADER = hyperloglog.EMPTY[:16]


@pytest.mark.parametrize(
    ("value", "code"),
    [
        (b"", b"WRONGTYPE"),
        (b"HYLL\0" + bytes(100), b"WRONGTYPE"),
        (b"HYLL\2" + hyperloglog.EMPTY[5:], b"WRONGTYPE"),
        (HEADER, b"INVALIDOBJ"),
        (HEADER + b"\x7f", b"INVALIDOBJ"),
        (HEADER + b"\x7f\xfe", b"INVALIDOBJ"),
        (HEADER + b"\x7f\xff" * 2, b"INVALIDOBJ"),
        (HEADER + b"\x7f\xff" * 200_000, b"INVALIDOBJ"),  # run lengths that overflow a C int
    ],
    ids=range(8),
)
def test_corrupt_hyperloglog_is_rejected(value: bytes, code: bytes) -> None:
    server = Server()
    server.apply(Set(b"h", value))
    for args in (("PFADD", "h", "a"), ("PFCOUNT", "h"), ("PFMERGE", "to", "h")):
        assert server.call(*args).startswith(b"-" + code)


def test_pfcount_handles_out_of_range_registers() -> None:
    server = Server()
    server.apply(Set(b"h", b"HYLL\0" + bytes(11) + b"\xff" * 12288))
    assert server.call("PFCOUNT", "h") == b":%d\r\n" % (2**63 - 1)
