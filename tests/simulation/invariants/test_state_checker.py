"""Tests of the shadows, and of the attribution of logged effects to client operations."""

import sys

from jepsen_like.simulation.cluster import Cluster
from jepsen_like.simulation.env.scheduler import Scheduler
from jepsen_like.simulation.invariants.evaluations import Evaluations
from jepsen_like.simulation.invariants.raft import InvariantChecker
from jepsen_like.simulation.invariants.shadow import Shadow
from raftcache.cache import Machine
from raftcache.cache.keyspace.table import Entry
from raftcache.cache.ops import (
    Atomic,
    Clear,
    Configure,
    Execute,
    Get,
    Idempotent,
    LogCommand,
    Set,
    encode_command,
)
from tests.support.cache.machine import apply_command
from tests.support.cache.overlay import apply, evaluate


def test_shadow_reports_the_change_of_each_operation() -> None:
    command = LogCommand(0, (), (Set(b"k", b"a"), Get(b"k"), Set(b"k", b"b")))
    applied = Shadow(0, {}).apply(1, encode_command(command))
    changes = [each.change for each in applied.operations]
    assert changes == [{b"k": Entry(b"a", 1)}, {}, {b"k": Entry(b"b", 2)}]
    assert applied.change == changes[-1]


def test_shadow_reports_flushed_keys() -> None:
    shadow = Shadow(0, {})
    shadow.apply(1, encode_command(LogCommand(0, (), (Set(b"old", b""),))))
    applied = shadow.apply(2, encode_command(LogCommand(0, (), (Set(b"new", b""), Clear()))))
    assert applied.flushed and applied.change == {b"old": None, b"new": None}


def test_change_outside_the_log_is_detected_without_other_replicas() -> None:
    cluster = Cluster(scheduler := Scheduler(1), 1, 1, durable_mode=False)
    checker = InvariantChecker(cluster).state_checker
    cluster.start_all()
    scheduler.run(1.0)
    checker.check()
    assert not scheduler.violations
    cluster.nodes["n1"].hosted[0].machine.cache.table.version += 1
    checker.check()
    assert [each.kind for each in scheduler.violations] == ["replica state differs from the log"]


def test_abandoned_evaluation_is_not_attributed_to_another_session() -> None:
    """Two clients can cause the same changes in the same millisecond."""
    machine = Machine()
    evaluations = Evaluations()
    push = Execute("rpush", b"jobs", (b"job",))
    with evaluations.recording():
        for session in (b"abandoned", b"committed"):
            command, _ = evaluate(machine, LogCommand(1, (), (Idempotent(session, 1, push),)))
    [(op, _)] = evaluations.take(command.ops[0], *apply_command(machine, command))
    assert op.session == b"committed"


def test_discarded_operation_without_effects_is_not_attributed_to_the_next_evaluation() -> None:
    machine = Machine()
    evaluations = Evaluations()
    push = Execute("rpush", b"jobs", (b"job",))
    wrong_type = Execute("sadd", b"jobs", (b"job",))
    with evaluations.recording():
        for ops in ((push, wrong_type), (push,)):
            command, _ = evaluate(machine, LogCommand(1, (), ops))
    evaluations.on_proposed(command.ops[0])
    assert [op for op, _ in evaluations.take(command.ops[0], *apply_command(machine, command))] == [
        push
    ]


def test_identical_effects_in_flight_are_attributed_in_log_order() -> None:
    machine = Machine()
    evaluations = Evaluations()
    log = []
    push = Execute("rpush", b"jobs", (b"job",))
    wrong_type = Execute("sadd", b"jobs", (b"job",))
    with evaluations.recording():
        for ops in ((push,), (push, wrong_type)):
            command, _ = evaluate(machine, LogCommand(1, (), ops))
            evaluations.on_proposed(command.ops[0])
            log.append(command)
    applied = [
        evaluations.take(command.ops[0], *apply_command(machine, command)) for command in log
    ]
    assert [[op for op, _ in each] for each in applied] == [[push], []]


def test_evaluations_with_equal_changes_keep_their_own_notifications() -> None:
    machine = Machine()
    notify = Configure(0, "allkeys-lru", 50, 3, events="KEA")
    for op in (notify, Execute("rpush", b"jobs", (b"job",))):
        apply(machine, LogCommand(1, (), (op,)))
    evaluations = Evaluations()
    with evaluations.recording():
        for name in ("lpop", "rpop"):
            command, _ = evaluate(machine, LogCommand(1, (), (Execute(name, b"jobs", ()),)))
    [(evaluated, _)] = evaluations.take(command.ops[0], *apply_command(machine, command))
    assert evaluated.name == "rpop"


def test_recorded_evaluation_does_not_retain_values() -> None:
    machine = Machine(shortcuts=False)
    evaluations = Evaluations()
    value = bytes(range(256)) * 20  # the table copies a shorter one
    apply_command(machine, LogCommand(0, (), (Set(b"k", value),)))
    references = sys.getrefcount(value)
    with evaluations.recording():
        _, results = evaluate(machine, LogCommand(0, (), (Atomic((Get(b"k"),)),)))
    assert results[0].parts[0].value is value
    del results
    assert sys.getrefcount(value) == references
