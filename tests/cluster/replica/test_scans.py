"""Scans of a group's keys across leader changes and state changes."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from msgspec.structs import replace

from raftcache.cache.databases import PREFIXES
from raftcache.cache.keyspace.scan import KeyIndex
from raftcache.cache.ops import Clear, Delete, Result, Scan, Set, decode_keys
from raftcache.cluster.batches import Batch
from raftcache.cluster.messages import BatchKind
from raftcache.cluster.replica import scans
from raftcache.cluster.replica.scans import Scans
from raftcache.raft.transport.peers import READ_TIMEOUT_S
from tests.support.cluster.stage import Stage

GROUP = 0


def fill(stage: Stage, numbers: range) -> set[bytes]:
    keys = {stage.key_of(GROUP, number) for number in numbers}
    for key in keys:
        stage.set(key, b"v")
    return keys


def test_scan_reuses_index(stage: Stage, monkeypatch: pytest.MonkeyPatch) -> None:
    """Rebuilding the index takes seconds with 1 million keys."""
    keys = fill(stage, range(20))
    assert set(stage.scan(GROUP)) == keys
    monkeypatch.setattr(KeyIndex, "__init__", None)
    keys |= fill(stage, range(20, 30))
    assert sorted(stage.scan(GROUP)) == sorted(keys)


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
    """The replica builds an index, falls so far behind that it gets a snapshot, and leads again."""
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


def test_scan_misses_no_key_during_policy_change(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The entries move to another table while the index is being built."""
    keys = fill(stage, range(20))
    monkeypatch.setattr("raftcache.cache.keyspace.scan.SLICE_KEYS", 1)
    node = stage.node(stage.leader(GROUP))
    replica, replies = node.replicas[GROUP], list[Result]()
    batch = Batch(GROUP, BatchKind.SCAN, lambda batch, outcome, results: replies.extend(results))
    batch.ops.extend([Scan(0, 100)])
    other = replace(replica.machine.settings, policy="cache-lfu")
    node.process.call_soon(replica.reader.scans.serve, batch)
    node.process.call_soon(replica.machine.cache.configure, other)
    node.process.call_soon(replica.machine.cache.expire_some)  # as before the next log entry
    stage.until(lambda: bool(replies))
    assert set(decode_keys(replies[0].value or b"")) == keys


def test_scan_misses_no_key_when_index_is_dropped(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The scan is deferred by a busy event loop, and the index is dropped meanwhile, as after mass
    deletes.
    """
    keys = fill(stage, range(20))
    node = stage.node(stage.leader(GROUP))
    replica, replies, waiting = node.replicas[GROUP], list[Result](), list[Callable[[], None]]()
    batch = Batch(GROUP, BatchKind.SCAN, lambda batch, outcome, results: replies.extend(results))
    batch.ops.extend([Scan(0, 100)])
    with monkeypatch.context() as busy:
        busy.setattr(node.runtime.tick, "defer", lambda work, **_: waiting.append(work))
        node.process.call_soon(replica.reader.scans.serve, batch)
        stage.until(lambda: bool(waiting))
    replica.machine.cache.drop_index()
    replica.machine.cache.expire_some()
    node.process.call_soon(waiting[0])
    stage.until(lambda: bool(replies))
    assert set(decode_keys(replies[0].value or b"")) == keys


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


def test_closed_replica_cancels_index_timer(stage: Stage, monkeypatch: pytest.MonkeyPatch) -> None:
    expired: list[Scans] = []
    monkeypatch.setattr(scans, "INDEX_IDLE_TIMEOUT_S", 1.0)
    monkeypatch.setattr(Scans, "_expire_index", lambda self: expired.append(self))
    stage.scan(GROUP)
    stage.scan(GROUP + 1)
    stage.node(stage.leader(GROUP)).replicas[GROUP].reader.scans.close()
    stage.wait(2.0)
    assert [each.closed for each in expired] == [False]
