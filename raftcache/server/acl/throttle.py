"""``Guesses``: wrong passwords, at all ports. ``users`` says which are right.

Answers to wrong passwords are delayed, as by PAM's ``faildelay``: an address gets ``FREE_GUESSES``
answers at once, then one every ``GUESS_S``, and all within ``LONGEST_WAIT_S``. So do all addresses
together that try the same user. The right password is accepted at once, since others may share the
address (a proxy, a NAT). An attacker who does not wait for answers can therefore guess as fast as
connections can be opened: only a long password holds against that.
"""

from __future__ import annotations

import ipaddress
from typing import Final

import structlog

FREE_GUESSES: Final = 10
GUESS_S: Final = 1.0
LONGEST_WAIT_S: Final = 5.0
"""Longest delay of an answer, however many wrong passwords the address has tried."""
REPORT_S: Final = 60.0
"""Shortest time between two log lines about one address."""
MAX_SOURCES: Final = 1000
"""Addresses that are counted separately; all further ones count as one."""
_FURTHER: Final = "further addresses"
_USER: Final = b"default"
_log: Final = structlog.get_logger()


class _Source:
    """Wrong passwords from one address."""

    __slots__ = ("count", "due", "reported_at")

    def __init__(self) -> None:
        self.count = 0
        """Wrong passwords since ``reported_at``, the time of the last log line."""
        self.due = self.reported_at = float("-inf")
        """Time at which the latest wrong password is, or was, answered."""


class Guesses:
    """The wrong passwords of one node. ``wrong``: their counters, by front end."""

    def __init__(self, wrong: dict[str, int] | None = None) -> None:
        self._wrong = {} if wrong is None else wrong
        self._sources: dict[str, _Source] = {}
        self._users_due: dict[bytes, float] = {}
        """``_Source.due`` for the wrong passwords of each user, from whichever addresses."""

    def refuse(self, front_end: str, host: str, now: float, user: bytes = b"") -> float:
        """Count a wrong password from ``host``; returns the seconds to wait before answering it.
        ``user``: whose it should have been, if there is such a user."""
        self._wrong[front_end] = self._wrong.get(front_end, 0) + 1
        name = network_of(host)
        if name not in self._sources and len(self._sources) >= MAX_SOURCES:
            name = _FURTHER
        source = self._sources.setdefault(name, _Source())
        source.count += 1
        if source.reported_at == float("-inf"):
            self._report(name, source, now)
        source.due = due = _next_due(source.due, now)
        if user:
            self._users_due[user] = _next_due(self._users_due.get(user, float("-inf")), now)
            due = max(due, self._users_due[user])
        return max(0.0, due - now)

    def sweep(self, now: float) -> None:
        """Log the addresses with new wrong passwords, and forget those without. To be called every
        few seconds."""
        self._users_due = {x: due for x, due in self._users_due.items() if now - due < REPORT_S}
        for name, source in list(self._sources.items()):
            if now - source.reported_at < REPORT_S:
                continue
            if source.count:
                self._report(name, source, now)
            else:
                del self._sources[name]

    def _report(self, name: str, source: _Source, now: float) -> None:
        _log.warning("wrong password", client=name, count=source.count)
        source.count, source.reported_at = 0, now


def _next_due(due: float, now: float) -> float:
    """Time of the answer to a wrong password, if the one before it was ``due`` then."""
    return min(max(due, now - FREE_GUESSES * GUESS_S) + GUESS_S, now + LONGEST_WAIT_S)


def network_of(host: str) -> str:
    """``host``, or the /64 network of an IPv6 address, all of which one attacker usually has."""
    if ":" not in host:
        return host
    try:
        address = ipaddress.IPv6Address(host)
    except ValueError:
        return host
    if address.ipv4_mapped is not None:
        return str(address.ipv4_mapped)
    return f"{ipaddress.IPv6Address(int(address) >> 64 << 64)}/64"
