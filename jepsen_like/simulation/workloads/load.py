"""The load of a simulated run.

Measured with a guard switched off: 50 operations per second find twice as many bad seeds per CPU
second as 140, since more faults fit in. Some seeds stay busy, for defects that show only under
load, or have *rushes*, in which all clients work without a pause for a moment.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from jepsen_like.clients.workloads import TYPES
from jepsen_like.simulation.cluster import REQUEST_S

ATTEMPT_S: Final = REQUEST_S + 0.3
"""Time limit of an attempt. A node that runs normally answers before."""
ATTEMPTS_S: Final = (0.3, ATTEMPT_S)
"""Time limits of attempts while there are faults. With the shorter one more requests reach nodes
that are cut off."""
AVOIDED_S: Final = (0.0, 0.0, 1.0)
RATES: Final = (10.0, 20.0, 20.0, 50.0, 50.0, 140.0)
SHARES: Final = (0.1, 0.25, 0.5)
RUSHES_S: Final = (0.0, 0.0, 0.0, 0.01)
TYPES_SHARE: Final = 0.25
"""Share of the seeds whose workers use collections."""


@dataclass(frozen=True, slots=True)
class Load:
    """Rate, keys and time limits of the clients of a run."""

    rate: float = 50.0
    """Operations per second of all clients together."""
    keys: float = 0.25
    """The part of the usual number of keys that are in use at a time. With few keys clients
    meet."""
    rush_s: float = 0.0
    """Length of a rush; one begins every few seconds."""
    attempt_s: float = ATTEMPT_S
    """Time limit of an attempt."""
    avoided_s: float = 0.0
    """Time for which clients avoid a node that failed."""


def drawn_load(draw: random.Random) -> Load:
    """The load of a seed."""
    return Load(
        rate=draw.choice(RATES),
        keys=draw.choice(SHARES),
        rush_s=draw.choice(RUSHES_S),
        attempt_s=draw.choice(ATTEMPTS_S),
        avoided_s=draw.choice(AVOIDED_S),
    )


def drawn_workloads(draw: random.Random, able: Sequence[str]) -> list[str]:
    """Registers, and most of the other workloads: the fewer there are, the more often each is
    used. Or those on one or two types alone: their mistakes need long sequences on one key."""
    usual = [x for x in able if x not in TYPES and (x == "register" or draw.random() < 0.6)]
    if draw.random() >= TYPES_SHARE:
        return usual
    return draw.choices([*TYPES, "type-stream"], k=draw.choice((1, 1, 2)))
