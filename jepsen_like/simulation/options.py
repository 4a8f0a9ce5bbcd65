"""Run options, most of which are randomized by the seed.

This is swarm testing (Groce et al., "Swarm Testing", ISSTA 2012): runs that each omit most features
find more bugs than runs that enable all of them, because features mask each other. For example, a
cluster that keeps losing power never builds a long log, and one that keeps transferring leadership
never has a long-lived leader. Each seed therefore selects its own cluster, settings, load and
duration. Fault types are selected with the schedule (``faults.schedule``).

Each option has its own random generator, so fixing one with a flag does not change the others.
"""

from __future__ import annotations

import random
import shlex
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, NamedTuple

from jepsen_like.faults.schedule import FAMILIES
from jepsen_like.simulation.workloads.load import ClientLoad, random_load

SECONDS: Final = (4.0, 6.0, 6.0, 10.0, 10.0, 20.0)
"""Possible run durations. Short runs cover more configurations, and long runs accumulate more
state.
"""
MAX_OPERATIONS: Final = 600.0
"""Approximate limit on the number of client operations per run.

Fault injection is shortened if the clients would exceed this limit. The limit is on operations
because they dominate CPU time: one simulated second of an idle cluster costs only as much as 6
operations.
"""
TESTERS: Final = {
    "redis": 0.25,
    "http": 0.35,
    "memcached": 0.2,
    "contention": 0.2,
    "scan": 0.2,
    "ttl": 0.5,
    "ledgers": 0.15,
    "queues": 0.25,
    "pubsub": 0.15,
    "tracking": 0.15,
    "backups": 0.15,
    "users": 0.15,
    "watch": 0.3,
    "pipelines": 0.5,
    "near": 0.3,
}
"""Kinds of test clients, each with the probability that a run includes it.

Each kind checks one feature or protocol. These clients run in addition to the general workload
clients, whose history is checked for linearizability.
"""
TESTER_RATE: Final = 40.0
"""Estimated request rate of each kind of client in ``TESTERS``, in operations per second.

It is used to keep a run within ``MAX_OPERATIONS``. Load bursts are assumed to add the same rate.
"""
SOLO_PROBABILITY: Final = 0.06
"""Fraction of runs whose only client is the model-based Redis client (``RedisTester``).

With no other clients, it can also send commands that flush or count all keys. If the run has the
tester ``near``, that tester runs alone instead, for the same reason.
"""
DISASTERS: Final = (
    "wiped-initial-members",
    "group-loss",
    "forced-recovery",
    "restore",
    "frozen-node",
    "split-brain",
)
"""Names of the scenarios that exceed the cluster's fault tolerance
(``jepsen_like.simulation.disasters``).
"""
DISASTER_INTERVAL: Final = 4
"""One in this many seeds runs a disaster scenario, which exceeds the cluster's fault tolerance,
instead of a random fault schedule. The scenarios are used in rotation, so that a short range of
seeds includes each of them.
"""
_SCHEDULE_OPTIONS: Final = frozenset(
    ("nodes", "replication", "groups", "families", "seconds", "clients", "testers", "without")
)
"""Options that apply only to ordinary fault-injection runs, and not to disaster scenarios (scripted
failures beyond the cluster's fault tolerance).

If the user specifies any of these options, no seed selects a disaster scenario.
"""
NODES: Final = (1, 3, 3, 3, 3, 3, 3, 3, 5, 5, 5, 5)
REPLICATION: Final = {1: (0, 0, 1), 3: (0, 0, 0, 0, 0, 1), 5: (0, 0, 0, 3, 3)}
"""Possible replication factors for each cluster size. A factor of 0 means that every node
replicates every group.
"""
GROUPS: Final = (1, 1, 2, 2, 2, 3, 4)
CLIENTS: Final = (1, 3, 6, 6, 6, 12, 24)
SLOWNESS: Final = (1.0, 1.0, 5.0, 20.0)
"""Possible network and disk latency multipliers. At 1, a packet takes 0.4 ms and an fsync 1 ms.
Higher latencies leave more in flight for a crash or partition to interrupt.
"""
BUGGIFY: Final = (0.0, 0.1, 0.3, 0.6)
"""Possible fractions of buggify points (rare code paths that the simulator takes at random) to
enable. See ``raftcache.runtime.buggify``.
"""
SETTINGS: Final[Mapping[str, tuple[Any, ...]]] = {
    # Most clusters run without a secret, because simulated TLS adds to the cost of an idle cluster.
    "secret": (None, None, None, "a secret of the simulation"),
    "reads": ("quorum", "quorum", "lease"),
    "policy": tuple(
        f"{scope}-{order}"
        for scope in ("cache", "allkeys")
        for order in ("lru", "lfu", "s3fifo", "random")
    ),
    "leader_placement": ("follow", "first", "spread"),
    "max_in_flight": (1, 3, 3, 20, 20),
    "touch_interval": (0.01, 0.2, 0.2, 1.0),
    "heartbeat_interval": (0.02, 0.05, 0.05, 0.09),
    "lease_duration": (0.05, 0.2, 0.2, 0.26),
    "idempotency_key_ttl": (1.0, 1.0, 600.0),
    "state_check_interval": (0.3, 1.0),
    "max_idempotency_keys": (1, 4, 100_000, 100_000),
}
"""Randomized node settings and their possible values."""


class Branch(NamedTuple):
    """A rerun of a seed that is identical up to ``at`` simulated seconds and then makes different
    random choices.

    ``number`` distinguishes reruns that diverge at the same time. The ``guide`` module creates
    these reruns.
    """

    at: float
    number: int

    def __str__(self) -> str:
        return f"{self.at}:{self.number}"


@dataclass(frozen=True, slots=True)
class Options:
    """All parameters of a run except its seed."""

    seconds: float = 60.0
    """Duration of fault injection in simulated seconds."""
    nodes: int = 3
    replication: int = 0
    """Replication factor; 0 means all nodes."""
    groups: int = 2
    durable: bool = True
    families: tuple[str, ...] = FAMILIES
    """Names of the kinds of faults that the run may inject. The fault schedule uses a random subset
    of them.
    """
    clients: int = 6
    """Number of general workload clients, whose history is checked for linearizability.

    If 0, the only client is the model-based Redis client.
    """
    testers: tuple[str, ...] = tuple(TESTERS)
    """Kinds of feature-specific clients to run in addition to the general workload clients (keys of
    ``TESTERS``).
    """
    load: ClientLoad = ClientLoad()  # noqa: RUF009  (immutable)
    """Request rate and key distribution of the general workload clients."""
    slowness: float = 1.0
    """Multiplier for network and fsync latency."""
    buggify: float = 0.0
    """Fraction of buggify points (rare code paths that the simulator takes at random) that are
    enabled.
    """
    settings: tuple[tuple[str, Any], ...] = ()
    """Node settings that override the defaults."""
    without: tuple[str, ...] = ()
    """Names of the safety mechanisms that are deliberately disabled in this run
    (``jepsen_like.guards``).
    """
    branch: Branch | None = None
    disaster: str = ""
    """Name of the disaster scenario to run (one of ``DISASTERS``), or empty to run a fault
    schedule.

    A scenario exceeds the cluster's fault tolerance, and defines its own cluster, clients and
    faults.
    """

    def command(self, seed: int) -> str:
        """Return the command line that replays this run.

        It includes flags only for options that differ from what ``seed`` would select.
        """
        args = ["python -m jepsen_like sim --seed", str(seed)]
        explicit: dict[str, Any] = {"without": self.without} if self.without else {}
        randomized = options_for_seed(seed, {}).settings
        overridden = [pair for pair in self.settings if pair not in randomized]
        args += [f"--setting {shlex.quote(f'{name}={value}')}" for name, value in overridden]
        for name, flag in FLAGS.items():
            value = getattr(self, name)
            if value != getattr(options_for_seed(seed, explicit), name):
                explicit[name] = value
                args.append(flag(value))
        if self.without:
            args.append(f"--without {','.join(self.without)}")
        if self.branch is not None:
            args.append(f"--branch {self.branch}")
        return " ".join(args)


FLAGS: Final[Mapping[str, Callable[[Any], str]]] = {
    "nodes": lambda value: f"--nodes {value}",
    "replication": lambda value: f"--replication {value}",
    "groups": lambda value: f"--groups {value}",
    "durable": lambda value: "--durable" if value else "--memory",
    "families": lambda value: f"--faults {','.join(value) or 'none'}",
    "seconds": lambda value: f"--seconds {value:g}",
    "clients": lambda value: f"--clients {value}",
    "testers": lambda value: f"--testers {','.join(value) or 'none'}",
    "buggify": lambda value: f"--buggify {value:g}",
    "disaster": lambda value: f"--disaster {value or 'none'}",
}
"""Command-line flag formatter for each ``Options`` field, in the order in which fields are
randomized.
"""


def parse_setting(text: str) -> tuple[str, Any]:
    """Parse ``NAME=VALUE`` into a setting name and value.

    Raises:
        ValueError: The name or value is not listed in ``SETTINGS``.
    """
    name, _, value = text.partition("=")
    if name not in SETTINGS:
        raise ValueError(
            f"--setting {name}: unknown setting; expected one of {', '.join(SETTINGS)}"
        )
    values = {str(each): each for each in SETTINGS[name]}
    if value not in values:
        raise ValueError(f"--setting {name}: invalid value; expected one of {', '.join(values)}")
    return name, values[value]


def testers(text: str) -> tuple[str, ...]:
    """Parse the value of ``--testers``, a comma-separated list of client kinds.

    Raises:
        ValueError: A name is not listed in ``TESTERS``.
    """
    names = set(text.split(",")) - {"none"}
    if not names <= TESTERS.keys():
        raise ValueError(
            f"--testers {text}: expected none, or a comma-separated list of {', '.join(TESTERS)}"
        )
    return tuple(name for name in TESTERS if name in names)


def branch(text: str) -> Branch:
    """Parse the value of ``--branch``, which has the form ``SECOND:NUMBER``.

    Raises:
        ValueError: The text is malformed.
    """
    at, _, number = text.partition(":")
    return Branch(float(at), int(number))


def options_for_seed(seed: int, explicit: Mapping[str, Any]) -> Options:
    """Return the options for ``seed``.

    Args:
        explicit: Options specified by the user. Its ``settings`` entry may be partial.
    """

    def choice(name: str, values: Sequence[Any]) -> Any:
        return random.Random(f"{seed}/{name}").choice(values)

    min_nodes = explicit.get("replication", 0)
    nodes = explicit.get("nodes") or choice("nodes", [size for size in NODES if size >= min_nodes])
    load = random_load(random.Random(f"{seed}/load"))
    rng = random.Random(f"{seed}/testers")
    solo = rng.random() < SOLO_PROBABILITY
    kinds = tuple(name for name, probability in TESTERS.items() if rng.random() < probability)
    rate = load.rate + TESTER_RATE * (len(set(kinds) - {"ttl"}) + bool(load.burst_s))
    if solo and "near" in kinds:
        rate = TESTER_RATE
    max_seconds = round(MAX_OPERATIONS / rate, 1)
    options = Options(
        nodes=nodes,
        replication=choice("replication", REPLICATION[nodes]),
        groups=choice("groups", GROUPS),
        durable=choice("durable", (True, False)),
        seconds=min(choice("seconds", SECONDS), max_seconds),
        clients=0 if solo else choice("clients", CLIENTS),
        testers=kinds,
        load=load,
        slowness=choice("slowness", SLOWNESS),
        buggify=choice("buggify", BUGGIFY),
    )
    number, remainder = divmod(seed, DISASTER_INTERVAL)
    if remainder == DISASTER_INTERVAL - 1 and _SCHEDULE_OPTIONS.isdisjoint(explicit):
        options = replace(options, disaster=DISASTERS[number % len(DISASTERS)])
    settings = {name: choice(name, values) for name, values in SETTINGS.items()}
    settings |= dict(explicit.get("settings", ()))
    return replace(options, **{**explicit, "settings": tuple(settings.items())})
