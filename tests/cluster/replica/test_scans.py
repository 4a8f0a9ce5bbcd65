"""Scans of a group's keys across leader changes and state changes."""

from collections.abc import Iterable
from itertools import count

import pytest

from raftcache.cache import Machine
from raftcache.cache.databases import PREFIXES
from raftcache.cache.keyspace.ring import FULL_ARC
from raftcache.cache.keyspace.scan import FullScan, scan_position
from raftcache.cache.ops import Clear, Delete, LogCommand, Result, Scan, Set, decode_keys
from raftcache.cluster.replica.scans import KEYS_PER_TIME_CHECK, scan_steps
from raftcache.cluster.request_context import RequestContext
from raftcache.cluster.slots import SlotMap
from raftcache.raft.transport.peers import READ_TIMEOUT_S
from raftcache.runtime.tick import Tick
from tests.support.cache.machine import apply_command
from tests.support.cluster.busy_tick import BusyTick
from tests.support.cluster.stage import Stage

GROUP = 0


def fill(stage: Stage, numbers: range) -> set[bytes]:
    keys = {stage.key_of(GROUP, number) for number in numbers}
    for key in keys:
        stage.set(key, b"v")
    return keys


@pytest.mark.parametrize(("database", "other"), [(0, 3), (3, 0)])
def test_scan_of_small_database_takes_one_page(stage: Stage, database: int, other: int) -> None:
    """A client that reads only the first page misses no key, as in Redis, where databases are
    separate.
    """
    keys = [stage.key_of(GROUP, number) for number in range(100)]
    few = {PREFIXES[database] + key for key in keys[:4]}
    stage.batch([Set(key, b"v") for key in (*few, *(PREFIXES[other] + key for key in keys))])
    result = stage.submit(Scan(0, 10, database=database), GROUP)
    assert ({*decode_keys(result.value or b"")}, result.number) == (few, 0)


def test_scan_sees_keys_installed_by_snapshot() -> None:
    """The replica serves a scan, falls so far behind that it gets a snapshot, and leads again."""
    stage = Stage()
    stage.cluster._retention_bytes = 200  # takes effect at the next start
    for name in stage.cluster.names:
        stage.cluster.crash(name, power=False)
        stage.cluster.start(name)
        stage.until(stage.ready, 10.0)
    keys = fill(stage, range(20))
    first = stage.leader(GROUP)
    stage.scan(GROUP)
    second = stage.followers(GROUP)[0]
    stage.isolate(first)
    stage.until(lambda: stage.cluster.leader(GROUP) not in (None, first))
    stage.wait(2 * READ_TIMEOUT_S)  # so that later messages are dropped, not delayed
    for number in range(20, 60):
        key = stage.key_of(GROUP, number)
        stage.write(Set(key, bytes(1000)), second)
        keys.add(key)
    stage.cluster.network.heal()
    stage.until(stage.ready, 10.0)
    stage.wait(0.5)
    assert stage.node(first).group_metrics[GROUP].snapshots_received >= 1
    found, cursor = stage.page(GROUP)
    stage.lead(GROUP, first)
    assert sorted(found + stage.scan(GROUP, cursor)) == sorted(keys)


def test_scan_omits_deleted_keys(stage: Stage) -> None:
    """Keys removed by a delete or a flush are omitted, and a recreated key is returned once."""
    keys = fill(stage, range(30))
    assert set(stage.scan(GROUP)) == keys
    recreated = min(keys)
    stage.write(Delete(recreated))
    assert recreated not in stage.scan(GROUP)
    stage.set(recreated, b"again")
    assert sorted(stage.scan(GROUP)) == sorted(keys)
    stage.submit(Clear(), GROUP)
    assert stage.scan(GROUP) == []
    keys = fill(stage, range(5))
    assert sorted(stage.scan(GROUP)) == sorted(keys)


def machine_with(keys: Iterable[bytes]) -> Machine:
    machine = Machine()
    apply_command(machine, LogCommand(1, (), tuple(Set(key, b"") for key in keys)))
    return machine


def run(machine: Machine, op: Scan) -> Result:
    return next(filter(None, scan_steps(lambda: machine, op, SlotMap(1))))


@pytest.mark.parametrize("in_key_order", [False, True])
def test_paused_scan_continues_in_replaced_table(in_key_order: bool) -> None:
    keys = [b"%03d" % number for number in range(200)]
    machine = machine_with(keys)
    steps = scan_steps(lambda: machine, Scan(0, 1000, in_key_order=in_key_order), SlotMap(1))
    assert next(steps) is None
    machine.cache.table.drop(1000)
    machine = machine_with(keys)
    assert sorted(decode_keys(next(filter(None, steps)).value)) == keys


def test_scan_pauses_when_the_tick_is_exhausted(monkeypatch: pytest.MonkeyPatch) -> None:
    stage = Stage(size=1, groups=1, durable=False)
    tick = BusyTick()
    results = list[Result]()
    stage.batch([Set(b"%d" % number, b"v") for number in range(3 * KEYS_PER_TIME_CHECK)])
    node = stage.node()
    monkeypatch.setattr(node.runtime.tick, "defer", tick.defer)
    monkeypatch.setattr(Tick, "exhausted", True)
    node.submit(RequestContext(node.now() + 5), (Scan(0, 1000),), results.extend, group=GROUP)
    stage.until(lambda: bool(tick.deferred))
    ticks = 0
    while tick.deferred:
        tick.run()
        ticks += 1
    assert ticks >= 3
    assert len(decode_keys(results[0].value or b"")) == 3 * KEYS_PER_TIME_CHECK


def test_scan_returns_keys_with_same_position_together() -> None:
    seen: dict[int, bytes] = {}
    keys = (b"%d" % number for number in count())
    second = next(key for key in keys if seen.setdefault(scan_position(key, 0), key) != key)
    pair = sorted((seen[scan_position(second, 0)], second))
    assert decode_keys(run(machine_with(pair), Scan(0, 1)).value) == pair


@pytest.mark.parametrize("database", [0, 15])
@pytest.mark.parametrize("in_key_order", [False, True])
def test_scan_examines_only_keys_with_prefix(database: int, in_key_order: bool) -> None:
    machine = machine_with(x + b"%03d" % number for x in PREFIXES[::5] for number in range(300))
    result = run(machine, Scan(0, 10, b"12[05]", database=database, in_key_order=in_key_order))
    expected = [PREFIXES[database] + name for name in (b"120", b"125")]
    assert (sorted(decode_keys(result.value)), result.number) == (expected, 0)


def test_full_scan_ends_although_writer_stays_ahead() -> None:
    keys = [b"p:a", *(b"p:z%d" % number for number in range(100))]
    found = list[bytes]()
    machine = machine_with([*keys, b"other"])
    scan = FullScan(Scan(0, 10, prefix=b"p:"), [FULL_ARC])
    for step, (op, _) in enumerate(scan):
        assert step < 500
        apply_command(
            machine, LogCommand(1, (), tuple(Set(b"p:m%03d%x" % (step, x), b"") for x in range(15)))
        )
        found += scan.advance(run(machine, op))
    assert len(found) == len({*found})
    assert {key for key in found if not key.startswith(b"p:m")} == {*keys}


def test_flush_memory_is_freed_without_writes(stage: Stage) -> None:
    """Every replica frees the memory although no log entry follows."""
    fill(stage, range(20))
    stage.scan(GROUP)
    stage.submit(Clear(), GROUP)
    replicas = [node.replicas[GROUP] for node in stage.cluster.nodes.values()]
    last = max(replica.raft.applied_index for replica in replicas)
    stage.wait(1.0)
    for replica in replicas:
        assert not replica.machine.cache.discarded
        assert replica.raft.applied_index == last


def test_short_scans_share_a_turn_beside_long_work() -> None:
    stage = Stage(size=1, groups=1, durable=False)
    results = list[Result]()
    node = stage.node()
    answered = set[int]()

    def long_work() -> None:
        answered.add(len(results))
        node.tick.spend(1.0)
        if len(results) < 50:
            node.tick.defer(long_work, long=True)

    def finish(each: Iterable[Result]) -> None:
        if not results:
            node.tick.defer(long_work, long=True)
        results.extend(each)

    for _ in range(50):
        node.submit(RequestContext(node.now() + 5), (Scan(0, 10),), finish, group=GROUP)
    stage.until(lambda: 50 in answered)
    assert answered == {50}
