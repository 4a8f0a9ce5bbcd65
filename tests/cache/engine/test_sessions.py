"""Tests that a retried write is applied once and returns the same result while its session
lasts.
"""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from raftcache.cache import Machine
from raftcache.cache.engine.sessions import BUDGET_DIVISOR, BYTES_PER_SESSION
from raftcache.cache.ops import (
    POSTPONED,
    Atomic,
    Condition,
    Configure,
    Delete,
    Get,
    Idempotent,
    Incr,
    LogCommand,
    Match,
    Result,
    Set,
    Status,
    encode_command,
)
from tests.support.cache.strategies import (
    atomics,
    configured,
    contents,
    logs,
    simple,
    snapshot_of,
    writes,
)


def apply_op(machine: Machine, op: Any, now_ms: int = 0) -> Result:
    return machine.apply(LogCommand(now_ms, (), (op,)))[0]


@settings(deadline=None)
@given(logs(simple), st.one_of(writes, atomics), logs(simple), st.integers(300, 5000))
def test_retry_returns_first_result_and_changes_nothing(
    before: list[LogCommand], op: Any, between: list[LogCommand], budget: int
) -> None:
    machine = configured(budget=budget)
    for batch in before:
        machine.apply(batch)
    first = apply_op(machine, Idempotent(b"s", 7, op))
    assume(first.status is not Status.OUT_OF_MEMORY)  # not recorded, so that a retry can succeed
    for batch in between:
        machine.apply(batch)
    entries = list(contents(machine).items())
    version = machine.cache.table.version
    assert apply_op(machine, Idempotent(b"s", 7, op)) == first
    assert list(contents(machine).items()) == entries
    assert machine.cache.table.version == version


@given(logs(simple), st.one_of(writes, atomics))
def test_first_attempt_behaves_as_without_a_session(log: list[LogCommand], op: Any) -> None:
    plain, with_session = Machine(), Machine()
    for batch in log:
        plain.apply(batch)
        with_session.apply(batch)
    assert apply_op(plain, op) == apply_op(with_session, Idempotent(b"s", 0, op))


def test_failed_write_result_is_cached() -> None:
    machine = Machine()
    op = Idempotent(b"s", 1, Set(b"k", b"v", condition=Condition(Match.EXISTS)))
    assert apply_op(machine, op).status is Status.PRECONDITION_FAILED
    apply_op(machine, Set(b"k", b"other"))
    assert apply_op(machine, op).status is Status.PRECONDITION_FAILED


def test_reused_sequence_for_another_operation_is_rejected() -> None:
    machine = Machine()
    apply_op(machine, Idempotent(b"s", 1, Incr(b"n")))
    assert apply_op(machine, Idempotent(b"s", 1, Incr(b"n", 2))).status is Status.SESSION_MISMATCH
    assert machine.read(b"n").value == b"1"


def test_lower_sequence_is_stale_and_higher_is_applied() -> None:
    machine = Machine()
    apply_op(machine, Idempotent(b"s", 5, Incr(b"n")))
    assert apply_op(machine, Idempotent(b"s", 4, Incr(b"n"))).status is Status.STALE_SEQUENCE
    assert apply_op(machine, Idempotent(b"s", 9, Incr(b"n"))).number == 2


def test_sessions_are_independent() -> None:
    machine = Machine()
    assert [
        apply_op(machine, Idempotent(name, 1, Incr(b"n"))).number for name in (b"s", b"t", b"")
    ] == [
        1,
        2,
        3,
    ]


@pytest.mark.parametrize(
    "op",
    [
        Idempotent(b"s", -1, Incr(b"n")),
        Idempotent(b"s", 2**63, Incr(b"n")),
        Idempotent(bytes(65_536), 1, Incr(b"n")),
        Idempotent(b"s", 1, Set(b"n", b"", ttl_ms=-1)),
        Idempotent(b"s", 1, Get(b"n")),  # type: ignore[arg-type]
        Idempotent(b"s", 1, Idempotent(b"s", 1, Incr(b"n"))),  # type: ignore[arg-type]
        Idempotent(b"s", 1, Configure(1, "cache-lru", 1, 1)),  # type: ignore[arg-type]
    ],
)
def test_malformed_write_creates_no_session(op: Idempotent) -> None:
    machine = Machine()
    before = snapshot_of(machine)
    assert apply_op(machine, op).status is Status.INVALID
    assert snapshot_of(machine) == before


def test_session_expires_in_machine_time_after_last_use() -> None:
    machine = Machine()
    machine.apply(LogCommand(0, (), (Configure(0, "cache-lru", 100, 10),)))
    op = Idempotent(b"s", 1, Incr(b"n"))
    apply_op(machine, op, now_ms=10)
    assert machine.next_deadline_ms() == 110
    assert apply_op(machine, op, now_ms=109).number == 1
    assert machine.next_deadline_ms() == 209
    assert apply_op(machine, op, now_ms=208).number == 1
    assert apply_op(machine, op, now_ms=308).number == 2


def test_least_recently_used_session_is_dropped_at_the_limit() -> None:
    machine = configured(sessions=2)
    for name in (b"a", b"b", b"a", b"c"):
        apply_op(machine, Idempotent(name, 1, Incr(name)))
    assert apply_op(machine, Idempotent(b"a", 1, Incr(b"a"))).number == 1
    assert apply_op(machine, Idempotent(b"c", 1, Incr(b"c"))).number == 1
    assert apply_op(machine, Idempotent(b"b", 1, Incr(b"b"))).number == 2


@settings(deadline=None)
@given(st.lists(st.integers(0, 3000)), st.integers(0, 5))
def test_sessions_are_bounded_by_count_and_bytes(sizes: list[int], limit: int) -> None:
    machine = configured(sessions=limit)
    for number, size in enumerate(sizes):
        op = Idempotent(b"%d" % number, 1, Atomic((Get(b"k"), Set(b"k", b""))))
        apply_op(machine, Set(b"k", bytes(size)))
        first = apply_op(machine, op)
        assert machine.stats.sessions <= limit
        if machine.stats.sessions > 1:
            assert machine.stats.session_bytes <= limit * BYTES_PER_SESSION
        if limit:  # the latest session is kept regardless of its result size
            assert apply_op(machine, op) == first


def test_retries_of_a_large_result_count_toward_the_work_limit() -> None:
    machine = Machine()
    apply_op(machine, Set(b"k", bytes(1_000_000)))
    op = Idempotent(b"s", 1, Delete(b"k", get=True))
    first, *retries = machine.apply(LogCommand(0, (), (op,) * 100))
    assert (retries[0], retries[-1]) == (first, POSTPONED)


def test_lower_session_limit_applies_immediately_and_frees_memory() -> None:
    machine = configured(sessions=50)
    for number in range(50):
        apply_op(machine, Idempotent(b"%d" % number, 1, Delete(b"k")))
    apply_op(machine, Configure(0, "cache-lru", 10_000, 3))
    assert machine.stats.sessions == 3
    apply_op(machine, Configure(0, "cache-lru", 10_000, 0))
    assert machine.stats.session_bytes == 0


def test_default_group_retains_documented_number_of_sessions() -> None:
    machine = configured(budget=32 * 1024**2, sessions=100_000)
    ops = tuple(Idempotent(b"%036d" % number, 0, Set(b"k", b"v")) for number in range(25_000))
    machine.apply_payload(encode_command(LogCommand(0, (), ops, min_version=2**50)))
    assert 22_000 < machine.stats.sessions < 24_000


def test_sessions_use_at_most_an_eighth_of_the_budget() -> None:
    budget = 80_000
    machine = configured(budget=budget)
    for number in range(1000):
        apply_op(machine, Idempotent(b"%d" % number, 0, Incr(b"counter")))
    assert 0 < machine.stats.session_bytes <= budget // BUDGET_DIVISOR
    assert (
        apply_op(machine, Idempotent(b"999", 0, Incr(b"counter"))).number == 1000
    )  # the latest session is still cached
