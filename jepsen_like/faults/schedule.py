"""Faults as plain data, and the simulator's fault schedules.

A *family* is a type of fault. A schedule is generated from the seed before the run starts, so it
can be printed, replayed and shrunk. An injector executes it.
"""

import random
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

MEMBERSHIP_FAMILIES: Final = (
    "join",
    "leave",
    "replace",
    "heal",
    "stale",
    "move-stale-leader",
    "move-recovery",
    "replication",
)
"""The families that ``--faults members`` selects."""
FAMILIES: Final = (
    "partition-halves",
    "partition-one",
    "partition-leader",
    "partition-leaders",
    "partition-bridge",
    "partition-ring",
    "partition-one-way",
    "reset",
    "reorder",
    "replay",
    "duplicate",
    "delay",
    "loss",
    "clients",
    "crash-kill",
    "crash-power",
    "crash-all",
    "crash-outage",
    "crash-loop",
    "stop",
    "pause",
    "suspend",
    "slow",
    "clock-jump",
    "clock-excursion",
    "clock-drift",
    "transfer",
    "transfer-storm",
    "snapshot",
    "amnesia",
    "triggered",
    "triggered-focus",
    "reconfigure",
    "misconfigure",
    "force-recovery",
    "state-failure",
    "state-corruption",
    "state-poison",
    *MEMBERSHIP_FAMILIES,
    "split-plain",
    "split-interrupted",
    "split-automatic",
    "disk-slow",
    "disk-full",
    "disk-error",
    "disk-torn",
    "disk-cut",
    "disk-flip",
    "disk-wipe",
    "disk-restore",
)
"""The families that the simulator can inject."""
NEEDS_DISK: Final = ("state-poison", *(name for name in FAMILIES if name.startswith("disk-")))
NEEDS_PEERS: Final = (
    *(name for name in FAMILIES if name.startswith("partition-")),
    "reset",
    "reorder",
    "replay",
    "duplicate",
    "delay",
    "loss",
    "transfer",
    "transfer-storm",
    "snapshot",
    "amnesia",
    "misconfigure",
    "force-recovery",
    "state-corruption",
    "disk-flip",
    "disk-wipe",
    "disk-restore",
)
"""Families that affect peer traffic, or cause damage that only another replica can repair."""

MIN_DURATION_S: Final = {
    "crash-outage": 4.0,
    "clock-excursion": 1.5,
    "snapshot": 1.0,
    "amnesia": 2.0,
    "triggered": 1.0,
    "triggered-focus": 1.0,
    "misconfigure": 0.5,
    "disk-flip": 0.3,
    "disk-wipe": 0.3,
    "disk-restore": 1.0,
    "reorder": 0.5,
    "partition-leaders": 2.0,
}
"""Shorter faults of these families have little effect."""
WEIGHTS: Final = {
    **dict.fromkeys(("partition-leaders", "triggered", "disk-error"), 4),
    **dict.fromkeys(("force-recovery", "reconfigure", "join", "leave", "replace"), 2),
    **dict.fromkeys(("delay", "slow", "crash-loop", "stop", "amnesia", "disk-restore"), 2),
    **dict.fromkeys(("state-failure", "state-corruption"), 2),
}
"""Relative probabilities of the families that have exposed the most bugs. The default is 1."""


def expand(names: Iterable[str], known: Sequence[str] = FAMILIES) -> tuple[str, ...]:
    """Return the families that match these names or prefixes, in the order of ``known``.

    Raises:
        ValueError: A name matches no family.
    """
    selected: dict[str, None] = {}
    for name in names:
        found = [family for family in known if family == name or family.startswith(name + "-")]
        found += [family for family in MEMBERSHIP_FAMILIES if family in known and name == "members"]
        if not found:
            raise ValueError(f"unknown fault family {name}; choose from: {', '.join(known)}")
        selected.update(dict.fromkeys(found))
    return tuple(family for family in known if family in selected)


def applicable(families: Sequence[str], nodes: int, durable: bool) -> list[str]:
    """Return the families that apply to a cluster of this size and storage mode."""
    excluded = (() if durable else NEEDS_DISK) + (NEEDS_PEERS if nodes == 1 else ())
    return [family for family in families if family not in excluded]


@dataclass(frozen=True, slots=True)
class Fault:
    """A fault that begins ``start`` seconds into the run. ``seed`` determines its details."""

    start: float
    seconds: float
    family: str
    seed: int

    def __str__(self) -> str:
        return f"{self.family} {self.start:.2f}..{self.start + self.seconds:.2f} s"


def schedule(rng: random.Random, seconds: float, families: Sequence[str]) -> list[Fault]:
    """Generate a random schedule for a simulation that lasts ``seconds``.

    Most schedules use few families, and some faults begin during startup. Crashes and partitions
    are favored, since most bugs require one of them, and so are disk faults.
    """
    if not families:
        return []
    weights = [WEIGHTS.get(family, 1) for family in families]
    chosen = rng.choices(families, weights, k=rng.choice((1, 2, 2, 3, 3, 5, 8, len(families))))
    for kind, share in (("crash-", 0.4), ("partition-", 0.4), ("disk-", 0.7)):
        candidates = [family for family in families if family.startswith(kind)]
        if candidates and rng.random() < share:
            chosen.append(rng.choice(candidates))
    mean_gap = rng.choice((0.1, 0.2, 0.5, 1.0))
    max_duration = rng.choice((0.5, 2.0, 6.0))
    faults = []
    start = rng.choice((0.0, 0.5, 0.5, 0.5)) + rng.expovariate(1.0 / mean_gap)
    while start < seconds:
        family = rng.choice(chosen)
        length = rng.uniform(0.02, max_duration)
        length = min(max(length, MIN_DURATION_S.get(family, 0.0)), seconds - start)
        faults.append(Fault(start, length, family, rng.getrandbits(32)))
        start += rng.expovariate(1.0 / mean_gap)
    return faults
