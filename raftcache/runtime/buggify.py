"""Fault-injection and coverage hooks for the simulator.

``buggify("name")`` guards a branch that is always correct, but slow, conservative or rarely taken.
It returns False in production. In a simulation it sometimes returns True, so that events that occur
once a year in production occur within seconds (like BUGGIFY in FoundationDB: Zhou et al., SIGMOD
2021, section 4). The guarded branch must preserve every guarantee.

``mark("name")`` is a coverage marker for a branch that handles a rare hazard, as in TigerBeetle's
simulator, or for a step of a distributed protocol. It does nothing in production. The simulator
counts the calls to show which hazards no run has reached, and injects faults at the moment when a
mark is reached.

Each name must be a literal that is used in only one place. A call takes 50 ns, so neither function
belongs on a path that every operation takes.
"""

import contextlib
from collections.abc import Iterator
from typing import Protocol


class Simulator(Protocol):
    """The simulator's handler for ``buggify`` and ``mark``."""

    def buggify(self, name: str) -> bool: ...

    def mark(self, name: str) -> None: ...


_simulator: Simulator | None = None


def buggify(name: str) -> bool:
    """Return whether the simulator forces the branch ``name``. Always False in production."""
    if _simulator is None:
        return False
    return _simulator.buggify(name)


def mark(name: str) -> None:
    """Record that the coverage mark ``name`` was reached."""
    if _simulator is not None:
        _simulator.mark(name)


@contextlib.contextmanager
def simulated(simulator: Simulator) -> Iterator[None]:
    """Route ``buggify`` and ``mark`` to ``simulator`` for the duration of the context."""
    global _simulator
    previous, _simulator = _simulator, simulator
    try:
        yield
    finally:
        _simulator = previous
