"""Marks with which the code helps the simulator to find its mistakes.

``buggify("leader forgotten")`` stands where being slow, cautious or unlucky is always allowed. It
is False in production. In simulated runs it is sometimes True, so that what happens once in a year
of production happens in seconds (as BUGGIFY in FoundationDB: Zhou et al., SIGMOD 2021, section 4).
What follows from it must keep every promise.

``mark("stale vote")`` stands in a branch that exists for a rare danger. It does nothing in
production. The simulator counts it, and so shows which dangers no run has met (marks, as in
TigerBeetle's simulator). It also plays more runs like those that have, and strikes nodes just then.

Each name is a literal, and stands in one place only. Neither belongs where every operation passes:
a call takes 50 ns.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Protocol


class Simulator(Protocol):
    """Decides and counts during a simulated run."""

    def buggify(self, name: str) -> bool: ...

    def mark(self, name: str) -> None: ...


_simulator: Simulator | None = None


def buggify(name: str) -> bool:
    """Whether the unlikely should happen here, although nothing requires it."""
    return _simulator is not None and _simulator.buggify(name)


def mark(name: str) -> None:
    """A branch was reached that is seldom needed."""
    if _simulator is not None:
        _simulator.mark(name)


@contextlib.contextmanager
def simulated(simulator: Simulator) -> Iterator[None]:
    """Ask ``simulator`` as long as this context lasts."""
    global _simulator
    before, _simulator = _simulator, simulator
    try:
        yield
    finally:
        _simulator = before
