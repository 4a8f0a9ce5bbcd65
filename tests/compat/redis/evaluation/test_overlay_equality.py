"""Operations have the same outcome on an overlay as when they are applied one at a time."""

import random
from typing import Any, get_args

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from raftcache.cache.engine.effects import rebase
from raftcache.cache.engine.state_machine import Machine
from raftcache.cache.keyspace.table import rows
from raftcache.cache.ops import (
    Atomic,
    ConfigOverride,
    Configure,
    Idempotent,
    LogCommand,
    Result,
    Simple,
    Status,
    encode_command,
)
from tests.support.cache.machine import apply_command, apply_payload
from tests.support.cache.overlay import apply, evaluate
from tests.support.reference.generator import EntryGenerator
from tests.support.reference.model import ReferenceModel


def contents(machine: Machine) -> Any:
    cache = machine.cache
    entries = {key: tuple(entry) for key, entry in rows(cache.table)}
    sessions = [{key: tuple(entry) for key, entry in rows(x)} for x in machine.sessions.tables]
    return entries, sessions, cache.refresh_leases.table, cache.table.version, cache.table.used


def watches_missing_key(op: Any) -> bool:
    """Return whether ``op`` depends on removal times, which an overlay tracks more coarsely."""
    inner = op.op if type(op) is Idempotent else op
    return type(inner) is Atomic and any(token < 0 for _, token in inner.watched)


@pytest.mark.parametrize("shortcuts", [True, False])
@settings(max_examples=15, deadline=None)
@given(seed=st.integers(0, 2**32), budget=st.sampled_from((0, 700, 1500)))
def test_overlay_effects_equal_direct_application(shortcuts: bool, seed: int, budget: int) -> None:
    rng = random.Random(seed)
    direct = Machine()
    leader = Machine(shortcuts=shortcuts)
    follower = Machine(shortcuts=False)
    configure = Configure(budget, "noeviction", 2000, 100, events="KEA")
    for machine in (direct, leader, follower):
        apply_command(machine, LogCommand(1, (), (configure,), clock_origin_ms=10**12))
        machine.cache.table.events = []
    model = ReferenceModel()
    model.apply(LogCommand(1, (), (), clock_origin_ms=10**12))
    generator = EntryGenerator(rng, model)
    for _ in range(25):
        commands = [generator.command() for _ in range(rng.randint(1, 8))]
        ops = [op for each in commands for op in each.ops]
        ops = [op for op in ops if isinstance(op, (*get_args(Simple), Atomic, Idempotent))]
        ops = [op for op in ops if not watches_missing_key(op)]
        if budget:  # an overlay does not drop sessions, so stay within their limit
            ops = [replace(op, session=b"s") if type(op) is Idempotent else op for op in ops]
        command = replace(commands[0], ops=tuple(ops))
        for machine in (direct, leader, follower):  # remove expired data first
            apply_command(machine, replace(command, ops=()))
        expected = [apply(direct, replace(command, ops=(op,)))[0] for op in ops]
        entry, results = evaluate(leader, command)
        assert results == expected
        assert apply_command(leader, entry) == [Result(Status.OK)]
        apply_payload(follower, encode_command(entry))
        assert contents(leader) == contents(follower) == contents(direct)
        assert leader.cache.table.events == direct.cache.table.events
        model.time_ms = direct.time_ms
        model.version = direct.cache.table.version


def names_later_version(op: Any, version: int) -> bool:
    """Return whether a condition in ``op`` anticipates a version above ``version``."""
    inner = op.op if type(op) is Idempotent else op
    if type(inner) is Atomic:
        watched = any(max(token, ~token) > version for _, token in inner.watched)
        return watched or any(names_later_version(part, version) for part in inner.ops)
    condition = getattr(inner, "condition", None)
    return condition is not None and any(each > version for each in condition.versions)


@pytest.mark.parametrize("shortcuts", [True, False])
@settings(max_examples=5, deadline=None)
@given(seed=st.integers(0, 2**32))
def test_effects_that_pass_validation_equal_a_later_evaluation(shortcuts: bool, seed: int) -> None:
    """Other operations are applied between the evaluation and its effects."""
    rng = random.Random(seed)
    direct = Machine()
    leader = Machine(shortcuts=shortcuts)
    model = ReferenceModel()
    generator = EntryGenerator(rng, model)
    for _ in range(100):
        command = generator.command()
        others = generator.command().ops
        for machine in (direct, leader):  # remove expired data first
            apply_command(machine, replace(command, ops=()))
        version = direct.cache.table.version
        ops = [op for op in command.ops if isinstance(op, (*get_args(Simple), Atomic, Idempotent))]
        ops = [op for op in ops if not names_later_version(op, version)]
        entry, results = evaluate(leader, replace(command, ops=tuple(ops)))
        others = tuple(op for op in others if not isinstance(op, Configure | ConfigOverride))
        for machine in (direct, leader):
            apply(machine, replace(command, ops=others))
        (installed,) = apply_command(leader, entry)
        if installed.status is Status.OK:
            done = [x for x in zip(ops, results, strict=True) if x[1].status is not Status.LOCKED]
            later, expected = evaluate(direct, replace(command, ops=tuple(op for op, _ in done)))
            assert [rebase(each, version, installed.number) for _, each in done] == expected
            apply_command(direct, later)
        else:
            apply_command(direct, replace(command, ops=()))
        assert contents(leader) == contents(direct)
        model.time_ms = direct.time_ms
        model.version = direct.cache.table.version
