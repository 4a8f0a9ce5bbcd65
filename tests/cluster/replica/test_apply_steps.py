"""No step of applying a log entry does work in proportion to the stored keys."""

from typing import Any
from unittest.mock import patch

import pytest

from raftcache.cache.command_batch import CommandBatch, encode_entry
from raftcache.cache.keyspace.store import Cache
from raftcache.cache.ops import (
    Atomic,
    ConfigOverride,
    Eval,
    Get,
    Idempotent,
    Result,
    Scan,
    Set,
    Status,
)
from raftcache.cache.types.meter import PAUSE_WORK, STEP_WORK
from raftcache.cluster.batches import Batch
from raftcache.cluster.messages import BatchKind
from raftcache.cluster.replica import replica
from raftcache.cluster.request_context import RequestContext
from raftcache.runtime.tick import SEND
from tests.support.cache.overlay import call
from tests.support.cluster.stage import Stage

STEP_ENTRIES = PAUSE_WORK // STEP_WORK
LARGE = bytes(600_000)
WRITES: dict[str, list[Any]] = {
    "set": [Set(b"k", LARGE)],
    "batch": [Set(b"k%d" % n, bytes(2000)) for n in range(300)],
    "transaction": [Atomic((Set(b"k", LARGE), Set(b"other", b"")))],
    "collection": [call("hset", b"k", b"field", LARGE)],
    "script": [Eval(b"k", b"", keys=(b"k",), args=(b"setrange", b"k", b"600000", b"x"))],
}


@pytest.fixture
def steps(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The number of entries that each step has evicted or classified."""
    advance = replica.Replica.advance
    found = []

    def counted(self: replica.Replica, *args: Any) -> bool:
        table = self.machine.cache.table
        evictions = table.evictions
        unclassified = table.unclassified
        complete = advance(self, *args)
        found.append(max(table.evictions - evictions, unclassified - table.unclassified))
        return complete

    monkeypatch.setattr(replica, "APPLY_STEP_S", 0)
    monkeypatch.setattr(replica.Replica, "advance", counted)
    return found


def full_stage(durable: bool = False) -> Stage:
    stage = Stage(
        size=1,
        groups=1,
        durable=durable,
        max_memory="16mb",
        max_value_bytes=700_000,
        real_retention=True,
    )
    stage.submit(ConfigOverride(memory_limit=2**20), 0)
    stage.until(lambda: stage.node().budgets.is_in_effect(2**20))
    stage.batch([Set(b"%d" % n, b"") for n in range(15_000)])
    assert stage.node().replicas[0].machine.stats.evictions
    return stage


@pytest.mark.slow
@pytest.mark.parametrize(
    ("state", "write"),
    [(state, write) for state in ("steady", "sweep") for write in WRITES]
    + [("policy change", "set"), ("policy change", "transaction")],
)
def test_large_write_evicts_in_steps(
    state: str, write: str, steps: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    stage = full_stage()
    cache = stage.node().replicas[0].machine.cache
    monkeypatch.setattr(Cache, "next_deadline_ms", lambda _: None)  # no background work
    if state == "sweep":
        stage.cluster.raise_groups(2)
        stage.until(lambda: cache.outgoing is not None)
    elif state == "policy change":
        stage.submit(ConfigOverride(policy="allkeys-s3fifo"), 0)
    before = cache.table.evictions
    assert {x.status for x in stage.batch(WRITES[write])} <= {Status.OK, Status.CREATED}
    assert cache.table.evictions - before > 4 * STEP_ENTRIES >= 4 * max(steps)


def test_scan_waits_for_partly_applied_entry(
    steps: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A key that becomes pinned is missing from the table while its write evicts."""
    stage = full_stage()
    node = stage.node()
    local = stage.node().replicas[0]
    stage.set(b"k", b"")
    resume = local.reader._scans._resume
    scans = list[Any]()
    monkeypatch.setattr(local.reader._scans, "_resume", lambda *args: scans.append(args))
    results: list[Result] = []
    node.submit(
        RequestContext(node.now() + 5), (Scan(0, 10, prefix=b"k"),), results.extend, group=0
    )
    stage.until(lambda: bool(scans))
    node.write(RequestContext(node.now() + 5), Set(b"k", LARGE))
    stage.until(lambda: local.applying)
    resume(*scans.pop())
    stage.until(lambda: bool(scans))
    assert not results and not local.applying, "polling would use up every tick's budget"
    resume(*scans.pop())
    assert results


@pytest.mark.slow
@pytest.mark.parametrize("waiter", ["read", "scan", "snapshot"])
def test_backlog_of_large_entries_starves_nothing(waiter: str, steps: list[int]) -> None:
    stage = full_stage(durable=True)
    node = stage.node()
    local = stage.node().replicas[0]
    raft = local.raft
    results = list[Result]()
    stage.wait(1)
    for entry in range(4):
        ops = [CommandBatch([Set(b"%d:%d" % (entry, n), b"") for n in range(3 * STEP_ENTRIES)])]
        raft.propose(encode_entry(local.clock.now_ms(), (), ops, 0, 0), ops, lambda *_: None)

    def other_traffic() -> None:
        if raft.applied_index < raft.log.last_index:
            node.runtime.tick.schedule(SEND, other_traffic)

    with patch.object(raft, "_apply"):
        stage.until(lambda: raft.commit_index == raft.log.last_index)
    stage.until(lambda: local.applying)
    other_traffic()
    if waiter == "snapshot":
        raft.log.request_snapshot()
        stage.until(lambda: raft.snapshots.storing > 0)
    else:
        kind = BatchKind.SCAN if waiter == "scan" else BatchKind.STALE_READ
        batch = Batch(0, kind, lambda _batch, _outcome, found: results.extend(found))
        batch.ops = CommandBatch([Scan(0, 10) if waiter == "scan" else Get(b"k")])
        local.reader.serve(batch, local.clock.now_ms())
        stage.until(lambda: bool(results))
    assert raft.applied_index < raft.commit_index


def test_detach_copies_sessions_in_steps(steps: list[int]) -> None:
    stage = Stage(size=1, groups=1, durable=False, real_retention=True, idempotency_key_ttl=60.0)
    stage.batch([Idempotent(b"%d" % n, 1, Set(b"k", b"")) for n in range(4 * STEP_ENTRIES)])
    parent = stage.node().replicas[0]
    stage.cluster.raise_groups(2)
    stage.until(lambda: parent.machine.arc_change is not None)
    steps.clear()
    stage.until(lambda: not parent.applying)
    assert len(steps) >= 3
