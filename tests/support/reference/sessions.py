"""The reference model of idempotency sessions (``raftcache.cache.engine.sessions``)."""

from typing import Any, Final, NamedTuple

from raftcache.cache.engine import sessions as real
from raftcache.cache.engine.horizons import MARGIN_US, MIN_GAP_US, Horizons
from raftcache.cache.ops import INT64_MAX, Configure, Result, Status

PLAIN: Final = b""
KINDS: Final = (PLAIN, real.CLIENT_PREFIX, real.RESTORE_PREFIX)
DISCARDED: Final = Result(Status.RESULT_DISCARDED)
HEAD_BYTES: Final = 24


class ReferenceSession(NamedTuple):
    """A session's latest write."""

    seq: int
    op: Any
    """The write, or its hash if only its effects were logged."""
    result: Result | None
    """None if the result is stored apart from the record."""
    until_ms: int
    size: int


class SessionLimits(NamedTuple):
    ttl_ms: int
    max_count: int
    max_bytes: int
    max_results_bytes: int
    ahead_us: int


def kind_of(name: bytes) -> bytes:
    return name[:2] if name[:2] in KINDS else PLAIN


def limits_of(kind: bytes, settings: Configure) -> SessionLimits:
    share_bytes = settings.share_bytes or settings.budget_bytes or INT64_MAX
    unit = settings.session_unit_bytes or share_bytes // 192
    plain_bytes = max(20 * unit, 8 * real.MIN_UNIT_BYTES)
    unit = max(unit, real.MIN_UNIT_BYTES)
    count = settings.max_idempotency_keys
    if kind == real.RESTORE_PREFIX:
        unit = real.MIN_UNIT_BYTES
        return SessionLimits(real.RESTORE_TTL_MS, INT64_MAX, unit, unit, real.RESTORE_AHEAD_US)
    if kind == real.CLIENT_PREFIX:
        return SessionLimits(real.CLIENT_TTL_MS, count, 4 * unit, unit, real.CLIENT_AHEAD_US)
    return SessionLimits(settings.idempotency_key_ttl_ms, count, plain_bytes, unit, 0)


def of_kind(table: dict[bytes, ReferenceSession], kind: bytes) -> dict[bytes, ReferenceSession]:
    return {name: each for name, each in table.items() if kind_of(name) == kind}


def size_of(table: dict[bytes, ReferenceSession]) -> int:
    return sum([each.size for each in table.values()])


class SessionModel:
    """The part of ``ReferenceModel`` that stores and drops sessions."""

    settings: Configure
    time_ms: int
    clock_origin_ms: int

    def __init__(self) -> None:
        self.sessions: dict[bytes, ReferenceSession] = {}
        """The records by name, least recently used first."""
        self.large_results: dict[bytes, ReferenceSession] = {}
        self.horizons = {kind: Horizons() for kind in KINDS}
        self.started_us = 0

    def _start_sessions(self, clock_origin_ms: int) -> None:
        self.started_us = 1000 * min(clock_origin_ms, real.MAX_DATE_MS)

    def _own_horizons(self, kind: bytes) -> Horizons:
        """Return horizons that no copy of the model shares."""
        self.horizons[kind] = self.horizons[kind].copy()
        return self.horizons[kind]

    @property
    def _now_us(self) -> int:
        return 1000 * min(self.time_ms + self.clock_origin_ms, real.MAX_DATE_MS)

    def _is_full(self) -> bool:
        plain = of_kind(self.sessions, PLAIN)
        limits = limits_of(PLAIN, self.settings)
        return len(plain) >= limits.max_count or size_of(plain) >= limits.max_bytes

    def _rejection(self, name: bytes, seq: int) -> Result | None:
        """Return why a write that is not a known retry must not be executed, or None."""
        kind = kind_of(name)
        is_new = name not in self.sessions
        if kind == PLAIN:
            return Result(Status.SESSIONS_FULL) if is_new and self._is_full() else None
        limits = limits_of(kind, self.settings)
        now_us = self._now_us
        first = 1 + self.started_us * (kind == real.CLIENT_PREFIX)
        if first - 1 > now_us + MIN_GAP_US:
            first = 1 + 1000 * self.clock_origin_ms
        next_open = self.horizons[kind].next_open
        last = now_us + limits.ahead_us
        offered = next_open(name, max(first, now_us))
        if offered > last + MARGIN_US:
            offered = next_open(name, max(first, now_us) + real.SPARE_OFFSET_US)
        first_spare = now_us - 1000 * limits.ttl_ms + real.SPARE_OFFSET_US
        date = seq - real.SPARE_OFFSET_US * (seq >= first_spare)
        if seq == offered or (first <= date <= last and next_open(name, seq) == seq):
            return None
        return Result(Status.DATE_REJECTED, number=offered)

    def _until_ms(self, name: bytes) -> int:
        until_ms = self.time_ms + limits_of(kind_of(name), self.settings).ttl_ms
        return max(until_ms, self.sessions[name].until_ms) if name in self.sessions else until_ms

    def _replay_session(self, name: bytes) -> Result:
        """Renew a session, and return its result."""
        until_ms = self._until_ms(name)
        for table in (self.sessions, self.large_results):
            if name in table:
                table[name] = last = table.pop(name)._replace(until_ms=until_ms)
                if last.result is not None:
                    return last.result
        return DISCARDED

    def _store_session(self, name: bytes, seq: int, request: Any, result: Result) -> None:
        limits = limits_of(kind_of(name), self.settings)
        overhead = real.SESSION_ENTRY_BYTES + len(name)
        if len(real.encode_result(result)) > min(
            limits.max_results_bytes // 2, real.MAX_RESULT_BYTES
        ):
            result = DISCARDED
        length = len(real.encode_result(result))
        session = ReferenceSession(seq, request, result, self._until_ms(name), overhead + length)
        is_full = kind_of(name) == PLAIN and self._is_full()
        if length > (real.MAX_INLINE_BYTES_IF_FULL if is_full else real.MAX_INLINE_BYTES):
            self.large_results.pop(name, None)
            self.large_results[name] = session
            session = session._replace(result=None, size=overhead)
        old = self.sessions.pop(name, None)
        if kind_of(name) != PLAIN:
            self._own_horizons(kind_of(name)).add(name, seq, old.seq if old else 0, self._now_us)
        self.sessions[name] = session._replace(size=session.size + HEAD_BYTES)

    def _drop_sessions(self, *, expired: bool = True) -> None:
        """Drop the oldest records and results while they exceed a limit or have expired."""
        now_ms = self.time_ms if expired else -1
        for kind in KINDS if self.sessions or self.large_results else ():
            limits = limits_of(kind, self.settings)
            records = of_kind(self.sessions, kind)
            results = of_kind(self.large_results, kind)
            for name, oldest in [*records.items()]:
                fits = kind == PLAIN or (
                    len(records) <= limits.max_count and size_of(records) <= limits.max_bytes
                )
                if fits and oldest.until_ms > now_ms:
                    break
                del records[name], self.sessions[name]
                self._own_horizons(kind).close(name, oldest.seq)
            for name, oldest in [*results.items()]:
                if size_of(results) <= limits.max_results_bytes and oldest.until_ms > now_ms:
                    break
                del results[name], self.large_results[name]

    def _session_deadlines(self) -> list[int]:
        """Return the expiration time of the least recently used entry of each table."""
        return [
            until_ms
            for table in (self.sessions, self.large_results)
            for until_ms in {
                kind_of(name): table[name].until_ms for name in reversed(table)
            }.values()
        ]
