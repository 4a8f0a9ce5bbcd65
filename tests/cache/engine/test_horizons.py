"""Dated writes with hostile dates, and with a cluster time that jumps."""

import random
from itertools import count

import pytest

from raftcache.cache import Machine
from raftcache.cache.command_batch import CommandBatch, encode_entry
from raftcache.cache.engine import horizons
from raftcache.cache.engine.sessions import (
    CLIENT_AHEAD_US,
    CLIENT_PREFIX,
    CLIENT_TTL_MS,
    RESTORE_PREFIX,
    SPARE_OFFSET_US,
)
from raftcache.cache.ops import Configure, Detach, Divide, Idempotent, Incr, Op, Result, Status
from tests.support.cache.machine import apply_payload
from tests.support.cache.snapshots import restore_machine
from tests.support.cache.strategies import snapshot_of

CLOCK_ORIGIN_MS = 1_800_000_000_000
DAY_MS = 86_400_000


class Group:
    """A replica with shortcuts and one without, and room for 2 records of clients."""

    def __init__(self, error_ms: int = 0) -> None:
        self.machines = [Machine(), Machine(shortcuts=False)]
        self.time_ms = 1000
        self.error_ms = error_ms
        self._names = count()
        self.apply(Configure(0, "cache-lru", 1000, 2))

    @property
    def now_us(self) -> int:
        return 1000 * (CLOCK_ORIGIN_MS + self.error_ms + self.time_ms)

    def apply(self, op: Op) -> Result:
        batches = [CommandBatch([op])]
        payload = encode_entry(self.time_ms, (), batches, CLOCK_ORIGIN_MS + self.error_ms)
        first, second = (apply_payload(each, payload, batches)[0][0] for each in self.machines)
        assert first == second
        return first

    def dated(self, date: int, scope: bytes = CLIENT_PREFIX, name: bytes = b"") -> Idempotent:
        return Idempotent(scope + (name or b"%d" % next(self._names)), date, Incr(b"n"))

    def accepts(self, op: Idempotent) -> bool:
        return self.apply(op).status <= Status.CREATED

    def run(self, writes: int, interval_ms: int = 1000, name: bytes = b"") -> list[Idempotent]:
        """Apply punctual writes, which must succeed."""
        ops = []
        for _ in range(writes):
            self.time_ms += interval_ms
            ops.append(self.dated(self.now_us, name=name))
            assert self.accepts(ops[-1])
        return ops


@pytest.mark.slow
@pytest.mark.parametrize("prefix", [CLIENT_PREFIX, RESTORE_PREFIX])
@pytest.mark.parametrize("users", [(b"a 1 ", b"b 2 "), (b"a 1 ", b""), (b"", b"b 2 ")])
def test_dates_of_one_user_never_reject_writes_of_another(
    prefix: bytes, users: tuple[bytes, bytes]
) -> None:
    group = Group()
    hostile, other = (prefix + user for user in users)
    for number in range(400):
        offered = group.apply(group.dated(1 << 62, hostile)).number
        group.apply(group.dated(offered + CLIENT_AHEAD_US, hostile))
        group.apply(group.dated(offered, hostile))
        if number % 100 == 0:
            assert group.accepts(group.dated(group.now_us - 500_000 + number, other))


def test_turnover_advances_the_offered_date_by_one_microsecond() -> None:
    group = Group()
    for _ in range(100):
        offered = group.apply(group.dated(1)).number
        for date in (offered + CLIENT_AHEAD_US, offered):
            group.apply(group.dated(date))
    assert 0 < offered - group.now_us - CLIENT_AHEAD_US <= 100


@pytest.mark.parametrize("name", [b"", b"reused"])
@pytest.mark.parametrize("interval_ms", [1000, 100_000])
def test_excursion_rejects_no_punctual_write_and_repeats_none(
    name: bytes, interval_ms: int
) -> None:
    group = Group()
    applied = group.run(20, interval_ms, name)
    group.error_ms = DAY_MS
    applied += group.run(60, interval_ms, name)
    group.error_ms = 0
    group.run(20, interval_ms)
    assert not any(map(group.accepts, applied))
    group.run(1, CLIENT_TTL_MS)
    group.run(1, DAY_MS)
    assert not any(map(group.accepts, applied))


def test_group_that_started_with_fast_clocks_accepts_punctual_writes() -> None:
    group = Group(DAY_MS)
    group.run(5)
    group.error_ms = 0
    group.run(5)
    assert not group.accepts(group.dated(1000 * CLOCK_ORIGIN_MS))


def test_spare_date_must_follow_the_start_of_the_group() -> None:
    group = Group()
    start = 1000 * CLOCK_ORIGIN_MS + SPARE_OFFSET_US
    assert [group.accepts(group.dated(date)) for date in (start, start + 1)] == [False, True]


def test_closed_present_offers_dates_that_all_groups_accept() -> None:
    busy = Group()
    idle = Group()
    busy.error_ms = 3_600_000
    busy.run(200, 30_000)
    busy.error_ms = 0
    idle.time_ms = busy.time_ms
    rejection = busy.apply(busy.dated(busy.now_us))
    assert rejection.status is Status.DATE_REJECTED
    for second in range(10):
        for group in (busy, idle):
            assert group.accepts(group.dated(rejection.number + second * 10**6))
            group.time_ms += 1000


def test_child_inherits_closed_dates() -> None:
    group = Group()
    first, *_ = group.run(3)
    group.apply(Divide())
    group.apply(Detach(1))
    group.machines = [each.detach(Detach(1)) for each in group.machines]
    assert not group.accepts(first)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_no_write_applies_twice_with_any_clock(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(horizons, "MAX_SPANS", 3)
    monkeypatch.setattr(horizons, "MAX_USERS", 2)
    rng = random.Random(seed)
    group = Group()
    users = [CLIENT_PREFIX + user for user in (b"", b"a 1 ", b"b 2 ")[: 2 + seed % 2]]
    sent = list[Idempotent]()
    results = dict[Idempotent, Result]()
    for _ in range(400):
        group.time_ms += rng.choice((0, 1, 1000, 70_000))
        if rng.random() < 0.1:
            group.error_ms = rng.choice((0, 0, 5000, 300_000, DAY_MS, -200_000))
            (snapshot,) = {*map(snapshot_of, group.machines)}
            group.machines[0] = restore_machine(snapshot)
        date = group.now_us + rng.choice((0, 0, 0, 50_000, -(10**7), SPARE_OFFSET_US))
        sent.append(group.dated(date, rng.choice(users), rng.choice((b"", b"x", b"y"))))
        for op in (sent[-1], rng.choice(sent[-9:]), rng.choice(sent)):
            if (result := group.apply(op)).status <= Status.CREATED:
                assert results.setdefault(op, result) == result
        spans = group.machines[0].sessions.clients.horizons.spans
        assert len(spans) <= 2 and all(len(own) <= 3 for own in spans.values())
    assert len(results) > 10
