"""``SCAN``, ``KEYS`` and related commands across all groups."""

import re
from types import SimpleNamespace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftcache.cache.keyspace.hash_slots import slot_of
from raftcache.cache.keyspace.scan import matcher
from raftcache.cache.ops import Result, Scan, Status, encode_keys
from raftcache.cluster.slots import SlotMap
from raftcache.compat.redis.server.commands.keyspace.scan import POSITION_BITS, _scan
from raftcache.config.limits import Limits
from raftcache.server.acl.user import DEFAULT_USER
from raftcache.server.net.memory_budget import ClientMemoryBudget
from tests.support.resp.server import Served
from tests.support.resp.wire import Wire, command, strings


async def scan(wire: Wire, *options: str | int) -> list[bytes]:
    """Run a full iteration and return its keys."""
    found: list[bytes] = []
    cursor = b"0"
    while True:
        cursor, *keys = strings(await wire.call("SCAN", cursor, *options))
        found += keys
        if cursor == b"0":
            return found


async def fill(wire: Wire, count: int) -> set[bytes]:
    for i in range(count):
        wire.writer.write(command("SET", f"key:{i}", i))
    for _ in range(count):
        assert await wire.reply() == b"+OK\r\n"
    return {b"key:%d" % i for i in range(count)}


async def test_scan_returns_every_key_once(served: Served) -> None:
    wire = await served.connect()
    keys = await fill(wire, 500)
    found = await scan(wire)
    assert len(found) == 500 and set(found) == keys
    assert set(await scan(wire, "COUNT", 1000)) == keys
    tens = {b"key:1%d" % i for i in range(10)}
    assert set(await scan(wire, "MATCH", "key:1?", "COUNT", 7)) == tens
    assert await scan(wire, "TYPE", "list") == []
    assert set(await scan(wire, "TYPE", "STRING")) == keys


async def test_scan_fills_page_from_several_groups(
    served: Served,
) -> None:
    wire = await served.connect()
    assert strings(await wire.call("SCAN", 0)) == [b"0"]
    keys = await fill(wire, 9)
    cursor, *found = strings(await wire.call("SCAN", 0, "COUNT", 1000))
    assert (cursor, set(found)) == (b"0", keys)
    _, *found = strings(await wire.call("SCAN", 0, "COUNT", 8))
    assert len(found) >= 8


async def test_scan_fills_page_in_several_steps(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Applications with a large ``COUNT`` or a small database expect all keys in one page."""
    wire = await served.connect()
    keys = await fill(wire, 30)
    for module in (
        "raftcache.cluster.replica.scans",
        "raftcache.compat.redis.server.commands.keyspace.scan",
    ):
        monkeypatch.setattr(f"{module}.MAX_COUNT", 9)
    for pattern in ([], ["MATCH", "key:*"]):
        cursor, *found = strings(await wire.call("SCAN", 0, "COUNT", 1000, *pattern))
        assert (cursor, sorted(found)) == (b"0", sorted(keys))
    await wire.call("SELECT", 3)
    few = await fill(wire, 4)
    cursor, *found = strings(await wire.call("SCAN", 0))
    assert (cursor, sorted(found)) == (b"0", sorted(few))


async def test_scan_finds_stable_keys_during_writes(served: Served) -> None:
    wire = await served.connect()
    other = await served.connect()
    keys = await fill(wire, 300)
    found: list[bytes] = []
    cursor = b"0"
    round_ = 0
    while True:
        cursor, *page = strings(await wire.call("SCAN", cursor, "COUNT", 20))
        found += page
        round_ += 1
        assert await other.call("SET", f"new:{round_}", "x") == b"+OK\r\n"
        assert await other.call("SET", f"key:{round_}", "changed") == b"+OK\r\n"
        assert await other.call("DEL", f"new:{round_ - 1}") in (b":0\r\n", b":1\r\n")
        if cursor == b"0":
            break
    assert keys <= set(found)


async def test_new_scan_sees_new_keys(served: Served) -> None:
    wire = await served.connect()
    await fill(wire, 20)
    assert len(await scan(wire)) == 20
    await wire.call("SET", "one more", 1)
    assert len(await scan(wire)) == 21


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("SCAN x", b"-ERR invalid cursor\r\n"),
        ("SCAN -1", b"*2\r\n$1\r\n0\r\n*0\r\n"),
        ("SCAN 0 COUNT 0", b"-ERR syntax error\r\n"),
        ("SCAN 0 COUNT x", b"-ERR value is not an integer or out of range\r\n"),
        ("SCAN 0 MATCH", b"-ERR syntax error\r\n"),
        ("SCAN 0 BOGUS 1", b"-ERR syntax error\r\n"),
        ("SCAN 18446744073709551615", b"*2\r\n$1\r\n0\r\n*0\r\n"),
        ("RANDOMKEY", b"$-1\r\n"),
        ("CLUSTER COUNTKEYSINSLOT 99999", b"-ERR Invalid slot\r\n"),
    ],
)
async def test_scan_replies_on_empty_keyspace(line: str, expected: bytes, served: Served) -> None:
    assert await served.call(*line.split()) == expected


async def test_randomkey_returns_existing_key(served: Served) -> None:
    wire = await served.connect()
    await wire.call("SET", "only", 1)
    assert await wire.call("RANDOMKEY") == b"$4\r\nonly\r\n"
    keys = await fill(wire, 50)
    found = {strings(await wire.call("RANDOMKEY"))[0] for _ in range(60)}
    assert len(found) > 5 and found <= keys | {b"only"}


async def test_randomkey_finds_key_among_many_deleted(served: Served) -> None:
    """It samples a few positions, then falls back to the first existing key."""
    wire = await served.connect()
    deleted = [f"gone:{number}" for number in range(20_000)]
    for start in range(0, len(deleted), 1000):
        await wire.call("MSET", *(arg for key in deleted[start : start + 1000] for arg in (key, 1)))
    await wire.call("SET", "only", 1)
    for start in range(0, len(deleted), 1000):
        await wire.call("DEL", *deleted[start : start + 1000])
    assert {await wire.call("RANDOMKEY") for _ in range(30)} == {b"$4\r\nonly\r\n"}


async def test_getkeysinslot_finds_keys_by_slot(served: Served) -> None:
    wire = await served.connect()
    for i in range(5):
        await wire.call("SET", f"{{tag}}{i}", i)
    slot = slot_of(b"{tag}")
    assert await wire.call("CLUSTER", "COUNTKEYSINSLOT", slot) == b":5\r\n"
    assert len(strings(await wire.call("CLUSTER", "GETKEYSINSLOT", slot, 3))) == 3
    assert await wire.call("CLUSTER", "COUNTKEYSINSLOT", (slot + 1) % 16384) == b":0\r\n"


@given(st.binary(max_size=12), st.binary(max_size=12))
def test_any_glob_pattern_compiles(pattern: bytes, key: bytes) -> None:
    assert matcher(pattern)(key) in (True, False)
    assert matcher(b"*" + re.sub(rb"([*?\[\\])", rb"\\\1", key) + b"*")(b"x" + key + b"y")


@pytest.mark.parametrize(("queued", "reading"), [(0.0, 0.5), (0.5, 0.0)])
async def test_scan_returns_early_after_delay(queued: float, reading: float) -> None:
    """The delays are fractions of the timeout. The returned cursor points to the next group."""
    clock = [1.0 + queued * Limits().default_timeout]
    backend: Any = SimpleNamespace(now=lambda: clock[0], limits=Limits())
    backend.topology = SimpleNamespace(slots=SlotMap(2))
    session: Any = SimpleNamespace(backend=backend, user=DEFAULT_USER, database=0, limits=Limits())
    backend.context = SimpleNamespace(clients=SimpleNamespace(memory=ClientMemoryBudget()))
    session.timeout_s = Limits().default_timeout
    session.connection = SimpleNamespace(arrival=SimpleNamespace(since=1.0))

    async def read(op: Scan, arcs: object, halve: bool) -> list[Result]:
        assert (op, arcs, halve) == (Scan(0, 10), ((0, 128),), False)
        clock[0] += reading * Limits().default_timeout
        return [Result(Status.OK, value=encode_keys([b"k"]))]

    session.submit_to_arcs = read
    reply = await _scan(session, Scan(0, 10), 0, 0, can_match=True)
    cursor = b"%d" % (128 << POSITION_BITS)
    assert reply == b"*2\r\n$%d\r\n%b\r\n*1\r\n$1\r\nk\r\n" % (len(cursor), cursor)
