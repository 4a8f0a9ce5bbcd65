"""Tests of stream behavior that depends on the clock or on many entries.

``same_as_valkey`` covers reply compatibility.
"""

import re

import pytest

from raftcache.cache.types.streams import MAX_NAME_BYTES, NODE_BYTES
from raftcache.compat.redis.commands.streams.reading import (
    MAX_DELIVERED,
    MAX_DELIVERED_BYTES,
    MAX_DELIVERED_FIELDS,
)
from tests.support.cache.commands import CLOCK_ORIGIN_MS, Server


def server_with_stream(count: int, *fields: bytes) -> Server:
    """Return a server whose stream ``k`` has the group ``g`` and ``count`` entries from ``1-0``."""
    server = Server()
    server.call("XGROUP", "CREATE", "k", "g", 0, "MKSTREAM")
    for _ in range(count):
        server.call("XADD", "k", "1-*", *(fields or (b"f", b"v")))
    return server


def numbers(reply: bytes) -> list[int]:
    """Return the sequence numbers of all IDs in a reply."""
    return [int(number) for number in re.findall(rb"\n1-(\d+)\r", reply)]


def read(server: Server) -> list[int]:
    return numbers(server.call("XREADGROUP", "GROUP", "g", "c", "STREAMS", "k", ">"))


def test_xadd_ids_use_log_time_and_increase_if_clock_goes_back() -> None:
    server = Server()
    now_ms = CLOCK_ORIGIN_MS + server.time_ms
    assert b"\n%d-0\r" % now_ms in server.call("XADD", "k", "*", "f", "v")
    server.clock_origin_ms -= 60_000
    assert b"\n%d-1\r" % now_ms in server.call("XADD", "k", "*", "f", "v")


def test_xclaim_requires_min_idle_time() -> None:
    server = server_with_stream(1)
    read(server)
    claim = ("XCLAIM", "k", "g", "d", 100, "1-0")
    server.time_ms += 99
    assert numbers(server.call(*claim)) == []
    assert server.call("XPENDING", "k", "g", "-", "+", 1).endswith(b"c\r\n:99\r\n:1\r\n")
    server.time_ms += 1
    assert numbers(server.call(*claim)) == [0]
    assert numbers(server.call(*claim)) == []
    server.time_ms += 7
    consumers = server.call("XINFO", "CONSUMERS", "k", "g")
    assert re.findall(rb"(?:idle|inactive)\r\n:(\d+)", consumers) == [b"107", b"107", b"7", b"7"]


@pytest.mark.parametrize(
    ("limit", "fields"),
    [
        (MAX_DELIVERED, ()),
        (2, (b"f", b"v") * (MAX_DELIVERED_FIELDS // 2)),
        (1, (b"f", bytes(MAX_DELIVERED_BYTES))),
    ],
    ids=["entries", "fields", "bytes"],
)
def test_xreadgroup_splits_a_backlog_over_several_replies(
    limit: int, fields: tuple[bytes, ...]
) -> None:
    server = server_with_stream(limit + 1, *fields)
    assert [read(server) for _ in range(3)] == [[*range(limit)], [limit], []]


def test_xautoclaim_cursor_resumes_a_truncated_claim() -> None:
    server = server_with_stream(MAX_DELIVERED + 1)
    while read(server):
        pass
    claim = ("XAUTOCLAIM", "k", "g", "d", 0)
    options = ("COUNT", 10**6, "JUSTID")
    cursor, *claimed = numbers(server.call(*claim, 0, *options))
    assert claimed == [*range(MAX_DELIVERED)]
    assert numbers(server.call(*claim, f"1-{cursor}", *options)) == [MAX_DELIVERED]


def test_approximate_trim_removes_whole_nodes_within_limit() -> None:
    server = server_with_stream(450)
    assert server.call("XTRIM", "k", "MAXLEN", "~", 351) == b":0\r\n"
    assert server.call("XTRIM", "k", "MAXLEN", "~", 10, "LIMIT", 199) == b":100\r\n"
    assert server.call("XTRIM", "k", "MINID", "~", "1-399") == b":200\r\n"
    large = server_with_stream(5, b"f", bytes(NODE_BYTES))
    assert large.call("XTRIM", "k", "MAXLEN", "~", 2) == b":3\r\n"


def test_groups_with_adjacent_names_have_separate_consumers() -> None:
    server = server_with_stream(1)
    names = (b"\xfe", b"\xff", b"\0\0", b"\0\xff", b"\1\0")
    for name in names:
        server.call("XGROUP", "CREATE", "k", name, 0)
        server.call("XREADGROUP", "GROUP", name, name, "STREAMS", "k", ">")
    for name in names:
        assert server.call("XINFO", "CONSUMERS", "k", name).startswith(b"*1\r\n")
        assert server.call("XPENDING", "k", name).startswith(b"*4\r\n:1\r\n")
        assert server.call("XGROUP", "DESTROY", "k", name) == b":1\r\n"


def test_destroyed_group_leaves_no_data() -> None:
    server = server_with_stream(1)
    before = server.machine.stats.bytes
    server.call("XGROUP", "CREATE", "k", "other", 0)
    server.call("XREADGROUP", "GROUP", "other", "ann", "STREAMS", "k", ">")
    assert server.call("XGROUP", "DESTROY", "k", "other") == b":1\r\n"
    assert server.machine.stats.bytes == before


def test_overlong_name_is_rejected_and_nothing_is_delivered() -> None:
    server = server_with_stream(1)
    name = bytes(MAX_NAME_BYTES + 1)
    assert b"the limit is 1024" in server.call("XGROUP", "CREATE", "k", name, 0)
    rejected = server.call("XREADGROUP", "GROUP", "g", name, "STREAMS", "k", ">")
    assert b"the limit is 1024" in rejected
    assert read(server) == [0]
