"""Throttling of failed authentication attempts across all protocols.

Replies to failed attempts are delayed, as with PAM's ``faildelay``. A client address gets
``FREE_ATTEMPTS`` replies immediately and then one every ``ATTEMPT_INTERVAL_S``, with no delay
longer than ``MAX_DELAY_S``. The same limit applies per user, across all addresses.

A correct password is accepted immediately, because legitimate clients may share an attacker's
address (a proxy or NAT). An attacker that does not wait for the delayed replies can therefore try
passwords as fast as it can open connections. Only a long password protects against that.
"""

from __future__ import annotations

import ipaddress
from typing import Final

import structlog

FREE_ATTEMPTS: Final = 10
ATTEMPT_INTERVAL_S: Final = 1.0
MAX_DELAY_S: Final = 5.0
REPORT_INTERVAL_S: Final = 60.0
"""Minimum interval between log events about failed logins from one client address."""
MAX_SOURCES: Final = 1000
"""Client addresses beyond this number share one failure counter."""
_OTHER_SOURCES: Final = "other addresses"
_log: Final = structlog.get_logger()


class _Source:
    """Failed attempts from one address."""

    __slots__ = ("count", "reply_at", "reported_at")

    def __init__(self) -> None:
        self.count = 0
        """Failed attempts that have not been logged yet."""
        self.reply_at = self.reported_at = float("-inf")
        """Monotonic times of the latest scheduled reply and of the last log event."""


class AuthThrottle:
    """A node's throttle. It updates ``failure_counts``, which is keyed by protocol, in place."""

    def __init__(self, failure_counts: dict[str, int] | None = None) -> None:
        self._failure_counts = {} if failure_counts is None else failure_counts
        self._sources: dict[str, _Source] = {}
        self._user_reply_at: dict[bytes, float] = {}
        """Monotonic time of the latest scheduled reply, by user name."""

    def record_failure(self, front_end: str, host: str, now: float, user: bytes = b"") -> float:
        """Return the seconds by which to delay the reply. ``user`` is empty if it is unknown."""
        self._failure_counts[front_end] = self._failure_counts.get(front_end, 0) + 1
        name = network_of(host)
        if name not in self._sources and len(self._sources) >= MAX_SOURCES:
            name = _OTHER_SOURCES
        source = self._sources.setdefault(name, _Source())
        source.count += 1
        if source.reported_at == float("-inf"):
            self._report(name, source, now)
        source.reply_at = reply_at = _next_reply_time(source.reply_at, now)
        if user:
            self._user_reply_at[user] = _next_reply_time(
                self._user_reply_at.get(user, float("-inf")), now
            )
            reply_at = max(reply_at, self._user_reply_at[user])
        return max(0.0, reply_at - now)

    def sweep(self, now: float) -> None:
        """Log recent failures and forget idle addresses. Call this every few seconds."""
        self._user_reply_at = {
            x: reply_at
            for x, reply_at in self._user_reply_at.items()
            if now - reply_at < REPORT_INTERVAL_S
        }
        for name, source in list(self._sources.items()):
            if now - source.reported_at < REPORT_INTERVAL_S:
                continue
            if source.count:
                self._report(name, source, now)
            else:
                del self._sources[name]

    def _report(self, name: str, source: _Source, now: float) -> None:
        _log.warning("authentication failed", client=name, count=source.count)
        source.count, source.reported_at = 0, now


def _next_reply_time(reply_at: float, now: float) -> float:
    """Return when to reply to a failed attempt, given the time of the previous reply."""
    return min(
        max(reply_at, now - FREE_ATTEMPTS * ATTEMPT_INTERVAL_S) + ATTEMPT_INTERVAL_S,
        now + MAX_DELAY_S,
    )


def network_of(host: str) -> str:
    """Return ``host``, or for IPv6 its /64 network, which one attacker typically controls."""
    if ":" not in host:
        return host
    try:
        address = ipaddress.IPv6Address(host)
    except ValueError:
        return host
    if address.ipv4_mapped is not None:
        return str(address.ipv4_mapped)
    return f"{ipaddress.IPv6Address(int(address) >> 64 << 64)}/64"
