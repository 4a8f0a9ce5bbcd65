"""Leaks and too much work at once are convicted, also where the checkers know no name."""

from __future__ import annotations

import asyncio
import ctypes
import gc
from collections.abc import Callable
from typing import Any

import pytest

from jepsen_like.simulation.cluster import Cluster
from jepsen_like.simulation.env.scheduler import Scheduler
from jepsen_like.simulation.options import Options
from jepsen_like.simulation.run import run
from raftcache.cache import Machine
from raftcache.cache.command_batch import CommandBatch
from raftcache.cache.engine.cost import ENTRY_WORK, Work
from raftcache.cache.keyspace import scan
from raftcache.cache.ops import Clear, Get, LogCommand, Set
from raftcache.cluster.replica import replica
from raftcache.cluster.routing.router import Router
from raftcache.native import ENABLED, core
from raftcache.node import Node
from raftcache.server.net.limits import Clients
from tests.support.native.memory import blocks

SHORT = Options(seconds=1.0, groups=1, families=())


def found(kind: str) -> str:
    """The violations of this kind in a run."""
    return " ".join(x.detail for x in run(1, SHORT).violations if x.kind == kind)


def after(patch: pytest.MonkeyPatch, owner: type, name: str, more: Callable[[Any], object]) -> None:
    """Let a method do ``more(self)``, too."""
    method = getattr(owner, name)

    def longer(self: Any, *args: Any) -> Any:
        result = method(self, *args)
        more(self)
        return result

    patch.setattr(owner, name, longer)


@pytest.mark.integration
def test_a_run_without_mistakes_is_freed_and_acquitted() -> None:
    outcome = run(1, SHORT)
    assert outcome.violations == []
    assert outcome.counts["runs freed"] == 1


@pytest.mark.integration
def test_a_new_container_that_leaks_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    def remember(router: Router) -> None:
        vars(router.forwarder).setdefault("recent", {"n1": []})["n1"].append(0)

    after(monkeypatch, Router, "on_forward", remember)
    assert "router.forwarder.recent[] has" in found("a node leaks")


@pytest.mark.integration
def test_a_gauge_that_does_not_come_back_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    def miscount(router: Router) -> None:
        router.operations -= 1

    after(monkeypatch, Router, "on_reply", miscount)
    assert "router.operations has -" in found("a node leaks")


@pytest.mark.integration
def test_timers_and_tasks_that_clients_leave_are_named(monkeypatch: pytest.MonkeyPatch) -> None:
    def begin(clients: Clients) -> None:
        loop = asyncio.get_running_loop()
        loop.call_later(3600.0, clients.stop)
        loop.create_task(asyncio.Event().wait())  # noqa: RUF006  (the loop keeps it)

    after(monkeypatch, Clients, "enter", begin)
    leaks = found("a node leaks")
    assert "timer Clients.stop has" in leaks
    assert "task Event.wait has" in leaks


@pytest.mark.integration
def test_a_file_that_stays_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    def create(node: Node) -> None:
        node.runtime.disk.create(f"/data/left-{node.draw()}")

    after(monkeypatch, Node, "on_group_change", create)
    leaks = found("a node leaks")
    assert "file left-N has" in leaks
    assert "open left-N has" in leaks


@pytest.mark.integration
@pytest.mark.skipif(not ENABLED, reason="needs the C extension")
def test_memory_that_c_does_not_free_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    def lose(_: Node) -> None:
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(CommandBatch([Get(b"key")])))

    after(monkeypatch, Node, "on_up", lose)
    assert "blocks are left" in found("memory in C is lost")


@pytest.mark.integration
def test_an_entry_whose_work_is_underestimated_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(replica, "MAX_ENTRY_WORK", ENTRY_WORK)
    assert found("too much work at once") == ""
    monkeypatch.setattr(Work, "of", lambda work, op: 0)
    assert "a log entry of" in found("too much work at once")


@pytest.mark.integration
def test_an_index_that_is_built_at_once_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scan, "SLICE_KEYS", 1)
    assert found("too much work at once") == ""
    steps = scan.KeyIndex.steps
    monkeypatch.setattr(scan.KeyIndex, "steps", lambda index: iter([*steps(index)][:0]))
    assert "keys put into the index" in found("too much work at once")


@pytest.mark.skipif(not ENABLED, reason="needs the C extension")
def test_a_snapshot_that_could_not_be_stored_keeps_nothing_until_a_collection() -> None:
    cluster = Cluster(scheduler := Scheduler(1), 1, 1, durable_mode=True)
    cluster.in_python.clear()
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
def test_a_table_that_is_freed_in_pieces_gives_back_its_deadlines() -> None:
    gc.collect()
    before, usual = blocks(), core.set_knob("returned_at_once", 1024)
    try:
        machine = Machine()
        ops = [Set(b"%d" % number, b"v", 100_000) for number in range(1000)]
        machine.apply(LogCommand(1, (), (*ops, Clear())))
        while machine.cache.discarded:
            machine.cache.tidy(100)
    finally:
        core.set_knob("returned_at_once", usual)
    del machine
    gc.collect()
    assert blocks() == before
