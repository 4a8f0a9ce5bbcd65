"""Keys of every type on a node with several groups."""

import pytest

from raftcache.cache.keyspace.store import ENTRY_BYTES
from raftcache.cache.types.btree import Elements
from raftcache.cluster.request_context import RequestContext
from raftcache.compat.memcached.operations import Expiry, MemcachedError, read_entry, read_operation
from tests.support.cache.data_types import ADD, each_type
from tests.support.resp.server import Served

WRONG_TYPE_REPLY = b"-WRONGTYPE Operation against a key holding the wrong kind of value\r\n"


def key_in_other_group(served: Served, key: str) -> str:
    """Return a key that is in a different group from ``key``."""
    group_of = served.node.topology.slots.group_of
    return next(x for x in "abcdefgh" if group_of(x.encode()) != group_of(key.encode()))


@each_type
async def test_generic_commands_accept_any_type(served: Served, kind: str) -> None:
    wire = await served.connect()
    other = key_in_other_group(served, "k")
    name = b"+%b\r\n" % kind.encode()
    await wire.call(*ADD[kind].format("a").split())
    await wire.call("SET", "s", "v")
    for line, reply in [
        ("TYPE k", name),
        ("EXISTS k s", b":2\r\n"),
        ("EXISTS k k", b":2\r\n"),
        ("MGET k s", b"*2\r\n$-1\r\n$1\r\nv\r\n"),
        *(
            (x, WRONG_TYPE_REPLY)
            for x in ("GET k", "INCR k", "STRLEN k", "GETDEL k", "BITOP NOT x k")
        ),
        ("SET k v NX", b"$-1\r\n"),
        ("EXPIRE k 100", b":1\r\n"),
        ("TTL k", b":100\r\n"),
        (f"SCAN 0 COUNT 100 TYPE {kind}", b"*2\r\n$1\r\n0\r\n*1\r\n$1\r\nk\r\n"),
        ("SCAN 0 COUNT 100 TYPE string", b"*2\r\n$1\r\n0\r\n*1\r\n$1\r\ns\r\n"),
        ("COPY k {k}2", b":1\r\n"),
        (f"RENAME k {other}", b"+OK\r\n"),
        (f"TYPE {other}", name),
        (f"TTL {other}", b":100\r\n"),
        ("MOVE {k}2 3", b":1\r\n"),
        ("SELECT 3", b"+OK\r\n"),
        ("TYPE {k}2", name),
        ("SET {k}2 v", b"+OK\r\n"),
        ("GET {k}2", b"$1\r\nv\r\n"),
        ("SELECT 0", b"+OK\r\n"),
    ]:
        assert await wire.call(*line.split()) == reply, line
    assert int((await wire.call("MEMORY", "USAGE", other))[1:]) > ENTRY_BYTES
    assert (await wire.call("OBJECT", "ENCODING", other)).split()[1] in (b"listpack", b"stream")


async def test_set_commands_work_across_groups(served: Served) -> None:
    wire = await served.connect()
    other = key_in_other_group(served, "k")
    await wire.call("SADD", "k", 1, 2)
    await wire.call("SADD", other, 2, 3)
    assert await wire.call("SINTER", "k", other) == b"*1\r\n$1\r\n2\r\n"
    for line in ("MULTI", f"SUNIONSTORE k k {other}", f"SPOP {other} 2", "SCARD k"):
        await wire.call(*line.split())
    assert (await wire.call("EXEC")).endswith(b":3\r\n")
    assert await wire.call("EXISTS", "k", other) == b":1\r\n"


@pytest.mark.parametrize("served", [{"max_response_bytes": 400_000}], indirect=True)
async def test_long_reply_is_chunked_and_limited(served: Served) -> None:
    wire = await served.connect()
    for _ in range(3):
        await wire.call("RPUSH", "k", *["x"] * 10_000)
    full_range = b"*30000\r\n" + b"$1\r\nx\r\n" * 30_000
    assert await wire.call("LRANGE", "k", 0, -1) == full_range
    for line in ("MULTI", "LRANGE k 0 -1", "LPUSH k y"):
        await wire.call(*line.split())
    assert await wire.call("EXEC") == b"*2\r\n" + full_range + b":30001\r\n"
    await wire.call("RPUSH", "k", *["x" * 100] * 2000)
    assert len(await wire.call("LRANGE", "k", 0, -1)) > 400_000  # a stored value is always readable
    await wire.call("SADD", "set", "x" * 100)
    assert b"max_response_bytes (400000)" in await wire.call("SRANDMEMBER", "set", -5000)


async def test_script_keeps_stored_collection_representation(served: Served) -> None:
    await served.call("SADD", "k", "a")
    assert await served.call("EVAL", "return redis.call('scard', KEYS[1])", 1, "k") == b":1\r\n"
    table = served.node.replicas[served.node.topology.slots.group_of(b"k")].machine.cache.table
    assert {type(part) for part in table.get(b"k").value.parts} == {Elements}  # type: ignore[union-attr]
    assert b"max_repeated_members" in await served.call("SRANDMEMBER", "k", -30_000_000)


async def test_memcached_read_rejects_non_string_value(served: Served) -> None:
    await served.call("RPUSH", "k", "a")
    for op in (read_operation(b"k"), read_operation(b"k", Expiry(1000))):
        (result,) = await served.node.batch(RequestContext(served.node.now() + 5), [op])  # type: ignore[list-item]
        with pytest.raises(MemcachedError, match="other than a string"):
            read_entry(result)
