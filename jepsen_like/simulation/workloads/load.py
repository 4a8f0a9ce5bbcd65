"""Load parameters of a simulated run.

Request rates are mostly low, because more faults then fit in the same CPU time. In an experiment
with a deliberately disabled safety mechanism, 50 operations per second found twice as many failing
seeds per CPU second as 140. Some seeds still use a high rate, for bugs that appear only under load.
Other seeds have *bursts*, in which all clients briefly run without delays.
"""

import random
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from jepsen_like.clients.workloads import TYPES
from jepsen_like.simulation.cluster import REQUEST_TIMEOUT_S

ATTEMPT_TIMEOUT_S: Final = REQUEST_TIMEOUT_S + 0.3
"""Exceeds the server's request timeout, so a healthy node always responds in time."""
ATTEMPT_TIMEOUTS_S: Final = (0.3, ATTEMPT_TIMEOUT_S)
"""With the shorter timeout, clients send more requests to a partitioned node."""
AVOIDED_S: Final = (0.0, 0.0, 1.0)
RATES: Final = (10.0, 10.0, 20.0, 20.0, 20.0, 20.0, 50.0, 50.0, 140.0)
KEY_FRACTIONS: Final = (0.1, 0.25, 0.5)
BURSTS_S: Final = (0.0, 0.0, 0.0, 0.01)


@dataclass(frozen=True, slots=True)
class ClientLoad:
    """Request rate, key count and timeouts of the general workload clients in a run."""

    rate: float = 50.0
    """Total operations per second across all general workload clients."""
    keys: float = 0.25
    """Fraction of the default number of keys in use at a time. Fewer keys cause more contention."""
    burst_s: float = 0.0
    """Duration of each burst, or 0 for no bursts."""
    attempt_s: float = ATTEMPT_TIMEOUT_S
    """Client-side timeout of one request attempt."""
    avoided_s: float = 0.0
    """Time for which clients avoid a node after a failed request."""


def random_load(rng: random.Random) -> ClientLoad:
    return ClientLoad(
        rate=rng.choice(RATES),
        keys=rng.choice(KEY_FRACTIONS),
        burst_s=rng.choice(BURSTS_S),
        attempt_s=rng.choice(ATTEMPT_TIMEOUTS_S),
        avoided_s=rng.choice(AVOIDED_S),
    )


def random_workloads(
    rng: random.Random, eligible: Sequence[str], collections: Sequence[str]
) -> list[str]:
    """Select ``register`` and a random subset of ``eligible``, so that each gets more operations.

    With ``collections``, use only those and sometimes one more, because their bugs need long
    sequences of operations on one key.
    """
    if not collections:
        return [x for x in eligible if x not in TYPES and (x == "register" or rng.random() < 0.6)]
    return [*collections, *rng.choices([*TYPES, "type-stream"], k=rng.choice((0, 1)))]
