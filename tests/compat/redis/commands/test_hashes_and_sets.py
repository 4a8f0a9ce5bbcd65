"""Tests of hashes and sets that a comparison with Valkey cannot cover: order, randomness and
limits.
"""

from collections import Counter

import pytest

from raftcache.cache.types.btree import Elements
from raftcache.cache.types.member_map import PAGE_MEMBERS, page
from raftcache.config.limits import WorkLimits
from tests.support.cache.commands import Server
from tests.support.cache.snapshots import restore_machine
from tests.support.valkey import Reply


def texts(server: Server, *args: bytes | str | int) -> list[bytes]:
    return Reply.parse(server.call(*args)).texts


def encoding(server: Server, key: bytes = b"k") -> str:
    return server.machine.cache.table.get(key).value.encoding()


def names(count: int, start: int = 0) -> list[bytes]:
    return [b"m%d" % number for number in range(start, start + count)]


def test_small_set_keeps_insertion_order_after_intset() -> None:
    server = Server()
    server.call("SADD", "k", 10, -2, 3)
    assert (texts(server, "SMEMBERS", "k"), encoding(server)) == ([b"-2", b"3", b"10"], "intset")
    server.call("SADD", "k", "z", 1, "a")
    assert texts(server, "SMEMBERS", "k") == [b"-2", b"3", b"10", b"z", b"1", b"a"]


@pytest.mark.parametrize(
    ("fitting", "overflowing", "small"),
    [
        (["SADD", "k", *range(512)], ["SADD", "k", 512], "intset"),
        (["SADD", "k", *range(128)], ["SADD", "k", "a"], "intset"),
        (["SADD", "k", *names(128)], ["SADD", "k", "a"], "listpack"),
        (["SADD", "k", "a" * 64], ["SADD", "k", "a" * 65], "listpack"),
        (["HSET", "k", *names(1024)], ["HSET", "k", "a", 1], "listpack"),
        (["HSET", "k", "a", "v" * 64], ["HSET", "k", "a", "v" * 65], "listpack"),
    ],
)
def test_encoding_changes_at_redis_thresholds(fitting, overflowing, small) -> None:
    server = Server()
    server.call(*fitting)
    server.call(*fitting)
    assert encoding(server) == small
    server.call(*overflowing)
    assert encoding(server) == "hashtable"


@pytest.mark.parametrize("name", ["HTTL", "HPTTL", "HEXPIRETIME", "HPEXPIRETIME", "HPERSIST"])
def test_field_ttl_commands_reply_like_redis_7_4(name: str) -> None:
    server = Server()
    server.call("HSET", "k", "f", "")
    server.call("SADD", "set", "f")
    for line, expected in {
        "k fields 3 f g f": b"*3\r\n:-1\r\n:-2\r\n:-1\r\n",
        "none FIELDS 1 f": b"*1\r\n:-2\r\n",
        "set x x x": b"-WRONGTYPE ",
        "none 1 FIELDS f": b"-ERR Mandatory argument FIELDS is missing or not at the right",
        "k FIELDS 0 f": b"-ERR Number of fields must be a positive integer\r\n",
        "k FIELDS x f": b"-ERR Number of fields must be a positive integer\r\n",
        "k FIELDS 2 f": b"-ERR The `numfields` parameter must match the number of arguments\r\n",
        "k FIELDS 1 f g": b"-ERR The `numfields` parameter must match",
    }.items():
        assert server.call(name, *line.split()).startswith(expected), line


def test_sscan_continues_on_another_replica_despite_writes() -> None:
    server = Server()
    stable = names(600)
    server.call("SADD", "k", *stable)
    found = []
    cursor = b""
    calls = 0
    while cursor != b"0":
        cursor, *members = texts(server, "SSCAN", "k", cursor or 0, "COUNT", 100)
        found += members
        calls += 1
        server.call("SREM", "k", *names(200, 1000 * calls - 200))
        server.call("SADD", "k", *names(200, 1000 * calls + 800))
        server = Server(restore_machine(b"".join(server.machine.snapshot())))
    assert calls > 5
    assert len(set(found)) == len(found) and set(found) >= set(stable)


def test_scan_page_never_splits_equal_hashes() -> None:
    elements = Elements()
    for key in (b"\0\0\0\1a", b"\0\0\0\1b", b"\0\0\0\2c"):
        elements.put(bytes(2) + key)
    assert page(elements, 0, 1) == ([(b"a", b""), (b"b", b"")], 2)
    assert page(elements, 2, 1) == ([(b"c", b"")], 0)
    assert page(elements, 2**64 - 1, 1) == ([], 0)


def test_scan_page_is_bounded_regardless_of_count() -> None:
    server = Server()
    server.call("SADD", "k", *names(2 * PAGE_MEMBERS))
    cursor, *members = texts(server, "SSCAN", "k", 0, "COUNT", 10**9)
    assert cursor != b"0" and len(members) == PAGE_MEMBERS


@pytest.mark.parametrize("args", [["SRANDMEMBER", "k"], ["SRANDMEMBER", "k", 2], ["SPOP", "k", 3]])
def test_random_members_are_uniformly_distributed(args: list[str | int]) -> None:
    server = Server()
    counts = Counter[bytes]()
    for _ in range(400):
        server.call("SADD", "k", *names(5))
        counts.update(texts(server, *args))
    assert len(counts) == 5 and max(counts.values()) < 1.5 * min(counts.values())


def test_command_over_work_limit_changes_nothing() -> None:
    server = Server()
    half = 1000
    server.call("SADD", "a", *names(half))
    server.call("SADD", "small", "m1", "other")
    server.call("SADD", "to", "old")
    server.call("SADD", "b", *names(half))
    server.machine.cache.limits = WorkLimits(steps=12 * half)
    assert b"max_work_steps" in server.call("SUNIONSTORE", "to", "a", "b")
    assert server.call("SUNIONSTORE", "once", "a", "a") == b":%d\r\n" % half
    assert texts(server, "SMEMBERS", "to") == [b"old"]
    # These iterate over only the small set.
    assert texts(server, "SINTER", "a", "a", "small") == [b"m1"]
    assert texts(server, "SDIFF", "small", "a", "a") == [b"other"]
