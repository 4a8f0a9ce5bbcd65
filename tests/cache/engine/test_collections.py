"""Tests of behavior common to all collection types: snapshots, the budget and long replies."""

import pytest

from raftcache.cache import Machine, SnapshotRestorer
from raftcache.cache.engine.snapshot import CHUNK_BYTES
from raftcache.cache.ops import (
    Append,
    Atomic,
    Call,
    Configure,
    Decide,
    Delete,
    Expire,
    Export,
    Get,
    Idempotent,
    Incr,
    Prepare,
    Set,
    Status,
)
from raftcache.cache.types.collection import pack, type_name, unpack
from raftcache.compat.redis.commands import COMMANDS_BY_NAME, operation_for
from raftcache.config.limits import WorkLimits
from raftcache.runtime.cluster_version import CLUSTER_VERSION
from tests.support.cache.commands import Server
from tests.support.cache.data_types import ADD, each_type
from tests.support.cache.snapshots import restore_machine
from tests.support.cache.strategies import snapshot_of


def op(line: str) -> Call:
    name, *args = line.encode().split()
    return operation_for(COMMANDS_BY_NAME[name.decode().lower()], args)


def new_server(budget: int = 0, shortcuts: bool = True) -> Server:
    server = Server(Machine(shortcuts=shortcuts))
    server.apply(Configure(budget, "cache-lru", 10_000, 10, cluster_version=CLUSTER_VERSION))
    return server


def fill(server: Server, kind: str, count: int, start: int = 0) -> None:
    for number in range(start, start + count):
        assert server.call(*ADD[kind].format(f"member{number}").split())[:1] != b"-"


@pytest.mark.slow
@each_type
def test_snapshot_is_point_in_time_and_equal_without_shortcuts(kind: str) -> None:
    servers = new_server(), new_server(shortcuts=False)
    for server in servers:
        fill(server, kind, 1100)
    before = snapshot_of(servers[1].machine)
    chunks = servers[0].machine.snapshot()
    fill(servers[0], kind, 50, start=2000)
    assert b"".join(chunks) == before != snapshot_of(servers[0].machine)
    restorer = SnapshotRestorer()
    for offset in range(0, len(before), 1000):
        restorer.add(before[offset : offset + 1000])
    restored = Server(restorer.finish())
    fill(restored, kind, 50, start=2000)
    assert snapshot_of(restored.machine) == snapshot_of(servers[0].machine)


def test_large_collection_is_snapshotted_in_small_frames() -> None:
    server = new_server()
    for _ in range(4):
        server.call("RPUSH", "k", *[bytes(500)] * 1000)
    assert max(map(len, server.machine.snapshot())) < CHUNK_BYTES
    assert Server(restore_machine(snapshot_of(server.machine))).call("LLEN", "k") == b":4000\r\n"


@each_type
def test_prepared_transaction_keeps_collections_across_snapshot(kind: str) -> None:
    server = new_server()
    fill(server, kind, 3)
    part = Atomic((op(ADD[kind].format("new")),))  # type: ignore[arg-type]
    assert server.apply(Prepare(b"txn", ((0, 5000),), 5000, part)).status is Status.OK
    restored = Server(restore_machine(snapshot_of(server.machine)))
    for each in (server, restored):
        each.apply(Decide(b"txn", 5000, True))
        assert len(each.machine.cache.table.get(b"k").value) == 4  # type: ignore[union-attr]
    assert snapshot_of(restored.machine) == snapshot_of(server.machine)


@each_type
def test_string_operations_reject_collections(kind: str) -> None:
    server = new_server()
    fill(server, kind, 2)
    before = server.apply(Export(b"k"))
    for rejected in (Incr(b"k"), Append(b"k", b"x", 9), Set(b"k", b"", get=True), Get(b"k")):
        assert server.apply(rejected).status is Status.WRONG_TYPE
    assert server.apply(Delete(b"k", get=True)).status is Status.WRONG_TYPE
    assert server.apply(Export(b"k")) == before and type_name(before.flags) == kind
    assert pack(unpack(before.value or b"")) == before.value
    with pytest.raises(ValueError):
        unpack(b"\x91\x94\x63\x00\x90\x90")


@each_type
def test_elements_count_toward_budget_and_queues_are_not_evicted(kind: str) -> None:
    server = new_server(budget=4000)
    table = server.machine.cache.table
    fill(server, kind, 20)
    for number in range(60):
        server.apply(Set(b"%d" % number, bytes(20)))
        assert table.used <= 4000
    assert (b"k" in table) == (kind in ("list", "stream", "zset"))
    results = [server.apply(op(ADD[kind].format(f"more{number}"))) for number in range(400)]
    assert results[-1].status is Status.TOO_LARGE and table.used <= 4000
    assert len(table) == 1 or kind == "zset"  # its index by name does not fit, which leaves a gap
    server.apply(Expire(b"k", 60_000))
    assert server.apply(Set(b"large", bytes(3000))).status is Status.CREATED and b"k" not in table


def test_write_is_rejected_if_only_queues_could_be_evicted() -> None:
    server = new_server(budget=4000)
    server.call("RPUSH", "a", bytes(3000))
    for write in (Set(b"b", bytes(1000)), op("RPUSH b " + "x" * 1000)):
        assert server.apply(write).status is Status.OUT_OF_MEMORY  # type: ignore[arg-type]
    assert len(server.call("LPOP", "a")) > 3000


def test_long_reply_is_point_in_time() -> None:
    server = new_server()
    for _ in range(7):
        server.call("RPUSH", "k", *range(10_000))
    read_and_trim = Atomic((op("LRANGE k 0 -1"), op("LTRIM k 0 0")), True)  # type: ignore[arg-type]
    stored = server.apply(Idempotent(b"session", 1, Atomic(read_and_trim.ops[:1], True))).parts[0]
    read = server.apply(read_and_trim).parts[0].value or b""
    assert read.startswith(b"*70000\r\n") and read == stored.value
    assert server.call("LLEN", "k") == b":1\r\n"


@pytest.mark.parametrize("line", ["LINDEX k 0", "LMOVE k k LEFT RIGHT"])
def test_transaction_reply_copies_are_limited(line: str) -> None:
    server = new_server()
    server.call("RPUSH", "k", bytes(2**22))
    server.machine.cache.limits = WorkLimits(size=2**25)
    for count, status in ((2, Status.OK), (9, Status.LIMIT_EXCEEDED)):
        atomic = Atomic((op(line),) * count, True)  # type: ignore[arg-type]
        assert server.apply(atomic).status is status
