"""The state machine does what the reference model says, operation by operation."""

from __future__ import annotations

import random

from hypothesis import given, settings
from hypothesis import strategies as st

from jepsen_like.reference import Model
from jepsen_like.reference.drawing import Drawing
from jepsen_like.simulation.invariants.state_checker import results_of, wakes_in_time
from raftcache.cache import Machine
from raftcache.cache.ops import Configure, LogCommand, Result
from tests.support.cache.strategies import contents, keeps, logs, operations, policies, wild_logs


def visible(machine: Machine) -> dict[bytes, Result]:
    keys = contents(machine)
    return {key: found for key in keys if (found := machine.read(key)).value is not None}


def follow(model: Model, machine: Machine, command: LogCommand) -> None:
    evicted = machine.cache.table.evicted = []
    results = results_of(machine, command)
    assert model.apply(command, evicted, results) == results
    assert {key: model.read(key) for key in model.entries} == visible(machine)
    assert (model.used, model.version) == (machine.stats.bytes, machine.cache.table.version)
    assert wakes_in_time(machine, model.next_deadline_ms())


@settings(max_examples=200, deadline=None)
@given(policies, st.sampled_from([0, 1200, 6000]), keeps, logs(operations))
def test_the_machine_answers_and_remembers_what_the_model_does(
    policy: str, budget: int, keep: tuple[bytes, ...], log: list[LogCommand]
) -> None:
    model, machine = Model(), Machine()
    first = Configure(budget, policy, session_ttl_ms=50, max_sessions=3, keep=keep)
    for command in [LogCommand(0, (), (first,)), *log]:
        follow(
            model, machine, LogCommand(command.now_ms, command.touched, command.ops, epoch_ms=1000)
        )


@settings(deadline=None)
@given(wild_logs())
def test_nonsense_is_refused_as_the_model_refuses_it(log: list[LogCommand]) -> None:
    model, machine = Model(), Machine()
    for command in log:
        follow(model, machine, command)


def test_every_operation_that_there_is_does_what_the_model_says() -> None:
    model, machine = Model(), Machine()
    drawing = Drawing(random.Random(1), model)
    for _ in range(3000):
        follow(model, machine, drawing.command())
