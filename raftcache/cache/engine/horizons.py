"""The dates at which a write may have been applied, although it has no record (see ``sessions``).

Each user's dates are tracked separately, so that they never cause the rejection of another user's
write. A few *spans* cover all dates that a user has used. Each span has a *horizon*: the latest of
its dates whose record was dropped. The dates from the start of a span to its horizon are *closed*
forever. All others are *open*.

If the cluster time jumps ahead, the new dates start another span. When it returns, the present
therefore lies in an open gap, while the dates of the excursion remain closed.
"""

from typing import Annotated, Final

import msgspec

from raftcache.cache.ops import INT64_MAX

MAX_SPANS: Final = 8
MAX_USERS: Final = 8192
"""Exceeds the capacity of the user table, so only deleted users can add up to it."""
MIN_GAP_US: Final = 60_000_000
"""A date that follows a span more closely extends it."""
MARGIN_US: Final = 1_000_000
"""A span starts this long before its first date, because concurrent writes arrive in any order."""
FIRST, HORIZON, LAST = range(3)

Date = Annotated[int, msgspec.Meta(ge=0, le=INT64_MAX)]
Span = Annotated[list[Date], msgspec.Meta(min_length=3, max_length=3)]
"""The first date, the horizon or 0, and the last date."""


def _user_of(session: bytes) -> bytes:
    """Return the start of the name, up to the end of ``server.http.request.session_scope``."""
    return session[: session.rfind(b" ") + 1]


class Horizons(msgspec.Struct, array_like=True):
    """The closed dates of a ``SessionTable``."""

    spans: dict[bytes, Annotated[list[Span], msgspec.Meta(min_length=1)]] = {}
    """Each user's disjoint spans, in ascending order."""
    floor: Date = 0
    """The last date of the users beyond ``MAX_USERS``. It closes the dates before a first span."""

    def copy(self) -> Horizons:
        spans = {user: [*map(list, own)] for user, own in self.spans.items()}
        return Horizons(spans, self.floor)

    # native="find_span"
    def _span_at(self, session: bytes, date: int) -> Span | None:
        """Return the last span that starts at or before ``date``."""
        for span in reversed(self.spans.get(_user_of(session), ())):
            if span[FIRST] <= date:
                return span
        return None

    def next_open(self, session: bytes, date: int) -> int:
        """Return ``date`` if it is open, and otherwise a later date that is."""
        while True:
            span = self._span_at(session, date)
            horizon = self.floor if span is None else span[HORIZON]
            if date > horizon:
                return date
            date = horizon + 1

    def close(self, session: bytes, date: int) -> None:
        """Account for a dropped record."""
        if span := self._span_at(session, date):
            span[HORIZON] = max(span[HORIZON], date)

    def add(self, session: bytes, date: int, replaced: int, now_us: int) -> None:
        """Account for a stored record. ``replaced`` is the date of the previous one, or 0."""
        span = self._span_at(session, date)
        if span is not None and date <= span[LAST] + MIN_GAP_US:
            span[LAST] = max(span[LAST], date)
        elif date > (before := self.floor if span is None else span[LAST]):
            span = [max(before + 1, date - MARGIN_US), 0, date]
            self._insert(_user_of(session), span, now_us)
        # Dropping the new record will close only the earlier dates of its own span.
        if span is not None and replaced < span[FIRST]:
            self.close(session, replaced)

    def _insert(self, user: bytes, span: Span, now_us: int) -> None:
        spans = self.spans[user] = sorted([*self.spans.get(user, ()), span])

        def remoteness(index: int) -> int:
            """Return the distance of a gap from the present, relative to its width."""
            start, end = spans[index][LAST], spans[index + 1][FIRST]
            return abs(now_us - start) // max(1, end - start)

        if len(spans) > MAX_SPANS:
            index = max(range(len(spans) - 1), key=remoteness)
            lower, upper = spans[index], spans.pop(index + 1)
            lower[HORIZON] = max(lower[HORIZON], upper[HORIZON])
            lower[LAST] = upper[LAST]
        if len(self.spans) > MAX_USERS:
            last, idle = min((own[-1][LAST], name) for name, own in self.spans.items())
            self.floor = max(self.floor, last)
            del self.spans[idle]
