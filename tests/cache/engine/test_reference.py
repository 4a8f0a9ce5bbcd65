"""Tests that the state machine matches the reference model, operation by operation."""

from __future__ import annotations

import random
from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from jepsen_like.reference import ReferenceModel
from jepsen_like.reference.generator import EntryGenerator
from jepsen_like.simulation.invariants.evaluations import Evaluations, as_logged
from jepsen_like.simulation.invariants.state_checker import apply_entry
from raftcache.cache import Machine
from raftcache.cache.ops import (
    Atomic,
    Configure,
    Execute,
    Idempotent,
    LogCommand,
    Prepare,
    Query,
    Result,
    Set,
    Simple,
    Status,
)
from raftcache.compat.redis.evaluation.overlay import evaluate_prepare, overlay_on
from tests.support.cache.overlay import evaluate
from tests.support.cache.strategies import (
    contents,
    logs,
    no_evict_prefixes,
    operations,
    policies,
    wild_logs,
)
from tests.support.repetitions import EXAMPLES


def visible(machine: Machine) -> dict[bytes, Result]:
    keys = contents(machine)
    return {key: found for key in keys if (found := machine.read(key)).value is not None}


def apply_and_compare(model: ReferenceModel, machine: Machine, command: LogCommand) -> list[Result]:
    evaluations, differences = Evaluations(), list[str]()
    before = model.settings
    model.on_valid_effects = lambda op: differences.append(
        evaluations.difference(model.with_settings(before), op)
    )
    with evaluations.recording():
        command = as_logged(machine, command)
    evicted = machine.cache.table.evicted = []
    results = apply_entry(machine, command)
    assert model.apply(command, evicted, results) == results
    assert not any(differences), differences
    assert {key: model.read(key) for key in model.entries} == visible(machine)
    assert (model.used, model.version) == (machine.stats.bytes, machine.cache.table.version)
    assert machine.next_deadline_ms() == model.next_deadline_ms()
    return results


@settings(max_examples=2 * EXAMPLES, deadline=None)
@given(policies, st.sampled_from([0, 1200, 6000]), no_evict_prefixes, logs(operations))
def test_machine_results_and_state_match_the_model(
    policy: str, budget: int, prefixes: tuple[bytes, ...], log: list[LogCommand]
) -> None:
    model, machine = ReferenceModel(), Machine()
    first = Configure(
        budget,
        policy,
        idempotency_key_ttl_ms=50,
        max_idempotency_keys=3,
        no_evict_prefixes=prefixes,
    )
    for command in [LogCommand(0, (), (first,)), *log]:
        apply_and_compare(
            model, machine, LogCommand(command.now_ms, command.touched, command.ops, epoch_ms=1000)
        )


@settings(deadline=None)
@given(wild_logs())
def test_invalid_operations_are_rejected_as_in_the_model(log: list[LogCommand]) -> None:
    model, machine = ReferenceModel(), Machine()
    for command in log:
        apply_and_compare(model, machine, command)


@pytest.mark.parametrize(
    "op", [Execute("hget", b"k", (b"f",)), Query("hset", b"k", (b"f", b"v"))], ids=["read", "write"]
)
def test_command_in_wrong_operation_type_is_invalid(op: Execute | Query) -> None:
    assert overlay_on(Machine(), 0).evaluate(op) == Result(Status.INVALID)


@pytest.mark.slow
def test_every_operation_type_matches_the_model() -> None:
    model, machine = ReferenceModel(), Machine()
    drawing = EntryGenerator(random.Random(1), model)
    for _ in range(3000):
        apply_and_compare(model, machine, drawing.command())


@pytest.mark.parametrize("corrupt", [False, True])
def test_retry_is_compared_with_a_stored_result_evicted_after_the_evaluation(corrupt: bool) -> None:
    model, machine, evaluations = ReferenceModel(), Machine(), Evaluations()
    settings = Configure(0, "cache-lru", idempotency_key_ttl_ms=50, max_idempotency_keys=1)
    push = Idempotent(b"\0cfirst", 1, Execute("rpush", b"k", (b"a",)))
    for op in (settings, push):
        apply_and_compare(model, machine, LogCommand(0, (), (op,)))
    if corrupt:
        model.sessions[b"\0cfirst"] = model.sessions[b"\0cfirst"]._replace(
            result=Result(Status.OK, 7)
        )
    with evaluations.recording():
        retry = as_logged(machine, LogCommand(0, (), (push,)))
    no_change = Idempotent(b"\0csecond", 1, Execute("lpop", b"missing", ()))
    apply_and_compare(model, machine, LogCommand(0, (), (no_change,)))
    differences = list[str]()
    model.on_valid_effects = lambda op: differences.append(evaluations.difference(model, op))
    results = apply_entry(machine, retry)
    assert model.apply(retry, [], results) == results
    assert [bool(each) for each in differences] == [corrupt]


def test_retry_is_not_applied_again_if_its_stored_result_was_evicted_earlier() -> None:
    model, machine = ReferenceModel(), Machine()
    settings = Configure(0, "cache-lru", idempotency_key_ttl_ms=50, max_idempotency_keys=1)
    push = Idempotent(b"\0cfirst", 1, Execute("rpush", b"k", (b"a",)))
    for op in (settings, push, Idempotent(b"\0csecond", 1, Execute("lpop", b"missing", ()))):
        apply_and_compare(model, machine, LogCommand(0, (), (op,)))
    apply_and_compare(model, machine, LogCommand(0, (), (push, push)))
    assert overlay_on(machine, 0).evaluate(Query("llen", b"k", ())).value == b":1\r\n"


@pytest.mark.parametrize("delay", [0, 1])
def test_effects_are_validated_and_installed_as_in_the_model(delay: int) -> None:
    """With a delay, the effects are outdated by one log entry, so that some fail validation."""
    model, machine, statuses = ReferenceModel(), Machine(), Counter[Status]()
    drawing = EntryGenerator(random.Random(2), model)
    for _ in range(120):
        command = drawing.command()
        prepare = next((op for op in command.ops if type(op) is Prepare), None)
        ops = [op for op in command.ops if isinstance(op, Simple | Atomic | Idempotent)]
        entry, _ = evaluate(machine, replace(command, ops=tuple(ops)))
        if prepare is not None and not machine.participant.locks:
            overlay = overlay_on(machine, command.now_ms, command.epoch_ms, command.min_version)
            entry = replace(entry, ops=(evaluate_prepare(overlay, prepare),))
        if delay:
            apply_and_compare(model, machine, drawing.command())
        (result,) = apply_and_compare(model, machine, entry)
        statuses[result.status] += type(entry.ops[0]) is not Prepare
        if not delay:
            apply_and_compare(model, machine, drawing.command())
    assert statuses[Status.OK] > 30 and bool(statuses[Status.PRECONDITION_FAILED]) == delay


def test_abandoned_evaluation_is_not_attributed_to_another_session() -> None:
    """Two clients can cause the same changes in the same millisecond."""
    machine, evaluations = Machine(), Evaluations()
    push = Execute("rpush", b"jobs", (b"job",))
    with evaluations.recording():
        for session in (b"abandoned", b"committed"):
            command = as_logged(machine, LogCommand(1, (), (Idempotent(session, 1, push),)))
    [(op, _)] = evaluations.take(command.ops[0], *apply_entry(machine, command))
    assert op.session == b"committed"


def test_evaluations_with_equal_changes_keep_their_own_notifications() -> None:
    model, machine = ReferenceModel(), Machine()
    notify = Configure(0, "allkeys-lru", 50, 3, events="KEA")
    for op in (notify, Execute("rpush", b"jobs", (b"job",))):
        apply_and_compare(model, machine, LogCommand(1, (), (op,)))
    evaluations = Evaluations()
    with evaluations.recording():
        for name in ("lpop", "rpop"):
            command = as_logged(machine, LogCommand(1, (), (Execute(name, b"jobs", ()),)))
    [(evaluated, _)] = evaluations.take(command.ops[0], *apply_entry(machine, command))
    assert evaluated.name == "rpop"


def test_idempotent_read_is_invalid_while_its_session_is_locked() -> None:
    model, machine = ReferenceModel(), Machine()
    prepare = Prepare(b"txn", (), 100, Atomic(()), session=(b"session", 1, bytes(16)))
    read = Idempotent(b"session", 2, Query("llen", b"jobs", ()))
    for op in (prepare, read):
        apply_and_compare(model, machine, LogCommand(1, (), (op,)))
    assert model.evaluate(read).status is Status.INVALID
    assert model.evaluate(replace(read, op=Set(b"k", b"v"))).status is Status.LOCKED


@pytest.mark.parametrize(("budget", "vote"), [(10, Status.TOO_LARGE), (2000, Status.OUT_OF_MEMORY)])
def test_prepare_is_replayed_with_the_settings_of_its_evaluation(budget: int, vote: Status) -> None:
    model, machine = ReferenceModel(), Machine()
    fill = Configure(2000, "allkeys-lru", 50, 3), Set(b"k", bytes(1500))
    apply_and_compare(model, machine, LogCommand(1, (), fill))
    prepare = Prepare(b"txn", (), 100, Atomic((Execute("rpush", b"jobs", (bytes(600),)),)))
    command = LogCommand(1, (), (Configure(budget, "noeviction", 50, 3), prepare))
    assert apply_and_compare(model, machine, command)[1].status is vote
