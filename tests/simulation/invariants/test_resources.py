"""Tests that leaks and work budget overruns are detected, even in attributes unknown to the
checkers.
"""

from __future__ import annotations

import asyncio
import ctypes
import gc
from collections.abc import Callable, Iterator
from typing import Any
from unittest.mock import Mock

import pytest

from jepsen_like.simulation.cluster import Cluster
from jepsen_like.simulation.env.scheduler import Scheduler
from jepsen_like.simulation.invariants import freshness, leaks
from jepsen_like.simulation.invariants.raft import InvariantChecker
from jepsen_like.simulation.options import Options
from jepsen_like.simulation.run import run
from jepsen_like.simulation.workloads.target import SimTarget
from raftcache.cache import Machine
from raftcache.cache.command_batch import CommandBatch
from raftcache.cache.engine import fiber
from raftcache.cache.keyspace.eviction import Ghosts
from raftcache.cache.keyspace.table import Entry, Table
from raftcache.cache.ops import (
    Clear,
    Configure,
    Delete,
    Get,
    LogCommand,
    Set,
)
from raftcache.cluster.replica import reserve
from raftcache.cluster.routing.router import Router
from raftcache.native import ENABLED, core
from raftcache.node import Node
from raftcache.server.net.limits import ConnectionLimiter
from tests.support.native.memory import live_blocks

SHORT = Options(seconds=1.0, groups=1, families=())


def violation_details(kind: str) -> str:
    """Run one seed and return the details of its violations of ``kind``."""
    return " ".join(x.detail for x in run(1, SHORT).violations if x.kind == kind)


def patch_after(
    patch: pytest.MonkeyPatch, owner: type, name: str, hook: Callable[[Any], object]
) -> None:
    """Patch a method to call ``hook(self)`` after it returns."""
    method = getattr(owner, name)

    def wrapper(self: Any, *args: Any) -> Any:
        result = method(self, *args)
        hook(self)
        return result

    patch.setattr(owner, name, wrapper)


@pytest.mark.integration
def test_correct_run_is_freed_without_violations() -> None:
    outcome = run(1, SHORT)
    assert outcome.violations == []
    assert outcome.counts["native leak checks"] == 1


@pytest.mark.integration
def test_run_with_suspended_fiber_is_freed(monkeypatch: pytest.MonkeyPatch) -> None:
    def suspend(node: Node) -> None:
        fiber.Fiber(node.runtime.tick, lambda: (node, fiber.wait(lambda _: None))).start()

    patch_after(monkeypatch, Node, "open", suspend)
    assert run(1, SHORT).counts["native leak checks"] == 1


@pytest.mark.integration
def test_leak_check_reports_new_container(monkeypatch: pytest.MonkeyPatch) -> None:
    def remember(router: Router) -> None:
        vars(router.forwarder).setdefault("recent", {"n1": []})["n1"].append(0)

    patch_after(monkeypatch, Router, "on_forward", remember)
    assert "router.forwarder.recent[] = " in violation_details("resource leak")


@pytest.mark.parametrize("compacts", [True, False])
def test_leak_check_bounds_deadline_heaps(compacts: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    machine = Machine(table_type=Table)
    machine.apply(LogCommand(0, (), (Configure(100_000, "volatile-ttl", 1000, 10),)))
    table: Any = machine.cache.table
    with monkeypatch.context() as patch:
        if not compacts:
            patch.setattr("raftcache.cache.keyspace.eviction._SLACK", 10_000)
            monkeypatch.setattr(Table, "next_deadline", lambda _: 0)
        for ttl_ms in range(1000, 2000):
            machine.apply(LogCommand(0, (), (Set(b"key", b"", ttl_ms),)))
    machine.apply(LogCommand(0, (), (Delete(b"key"),)))
    for owner in (table, table.order):
        amount, bound = len(owner._deadlines), leaks._bound(f"{type(owner).__name__}._deadlines")
        assert (0 < amount <= bound(Mock(), owner)) == compacts


def test_leak_check_bounds_ghosts() -> None:
    node, ghosts = Mock(), Ghosts()
    node.topology.me.memory_bytes = budget = 2 * 1024 * 1024
    for key_hash in range(2000):
        ghosts.add(key_hash, 2000, budget)
    assert len(ghosts.hashes) == leaks._bound("Ghosts.hashes")(node, ghosts)


@pytest.mark.integration
def test_leak_check_reports_unbalanced_gauge(monkeypatch: pytest.MonkeyPatch) -> None:
    def miscount(router: Router) -> None:
        router.operations -= 1

    patch_after(monkeypatch, Router, "on_reply", miscount)
    assert "router.operations = -" in violation_details("resource leak")


@pytest.mark.integration
def test_leak_check_reports_leftover_timers_and_tasks(monkeypatch: pytest.MonkeyPatch) -> None:
    def begin(clients: ConnectionLimiter) -> None:
        loop = asyncio.get_running_loop()
        loop.call_later(3600.0, clients.stop)
        loop.create_task(asyncio.Event().wait())  # noqa: RUF006  (the loop keeps it)

    patch_after(monkeypatch, ConnectionLimiter, "acquire", begin)
    details = violation_details("resource leak")
    assert "timer ConnectionLimiter.stop = " in details
    assert "task Event.wait = " in details


@pytest.mark.integration
def test_leak_check_reports_leftover_file(monkeypatch: pytest.MonkeyPatch) -> None:
    def create(node: Node) -> None:
        node.runtime.disk.create(f"/data/left-{node.random_int()}")

    patch_after(monkeypatch, Node, "on_group_change", create)
    details = violation_details("resource leak")
    assert "file left-N = " in details
    assert "open left-N = " in details


@pytest.mark.integration
@pytest.mark.skipif(not ENABLED, reason="needs the C extension")
def test_leak_check_reports_native_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    def leak(_: Node) -> None:
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(CommandBatch([Get(b"key")])))

    patch_after(monkeypatch, Node, "on_up", leak)
    assert "blocks are still allocated" in violation_details("native memory leak")


@pytest.mark.skipif(not ENABLED, reason="needs the C extension")
def test_leak_check_frees_garbage_that_finalizers_resurrect() -> None:
    def blocked(cycle: list[object], resurrections: int) -> Iterator[None]:
        try:
            yield
        finally:
            if resurrections:
                block(cycle, resurrections - 1)

    def block(cycle: list[object], resurrections: int) -> None:
        steps = blocked(cycle, resurrections)
        next(steps)
        cycle.append(steps)

    with leaks.NativeMemoryTracker() as memory:
        block([CommandBatch([Get(b"key")])], 4)
    assert memory.leaked_blocks == 0


@pytest.mark.skipif(not ENABLED, reason="needs the C extension")
def test_failed_snapshot_releases_memory_without_gc() -> None:
    cluster = Cluster(scheduler := Scheduler(1), 1, 1, durable_mode=True)
    cluster.pure_python_nodes.clear()
    cluster.start_all()
    scheduler.run(1.0)
    node = cluster.nodes["n1"]
    node.process.call_soon(node.write, Set(b"k", b"v"), node.now() + 1.0)
    scheduler.run(1.1)
    cluster.disks["n1"].errors["pwrite"] = 1
    gc.disable()
    try:
        node.runtime.spawn(node.replicas[0].raft.snapshots.store(), "snapshot")
        scheduler.run(2.0)
        table: Any = node.replicas[0].machine.cache.table
        assert (cluster.disks["n1"].failures, table.held_for_snapshots) == (1, 0)
    finally:
        gc.enable()


@pytest.mark.skipif(not ENABLED, reason="needs the C extension")
def test_incremental_table_free_releases_deadlines() -> None:
    gc.collect()
    before, previous = live_blocks(), core.set_knob("release_step_bytes", 1024)
    try:
        machine = Machine()
        ops = [Set(b"%d" % number, b"v", 100_000) for number in range(1000)]
        machine.apply(LogCommand(1, (), (*ops, Clear())))
        while machine.cache.discarded:
            machine.cache.reclaim(100)
    finally:
        core.set_knob("release_step_bytes", previous)
    del machine
    gc.collect()
    assert live_blocks() == before


def idle_cluster(nodes: int) -> tuple[Cluster, InvariantChecker]:
    """Start a cluster with one group and no workload, and return it with its checkers."""
    cluster = Cluster(Scheduler(1), nodes, 1, durable_mode=False)
    invariants = InvariantChecker(cluster)
    SimTarget(cluster)  # creates the client process
    cluster.start_all()
    cluster.scheduler.run(2.0)
    return cluster, invariants


@pytest.mark.parametrize("stuck", [False, True])
def test_leak_check_waits_only_while_discarded_tables_shrink(
    monkeypatch: pytest.MonkeyPatch, stuck: bool
) -> None:
    monkeypatch.setattr(reserve, "FREED_PER_STEP", 1)
    if stuck:
        monkeypatch.setattr(Table, "drop", lambda *_: True)
    cluster, invariants = idle_cluster(1)
    cache = cluster.nodes["n1"].replicas[0].machine.cache
    for _ in range(50):
        cache.discarded.append(table := Table("lru", Ghosts()))
        for number in range(16):
            table.store(b"%d" % number, Entry(b"", 1), False, False)
    invariants.check_leaks()
    assert [x.kind for x in cluster.scheduler.violations] == (["resource leak"] if stuck else [])
    assert bool(cache.discarded) is stuck


def test_leak_check_suspends_freshness_probes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(freshness, "PROBES_PER_S", 5000.0)
    monkeypatch.setattr(leaks, "SAMPLE_DELAYS_S", (0.1, 0.1))
    cluster, invariants = idle_cluster(3)
    invariants.freshness.start()
    invariants.check_leaks()
    assert cluster.scheduler.violations == []
