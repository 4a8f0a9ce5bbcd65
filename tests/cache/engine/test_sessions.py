"""Tests that a retried write is applied at most once, and when it returns its first result."""

from typing import Any

import pytest
from hypothesis import assume, given, settings
from hypothesis import strategies as st

from raftcache.cache import Machine
from raftcache.cache.engine.sessions import (
    CLIENT_AHEAD_US,
    CLIENT_PREFIX,
    CLIENT_TTL_MS,
    MIN_UNIT_BYTES,
    RESTORE_PREFIX,
)
from raftcache.cache.ops import (
    POSTPONED,
    Atomic,
    Clear,
    Condition,
    Configure,
    Decide,
    Delete,
    Execute,
    Get,
    Idempotent,
    Incr,
    LogCommand,
    Match,
    Prepare,
    Result,
    Set,
    Status,
    encode_command,
)
from raftcache.config.memory import MB, capacity_bytes, session_unit_bytes
from tests.support.cache.machine import apply_command, apply_payload
from tests.support.cache.overlay import evaluate
from tests.support.cache.snapshots import restore_machine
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
    return apply_command(machine, LogCommand(now_ms, (), (op,)))[0]


@settings(deadline=None)
@given(logs(simple), st.one_of(writes, atomics), logs(simple), st.integers(300, 5000))
def test_retry_returns_first_result_and_changes_nothing(
    before: list[LogCommand], op: Any, between: list[LogCommand], budget: int
) -> None:
    machine = configured(budget=budget)
    for batch in before:
        apply_command(machine, batch)
    first = apply_op(machine, Idempotent(b"s", 7, op))
    assume(first.status is not Status.OUT_OF_MEMORY)  # not recorded, so that a retry can succeed
    for batch in between:
        apply_command(machine, batch)
    entries = list(contents(machine).items())
    version = machine.cache.table.version
    assert apply_op(machine, Idempotent(b"s", 7, op)) == first
    assert list(contents(machine).items()) == entries
    assert machine.cache.table.version == version


@given(logs(simple), st.one_of(writes, atomics))
def test_first_attempt_behaves_as_without_a_session(log: list[LogCommand], op: Any) -> None:
    plain = Machine()
    with_session = Machine()
    for batch in log:
        apply_command(plain, batch)
        apply_command(with_session, batch)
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
    assert machine.reader.read(b"n").value == b"1"


def test_lower_sequence_is_stale_and_higher_is_applied() -> None:
    machine = Machine()
    apply_op(machine, Idempotent(b"s", 5, Incr(b"n")))
    assert apply_op(machine, Idempotent(b"s", 4, Incr(b"n"))).status is Status.DATE_SUPERSEDED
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
    apply_command(machine, LogCommand(0, (), (Configure(0, "cache-lru", 100, 10),)))
    op = Idempotent(b"s", 1, Incr(b"n"))
    apply_op(machine, op, now_ms=10)
    assert machine.next_deadline_ms() == 110
    assert apply_op(machine, op, now_ms=109).number == 1
    assert machine.next_deadline_ms() == 209
    assert apply_op(machine, op, now_ms=208).number == 1
    assert apply_op(machine, op, now_ms=308).number == 2


def test_retries_of_a_large_result_count_toward_the_work_limit() -> None:
    machine = Machine()
    apply_op(machine, Set(b"k", bytes(1_000_000)))
    op = Idempotent(b"s", 1, Delete(b"k", get=True))
    first, *retries = apply_command(machine, LogCommand(0, (), (op,) * 100))
    assert (retries[0], retries[-1]) == (first, POSTPONED)


def incr(name: bytes, seq: int = 1) -> Idempotent:
    return Idempotent(name, seq, Incr(b"n"))


def pop(machine: Machine, name: bytes, size: int, seq: int = 1) -> Idempotent:
    """Apply and return a write whose result has ``size`` bytes."""
    apply_op(machine, Set(b"k", bytes(size)))
    op = Idempotent(name, seq, Delete(b"k", get=True))
    assert apply_op(machine, op).value == bytes(size)
    return op


def test_retry_extends_the_lifetime_of_a_large_result() -> None:
    machine = Machine()
    apply_op(machine, Configure(0, "cache-lru", 100, 10))
    op = pop(machine, b"s", 5000)
    for now_ms in (80, 160, 240):
        assert apply_op(machine, op, now_ms).value == bytes(5000)


def test_full_plain_table_rejects_only_new_plain_sessions() -> None:
    machine = configured(sessions=1)
    apply_op(machine, incr(b"a"))
    assert apply_op(machine, incr(b"b")).status is Status.SESSIONS_FULL
    ops = incr(b"a"), incr(b"a", 2), incr(CLIENT_PREFIX), incr(RESTORE_PREFIX)
    assert [apply_op(machine, op).number for op in ops] == [1, 2, 3, 4]
    assert apply_op(machine, incr(b"b"), now_ms=10_000).number == 5


@pytest.mark.parametrize("change", [Clear(), Configure(1000, "cache-lru", 0, 0)])
def test_plain_record_outlasts_flush_and_lower_limits(change: Any) -> None:
    machine = configured()
    first = apply_op(machine, incr(b"a"))
    apply_op(machine, change)
    assert [apply_op(machine, incr(b"a"), now_ms) for now_ms in (1, 9_999)] == [first, first]


def test_prepared_session_is_stored_although_the_table_has_filled() -> None:
    machine = configured(sessions=1)
    part = Atomic((Incr(b"k"),))
    apply_op(machine, Prepare(b"t", (), 100, part, session=(b"a", 1, bytes(16))))
    apply_op(machine, incr(b"b"))
    apply_op(machine, Decide(b"t", 100, True))
    assert (
        apply_op(machine, Prepare(b"u", (), 100, part, session=(b"a", 1, bytes(16)))).status
        is Status.CREATED
    )
    assert apply_op(machine, incr(b"b")).number == 1


@pytest.mark.parametrize("prefix", [b"", CLIENT_PREFIX])
def test_effects_are_outdated_once_their_session_is_no_longer_admitted(prefix: bytes) -> None:
    machine = configured(sessions=1)
    push = Idempotent(prefix + b"a", 1, Execute("rpush", b"q", (b"job",)))
    entry, _ = evaluate(machine, LogCommand(0, (), (push,)))
    for name in (b"b", b"c"):
        apply_op(machine, incr(prefix + name))
    assert apply_command(machine, entry)[0].status is Status.PRECONDITION_FAILED


@pytest.mark.parametrize("expires", [False, True])
def test_dated_write_is_rejected_after_its_record_was_dropped(expires: bool) -> None:
    machine = configured(sessions=1)
    op = incr(CLIENT_PREFIX + b"a", 5)
    apply_op(machine, op)
    other = Idempotent(CLIENT_PREFIX + b"b", 3, Delete(b"k"))
    apply_op(machine, *((Delete(b"k"), CLIENT_TTL_MS) if expires else (other,)))
    machine = restore_machine(snapshot_of(machine))
    assert (rejection := apply_op(machine, op)).status is Status.DATE_REJECTED
    assert apply_op(machine, incr(CLIENT_PREFIX + b"c", rejection.number)).number == 2


def test_date_must_lie_between_group_creation_and_now() -> None:
    dates = 7_000_000, 8_000_001 + CLIENT_AHEAD_US, 7_000_001, 8_000_000 + CLIENT_AHEAD_US
    ops = tuple(incr(CLIENT_PREFIX, date) for date in dates)
    results = apply_command(Machine(), LogCommand(1000, (), ops, clock_origin_ms=7000))
    assert results[:2] == [Result(Status.DATE_REJECTED, number=8_000_000)] * 2
    assert [each.number for each in results[2:]] == [1, 2]


@pytest.mark.parametrize("prefix", [b"", CLIENT_PREFIX])
def test_large_results_displace_only_each_other(prefix: bytes) -> None:
    machine = configured(budget=96 * 1024**2)
    small = pop(machine, prefix + b"a", 1000)
    large = pop(machine, prefix + b"b", 100_000)
    oversized = pop(machine, prefix + b"c", 4_500_000)
    assert apply_op(machine, oversized).status is Status.RESULT_DISCARDED
    assert apply_op(machine, large).value == bytes(100_000)
    for number in range(50):
        pop(machine, prefix + b"%d" % number, 100_000)
    assert apply_op(machine, large).status is Status.RESULT_DISCARDED
    assert apply_op(machine, small).value == bytes(1000)


def test_flood_of_clients_is_bounded_and_keeps_results_of_restores() -> None:
    machine = configured(budget=80_000)
    own = pop(machine, RESTORE_PREFIX, 5000)
    names = [
        prefix + b"%0255d" % number for number in range(400) for prefix in (b"", CLIENT_PREFIX)
    ]
    admitted = [x for seq, x in enumerate(names) if apply_op(machine, incr(x, seq)).version]
    for seq, name in enumerate(admitted, 1000):
        pop(machine, name, 1000, seq)
    assert machine.sessions.used <= 14 * MIN_UNIT_BYTES
    assert apply_op(machine, own).value == bytes(5000)


def test_default_group_retains_documented_number_of_sessions() -> None:
    machine = configured(budget=32 * 1024**2, sessions=100_000)
    ops = tuple(Idempotent(b"%036d" % number, 0, Set(b"k", b"v")) for number in range(25_000))
    apply_payload(machine, encode_command(LogCommand(0, (), ops, min_version=2**50)))
    assert 22_000 < machine.sessions.count < 24_000


@pytest.mark.parametrize(("max_memory_mb", "rate", "max_mb"), [(512, 1100, 26), (1024, 1400, 34)])
def test_plain_keys_reach_documented_rate(max_memory_mb: int, rate: int, max_mb: int) -> None:
    groups = 32
    unit_bytes = session_unit_bytes(capacity_bytes(max_memory_mb * MB)) // groups
    machine = Machine()
    apply_op(machine, Configure(0, "cache-lru", 120_000, 10**7, session_unit_bytes=unit_bytes))
    names = [b"%036d" % number for number in range(120 * rate // groups)]
    writes = tuple(Idempotent(name, 0, Set(b"k", b"v")) for name in names)
    apply_command(machine, LogCommand(0, (), writes, min_version=2**50))
    sessions = machine.sessions
    assert sessions.count == len(names)
    limits = [x.max_bytes + x.max_results_bytes for x in (sessions.plain, sessions.clients)]
    assert groups * sum(limits) <= max_mb * MB
