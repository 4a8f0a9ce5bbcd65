"""Reads with ``reads = "lease"``: which of them use the lease, and what writes pay for it."""

from collections.abc import Callable, Iterable
from typing import Any

import pytest

from jepsen_like.simulation.cluster import SMALL_MEMORY
from raftcache.cache.command_batch import CommandBatch, encode_entry
from raftcache.cache.ops import (
    Adopt,
    Atomic,
    Clear,
    Configure,
    Count,
    Delete,
    DeleteMany,
    Detach,
    Effects,
    Eval,
    Evict,
    Get,
    Idempotent,
    Peek,
    Prepare,
    RandomKey,
    Read,
    ReadUnchanged,
    Result,
    Scan,
    Set,
    Status,
    Write,
    decode_keys,
)
from raftcache.cluster.replica.replica import Replica
from raftcache.cluster.replica.unapplied import MAX_ENTRY_BYTES, UnappliedChanges
from raftcache.cluster.request_context import RequestContext
from raftcache.raft.log.log_entries import COMMAND, NO_OP, PAGED_OUT, Skip
from raftcache.raft.reads.leases import IDLE_S
from tests.support.cluster.stage import Stage
from tests.support.cluster.transactions import run_transaction

LEASE_S = 0.15
PROMPT_S = 0.02
"""Simulated time that exceeds a few round trips."""


def command(*ops: Any, time_ms: int = 1) -> bytes:
    return COMMAND + encode_entry(time_ms, (b"k",), [CommandBatch(ops)], 0)


def affects(entry: bytes, read: Read) -> bool:
    return UnappliedChanges().may_affect([(entry, 2, 1)], CommandBatch([Get(b"a"), read]), 1)


def settings(*, lease_reads: bool) -> Configure:
    return Configure(1, "cache-lru", 1, 1, lease_reads=lease_reads)


STAGED = Effects(0, 0, None, 0, staged=(1, 1))


@pytest.mark.parametrize("read", [Get(b"k"), Peek(b"k"), ReadUnchanged((b"b", b"k"), 0)], ids=repr)
@pytest.mark.parametrize(
    "write",
    [
        Set(b"k", b"v"),
        Idempotent(b"session", 0, Delete(b"k")),
        DeleteMany((b"c", b"k")),
        Atomic((Get(b"c"), Delete(b"k"))),
        Prepare(b"txn", (), 0, Atomic((Delete(b"k"),))),
        Evict((b"k",), 0),
    ],
    ids=lambda op: type(op).__name__,
)
def test_entry_affects_only_the_keys_that_it_names(write: Any, read: Read) -> None:
    assert affects(command(Delete(b"c"), write), read)
    assert not affects(command(write), Get(b"other"))


@pytest.mark.parametrize(
    "entry",
    [
        command(Clear()),
        command(STAGED),
        command(Prepare(b"txn", (), 0, STAGED)),
        command(Detach(1)),
        command(Adopt((0, 1))),
        command(settings(lease_reads=False)),
        command(time_ms=2),
        command(Set(b"c", bytes(MAX_ENTRY_BYTES))),
        Skip(1, False).encode(),
        PAGED_OUT,
    ],
    ids=range(10),
)
def test_entry_that_may_change_any_key_affects_all_reads(entry: bytes) -> None:
    assert affects(entry, Get(b"other"))


@pytest.mark.parametrize("entry", [command(), command(settings(lease_reads=True)), NO_OP])
def test_entry_without_changes_affects_only_reads_of_the_whole_keyspace(entry: bytes) -> None:
    assert not affects(entry, Get(b"k"))
    assert affects(entry, Count())
    assert affects(entry, RandomKey(0))


def test_entry_of_a_later_term_is_decoded_again() -> None:
    changes = UnappliedChanges()
    reads = CommandBatch([Get(b"k")])
    assert not changes.may_affect([(command(), 2, 1)], reads, 1)
    assert changes.may_affect([(command(Delete(b"k")), 2, 2)], reads, 1)


def replica_of(stage: Stage, name: str) -> Replica:
    return stage.node(name).replicas[0]


def take_lease(stage: Stage, name: str) -> None:
    stage.read(stage.key_of(0), name)
    stage.until(lambda: replica_of(stage, name).raft.leases.valid, 0.2)


def start(stage: Stage, op: Read | Write, via: str) -> list[Result]:
    node = stage.node(via)
    results = list[Result]()
    node.submit(RequestContext(node.now() + 5.0), (op,), results.extend, group=0)
    return results


def lease_reads(stage: Stage, name: str) -> int:
    return replica_of(stage, name).metrics.lease_reads


def timed(stage: Stage, action: Callable[[], object]) -> float:
    started = stage.scheduler.now
    action()
    return stage.scheduler.now - started


def stalled_holder(stage: Stage) -> str:
    """Return a follower with a lease that stores entries, but applies none for 1 s."""
    holder = stage.followers(0)[0]
    take_lease(stage, holder)
    stage.node(holder).stall(replica_of(stage, holder).raft, 1.0)
    return holder


@pytest.mark.parametrize("size", [1, 3, 5])
def test_every_replica_reads_without_a_round_trip(size: int) -> None:
    stage = Stage(size=size, groups=1, reads="lease")
    stage.set(b"k", b"v")
    for name in stage.cluster.names:
        take_lease(stage, name)
        before = lease_reads(stage, name)
        assert timed(stage, lambda name=name: stage.read(b"k", name)) == 0  # type: ignore[misc]
        assert lease_reads(stage, name) == before + 1


def test_default_mode_takes_no_lease() -> None:
    stage = Stage()
    both = Atomic((Set(stage.key_of(0), b"v"), Set(stage.key_of(1), b"v")))
    stage.wait(0.5)
    for name in stage.cluster.names * 3:
        assert run_transaction(stage, both, name).status is Status.OK
        stage.read(stage.key_of(0), name)
        stage.wait(0.05)
        for node in stage.cluster.nodes.values():
            leases = [replica.raft.leases for replica in node.replicas.values()]
            assert not any(each.valid or each.remaining_ms() for each in leases)


CHANGES: dict[str, Callable[[Stage, str], object]] = {
    "delete": lambda stage, via: stage.write(Delete(stage.key_of(0)), via),
    "script": lambda stage, via: stage.submit(
        Eval(key := stage.key_of(0), b"", keys=(key,), args=(b"del", key)), 0, via
    ),
    "flush": lambda stage, via: stage.submit(Clear(), 0, via),
    "transaction": lambda stage, via: run_transaction(
        stage, Atomic((Delete(stage.key_of(0)), Delete(stage.key_of(1)))), via
    ),
}


@pytest.mark.parametrize("change", CHANGES)
def test_holder_waits_only_for_keys_that_it_has_yet_to_apply(change: str) -> None:
    stage = Stage(reads="lease")
    key = stage.key_of(0)
    other = stage.key_of(0, 1)
    stage.set(key, b"v")
    holder = stalled_holder(stage)
    CHANGES[change](stage, stage.leader(0))
    changed = start(stage, Get(key), holder)
    stage.wait(PROMPT_S)
    unchanged = start(stage, Get(other), holder)
    stage.wait(PROMPT_S)
    assert not changed
    assert bool(unchanged) == (change != "flush")
    stage.until(lambda: bool(changed))
    assert changed[0].status is Status.NOT_FOUND


def test_holder_does_not_return_a_key_that_the_leader_found_expired() -> None:
    stage = Stage(groups=1, reads="lease")
    holder = stage.followers(0)[0]
    take_lease(stage, holder)
    stage.set(b"k", b"v", ttl_ms=100)
    stage.wait(0.06)
    stage.node(holder).stall(replica_of(stage, holder).raft, 1.0)
    stage.wait(0.05)
    assert stage.read(b"k", stage.leader(0)).status is Status.NOT_FOUND
    replica_of(stage, holder).clock.skip(-50)
    assert stage.read(b"k", holder).status is Status.NOT_FOUND


def test_holder_does_not_return_a_key_that_a_listing_has_missed() -> None:
    stage = Stage(groups=1, reads="lease", max_memory=SMALL_MEMORY, policy="allkeys-lru")
    leader = stage.leader(0)
    budget = replica_of(stage, leader).machine.cache.table.budget
    keys = [b"key%d" % number for number in range(12)]
    for key in keys:
        stage.set(key, bytes(budget // 16), leader)
    holder = stalled_holder(stage)
    for number in range(6):
        stage.set(b"new%d" % number, bytes(budget // 16), leader)
    stage.wait(PROMPT_S)
    listed = decode_keys(stage.submit(Scan(0, 100), 0, leader).value)
    evicted = [key for key in keys if key not in listed]
    assert evicted
    assert evicted[0] in replica_of(stage, holder).machine.cache.table
    assert replica_of(stage, holder).raft.leases.valid
    assert stage.read(evicted[0], holder).status is Status.NOT_FOUND


def restart(stage: Stage, names: Iterable[str], reads: str) -> None:
    for name in names:
        stage.cluster.stop(name, 0.5, lambda _: None)
        stage.until(lambda name=name: name not in stage.cluster.nodes)  # type: ignore[misc]
        stage.cluster.setting_overrides[name] = {"reads": reads}
        stage.cluster.start(name)
        stage.until(stage.ready)
    stage.wait(3.0)


def holders(stage: Stage) -> list[str]:
    """Read on all nodes, check that they see a new write, and return those that use a lease."""
    before = {name: lease_reads(stage, name) for name in stage.cluster.names}
    for value in (b"a", b"b"):
        stage.set(b"k", value)
        for _ in range(2):
            assert {stage.read(b"k", name).value for name in before} == {value}
            stage.wait(0.1)
    return [name for name, count in before.items() if lease_reads(stage, name) > count]


def test_mode_changes_in_both_directions_by_a_rolling_restart() -> None:
    stage = Stage(groups=1)
    steps = [("n1", []), ("n2", ["n1", "n2"]), ("n3", ["n1", "n2", "n3"])]
    for name, expected in steps:
        restart(stage, [name], "lease")
        assert holders(stage) == expected
    for name, expected in [("n1", ["n2", "n3"]), ("n2", []), ("n3", [])]:
        restart(stage, [name], "quorum")
        assert holders(stage) == expected


def test_holder_stops_using_its_lease_when_the_group_turns_leases_off() -> None:
    """The group's writes may now evict keys without naming them."""
    stage = Stage(groups=1, reads="lease")
    restart(stage, ["n1"], "quorum")
    stage.cluster.crash("n2", power=False)
    stage.cluster.setting_overrides["n2"] = {"reads": "quorum"}
    stage.cluster.start("n2")
    holder = replica_of(stage, "n3")
    deadline = stage.scheduler.now + 10
    while holder.machine.settings.lease_reads and stage.scheduler.now < deadline:
        stage.read(b"k", "n3")
        stage.wait(0.02)
    assert holder.raft.leases.valid
    before = lease_reads(stage, "n3")
    stage.read(b"k", "n3")
    assert lease_reads(stage, "n3") == before


@pytest.mark.parametrize("role", ["leader", "follower"])
@pytest.mark.parametrize("graceful", [False, True])
def test_only_a_failed_holder_delays_writes(role: str, graceful: bool) -> None:
    stage = Stage(groups=1, reads="lease")
    writer, follower = stage.followers(0)
    holder = follower if role == "follower" else stage.leader(0)
    stage.wait(0.5)
    take_lease(stage, holder)
    if graceful:
        stage.cluster.stop(holder, 0.5, lambda _: None)
    else:
        stage.cluster.crash(holder, power=False)
    longest_s = max(timed(stage, lambda: stage.set(b"k", b"v", writer)) for _ in range(200))
    assert holder not in stage.cluster.nodes
    assert longest_s < LEASE_S / 3 if graceful else LEASE_S / 2 < longest_s < LEASE_S + 0.04


def test_replica_gives_up_its_lease_after_its_last_read() -> None:
    stage = Stage(groups=1, reads="lease")
    leader = stage.leader(0)
    holder = stage.followers(0)[0]
    take_lease(stage, holder)
    stage.wait(IDLE_S - 0.1)
    assert replica_of(stage, holder).raft.leases.valid
    stage.wait(0.2 + LEASE_S)
    stage.cluster.crash(holder, power=False)
    assert timed(stage, lambda: stage.set(b"k", b"v", leader)) < PROMPT_S


def test_steady_reads_at_a_distant_follower_never_wait() -> None:
    stage = Stage(groups=1, reads="lease", leader_placement="spread")
    leader = stage.leader(0)
    holder = stage.followers(0)[0]
    for source in stage.cluster.names:
        for target in {*stage.cluster.names} - {source}:
            stage.cluster.network.delay(source, target, 0.015)
    stage.set(b"k", b"v", leader)
    take_lease(stage, holder)
    for number in range(300):
        start(stage, Set(b"other%d" % number, b"v"), leader)
        stage.wait(0.01)
        assert timed(stage, lambda: stage.read(b"k", holder)) == 0


def test_node_with_repeated_pauses_delays_no_writes_while_it_is_slow() -> None:
    """It keeps up between its pauses, so its leader would grant it a lease before each."""
    stage = Stage(groups=1, reads="lease")
    leader = stage.leader(0)
    holder = stage.followers(0)[0]
    process = stage.cluster.process(holder)
    health = stage.node(holder).health
    assert process is not None

    def write_during_pause() -> float:
        for _ in range(3):
            stage.read(b"k", holder)
            stage.wait(0.5)
        process.pause()
        delay_s = timed(stage, lambda: stage.set(b"k", b"v", leader))
        stage.wait(0.2 - delay_s)
        process.resume()
        return delay_s

    delays_s = [write_during_pause() for _ in range(8)]
    assert health.slow
    assert delays_s[0] > LEASE_S / 2
    assert max(delays_s[-3:]) < PROMPT_S
    stage.until(lambda: not health.slow, 30.0)
    take_lease(stage, holder)
