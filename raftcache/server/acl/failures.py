"""Counting and logging of failed authentication attempts across all protocols.

Rejections are not delayed: a client would take the node for failed, and an attacker would not wait.
"""

import ipaddress
from typing import Final

import structlog

REPORT_INTERVAL_S: Final = 60.0
"""Minimum interval between log events about failed logins from one client address."""
MAX_SOURCES: Final = 1000
"""Client addresses beyond this number share one failure counter."""
_OTHER_SOURCES: Final = "other addresses"
_log: Final = structlog.get_logger()


class _Source:
    """Failed attempts from one address."""

    __slots__ = ("count", "reported_at")

    def __init__(self) -> None:
        self.count = 0
        """Failed attempts that have not been logged yet."""
        self.reported_at = float("-inf")


class FailureLog:
    """Logs failed attempts, and counts them by protocol in ``failure_counts``."""

    def __init__(self, failure_counts: dict[str, int] | None = None) -> None:
        self._failure_counts = {} if failure_counts is None else failure_counts
        self._sources: dict[str, _Source] = {}

    def record_failure(self, front_end: str, host: str, now: float) -> None:
        self._failure_counts[front_end] = self._failure_counts.get(front_end, 0) + 1
        name = network_of(host)
        if name not in self._sources and len(self._sources) >= MAX_SOURCES:
            name = _OTHER_SOURCES
        source = self._sources.setdefault(name, _Source())
        source.count += 1
        if source.reported_at == float("-inf"):
            self._report(name, source, now)

    def sweep(self, now: float) -> None:
        """Log recent failures and forget idle addresses. Call this every few seconds."""
        for name, source in list(self._sources.items()):
            if now - source.reported_at < REPORT_INTERVAL_S:
                continue
            if source.count:
                self._report(name, source, now)
            else:
                del self._sources[name]

    def _report(self, name: str, source: _Source, now: float) -> None:
        _log.warning("authentication failed", client=name, count=source.count)
        source.count = 0
        source.reported_at = now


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
