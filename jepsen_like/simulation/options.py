"""Run options, most of which are randomized by the seed.

This is swarm testing (Groce et al., "Swarm Testing", ISSTA 2012): runs that each omit most features
find more bugs than runs that enable all of them, because features mask each other. For example, a
cluster that keeps losing power never builds a long log, and one that keeps transferring leadership
never has a long-lived leader. Each seed therefore concentrates on a few features (see ``focus``),
and selects a suitable cluster, settings, load and duration.

Each option has its own random generator. Fixing one with a flag changes only those that depend on
it.
"""

import random
import shlex
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final

from jepsen_like.faults.schedule import FAMILIES
from jepsen_like.simulation.focus import FOCUSES, TESTERS, TOPICS, select_focus
from jepsen_like.simulation.workloads.load import ClientLoad, random_load

SECONDS: Final = (4.0, 6.0, 6.0, 10.0, 10.0, 20.0)
"""Short runs cover more configurations, and long runs accumulate more state."""
MAX_OPERATIONS: Final = 600.0
"""Approximate limit on client operations in a run with 3 nodes, which may shorten the run."""
BURST_RATE: Final = 40.0
"""Estimated number of operations per second that load bursts add."""
DISASTERS: Final = (
    "wiped-initial-members",
    "group-loss",
    "forced-recovery",
    "restore",
    "frozen-node",
    "split-brain",
)
"""Names of the scenarios in ``jepsen_like.simulation.disasters``."""
DISASTER_INTERVAL: Final = 5
"""One in this many seeds without a lasting fault runs a disaster (see ``focus.CYCLE``)."""
LASTING_FAULTS: Final = (
    "link",
    "dead-node",
    "delay",
    "full-disk",
    "one-way-link",
    "dead-zone",
    "slow-cpu",
    "slow-disk",
    "all-disks-slow",
)
"""Names of the faults in ``jepsen_like.simulation.lasting``."""
EVENTS: Final = ("none", "election", "restart")
"""What happens during a lasting fault. Some runs have no event, because it can end a stall."""
LASTING_INTERVAL: Final = 4
"""One in this many seeds runs a lasting fault. ``focus.CYCLE`` depends on this."""
LASTING_NODES: Final = (3, 3, 3, 3, 4, 4, 4, 5, 5, 6, 6, 7, 8, 9)
STALL_FACTOR: Final = 10
"""A stall is a violation only if it lasts this many times as long as expected."""
NODES: Final = (3, 3, 3, 5)
"""Possible cluster sizes. With ``--focus single-node``, the size is 1."""
REPLICATION: Final = {1: (0, 0, 1), 3: (0, 0, 0, 0, 0, 1), 5: (0, 0, 0, 3, 3)}
"""Possible replication factors for each cluster size. 0 means all nodes."""
GROUPS: Final = (1, 1, 2, 2, 2, 3, 4)
CLIENTS: Final = (1, 3, 6, 6, 6, 12, 24)
SLOWNESS: Final = (1.0, 1.0, 1.0, 5.0, 5.0, 20.0)
"""Possible network and disk latency multipliers. At 1, a packet takes 0.4 ms and an fsync 1 ms.
Higher latencies leave more in flight for a crash or partition to interrupt.
"""
BUGGIFY: Final = (0.0, 0.1, 0.3, 0.6)
"""Possible fractions of buggify points to enable."""
SETTINGS: Final[Mapping[str, tuple[Any, ...]]] = {
    # Most clusters run without a secret, because simulated TLS adds to the cost of an idle cluster.
    "secret": (None, None, None, "a secret of the simulation"),
    "reads": ("quorum", "quorum", "lease"),
    "policy": ("cache-lru", "cache-s3fifo", "allkeys-lru", "allkeys-s3fifo"),
    "leader_placement": ("follow", "spread"),
    "max_in_flight": (1, 3, 3, 20, 20),
    "touch_interval": (0.01, 0.2, 0.2, 1.0),
    # The cost of an idle cluster is inversely proportional to the interval.
    "heartbeat_interval": (0.02, 0.05, 0.05, 0.05, 0.05, 0.09, 0.09, 0.09, 0.09, 0.09),
    "lease_duration": (0.05, 0.15, 0.15, 0.3),
    # With the default, few waits would expire during a fault.
    "restart_wait": (0.3, 0.3, 1.0, 1.0, 10.0),
    # Clients must retry a plain key within this time. Random log entries test its expiration.
    "idempotency_key_ttl": (600.0,),
    "state_check_interval": (0.3, 1.0),
    "max_idempotency_keys": (1, 4, 100_000, 100_000),
}
"""Randomized node settings and their possible values."""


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
    """The fault families that the run may inject."""
    clients: int = 6
    """Number of workers. With 0, the only tester is ``observers``, which then flushes all keys."""
    testers: tuple[str, ...] = tuple(TESTERS)
    """Keys of ``TESTERS``."""
    focus: tuple[str, ...] = ()
    """Features whose faults, buggify points and knobs the run favors (keys of ``FOCUSES``)."""
    load: ClientLoad = ClientLoad()  # noqa: RUF009  (immutable)
    """Request rate and key distribution of the workers."""
    slowness: float = 1.0
    """Multiplier for network and fsync latency."""
    buggify: float = 0.0
    """Fraction of buggify points that are enabled."""
    settings: tuple[tuple[str, Any], ...] = ()
    """Node settings that override the defaults."""
    without: tuple[str, ...] = ()
    """Names of the disabled guards."""
    disaster: str = ""
    """One of ``DISASTERS``, with its own cluster and clients, or empty for a fault schedule."""
    lasting: str = ""
    """One of ``LASTING_FAULTS``, or empty. ``seconds`` is then the required time of stability."""
    event: str = "none"
    """One of ``EVENTS``."""

    def command(self, seed: int) -> str:
        """Return the command line that replays this run, omitting what ``seed`` implies."""
        args = ["python -m jepsen_like sim --seed", str(seed)]
        explicit: dict[str, Any] = {"without": self.without} if self.without else {}
        randomized = options_for_seed(seed, {"lasting": self.lasting}).settings
        overridden = [pair for pair in self.settings if pair not in randomized]
        args += [f"--setting {shlex.quote(f'{name}={value}')}" for name, value in overridden]
        for name, flag in FLAGS.items():
            value = getattr(self, name)
            is_mode = name == "lasting" and value  # any other flag would deselect it
            if is_mode or value != getattr(options_for_seed(seed, explicit), name):
                explicit[name] = value
                args.append(flag(value))
        if self.without:
            args.append(f"--without {','.join(self.without)}")
        return " ".join(args)


FLAGS: Final[Mapping[str, Callable[[Any], str]]] = {
    "lasting": lambda value: f"--lasting {value or 'none'}",
    "event": lambda value: f"--event {value}",
    "testers": lambda value: f"--testers {','.join(value) or 'none'}",
    "focus": lambda value: f"--focus {','.join(value) or 'none'}",
    "nodes": lambda value: f"--nodes {value}",
    "replication": lambda value: f"--replication {value}",
    "groups": lambda value: f"--groups {value}",
    "durable": lambda value: "--durable" if value else "--memory",
    "families": lambda value: f"--faults {','.join(value) or 'none'}",
    "seconds": lambda value: f"--seconds {value:g}",
    "clients": lambda value: f"--clients {value}",
    "buggify": lambda value: f"--buggify {value:g}",
    "disaster": lambda value: f"--disaster {value or 'none'}",
}
"""The flag formatter of each ``Options`` field, in the order in which fields are randomized."""
_SCHEDULE_OPTIONS: Final = {*FLAGS, "without"} - {"durable", "buggify", "disaster", "lasting"}
"""Options that do not apply to disasters. If one is specified, no seed selects a disaster."""


def parse_setting(text: str) -> tuple[str, Any]:
    """Parse ``NAME=VALUE``, or raise ``ValueError`` if it is not in ``SETTINGS``."""
    name, _, value = text.partition("=")
    if name not in SETTINGS:
        raise ValueError(
            f"--setting {name}: unknown setting; expected one of {', '.join(SETTINGS)}"
        )
    values = {str(each): each for each in SETTINGS[name]}
    if value not in values:
        raise ValueError(f"--setting {name}: invalid value; expected one of {', '.join(values)}")
    return name, values[value]


def parse_names(flag: str, text: str, known: Mapping[str, object]) -> tuple[str, ...]:
    """Parse a comma-separated list of keys of ``known``, or raise ``ValueError``."""
    names = set(text.split(",")) - {"none"}
    if not names <= known.keys():
        raise ValueError(
            f"{flag} {text}: expected none, or a comma-separated list of {', '.join(known)}"
        )
    return tuple(name for name in known if name in names)


def _lasting_options(seed: int, fault: str, explicit: Mapping[str, Any]) -> Options:
    def choice(name: str, values: Sequence[Any]) -> Any:
        return explicit.get(name, random.Random(f"{seed}/{name}").choice(values))

    nodes = choice("nodes", NODES if fault == "all-disks-slow" else LASTING_NODES)  # a long run
    event = choice("event", [x for x in EVENTS if explicit.get("durable", True) or x != "restart"])
    options = Options(
        event=event,
        nodes=nodes,
        replication=choice("replication", (3, 3, 3, 5 if nodes >= 5 else 3)),
        groups=choice("groups", (2, 2, 3, 4)),
        durable=choice("durable", (True, "disk" in fault or event == "restart")),
        # Only a small cluster is cheap enough to watch for slow oscillations.
        seconds=choice("seconds", (5.0, 5.0, 35.0 if nodes == 3 else 5.0)),
        clients=4,
        testers=(),
    )
    settings = {name: choice(name, SETTINGS[name]) for name in ("leader_placement", "reads")}
    settings |= dict(explicit.get("settings", ()))
    return replace(options, **{**explicit, "lasting": fault, "settings": tuple(settings.items())})


def options_for_seed(seed: int, explicit: Mapping[str, Any]) -> Options:
    """Return the options for ``seed``, overridden by the user's ``explicit`` options."""
    faults = [x for x in LASTING_FAULTS if explicit.get("durable", True) or "disk" not in x]
    if fault := explicit.get("lasting"):
        fault = faults[seed % len(faults)] if fault == "any" else fault
        return _lasting_options(seed, fault, explicit)
    lasting, remainder = divmod(seed, LASTING_INTERVAL)
    if remainder == LASTING_INTERVAL - 1 and explicit.keys() <= {"durable", "settings"}:
        return _lasting_options(seed, faults[lasting % len(faults)], explicit)
    number, remainder = divmod(seed - lasting, DISASTER_INTERVAL)
    names = select_focus(seed - lasting - number)
    if "testers" in explicit:
        names = (names & TOPICS.keys()) | {*explicit["testers"]}
    focus = explicit.get("focus", tuple(name for name in FOCUSES if name in names))
    testers = explicit.get("testers", tuple(name for name in TESTERS if name in focus))

    def choice(name: str, values: Sequence[Any]) -> Any:
        return random.Random(f"{seed}/{name}").choice(values)

    def suitable(name: str, values: Sequence[Any]) -> Any:
        declared = [FOCUSES[each].options[name] for each in focus if name in FOCUSES[each].options]
        if declared and name != "replication":  # the possible factors depend on the cluster size
            values = [x for x in values if x in declared[0]] or declared[0]
        for allowed in declared:
            values = [x for x in values if x in allowed] or values
        return choice(name, values)

    nodes = explicit.get("nodes") or max(suitable("nodes", NODES), explicit.get("replication", 0))
    load = random_load(random.Random(f"{seed}/load"))
    clients = suitable("clients", CLIENTS)
    rate = sum(TESTERS[name].rate for name in testers)
    rate += load.rate + BURST_RATE * bool(load.burst_s) if clients else BURST_RATE
    seconds = min(choice("seconds", SECONDS), round(MAX_OPERATIONS / rate * 3 / max(3, nodes), 1))
    options = Options(
        nodes=nodes,
        replication=suitable("replication", REPLICATION[nodes]),
        groups=suitable("groups", GROUPS),
        durable=suitable("durable", (True, False)),
        seconds=max([seconds, *(FOCUSES[name].min_seconds for name in focus)]),
        clients=clients,
        testers=testers,
        focus=focus,
        load=load,
        slowness=choice("slowness", SLOWNESS),
        buggify=choice("buggify", BUGGIFY),
    )
    if remainder == DISASTER_INTERVAL - 1 and _SCHEDULE_OPTIONS.isdisjoint(explicit):
        options = replace(options, disaster=DISASTERS[number % len(DISASTERS)])
    settings = {name: choice(name, values) for name, values in SETTINGS.items()}
    settings |= dict(explicit.get("settings", ()))
    return replace(options, **{**explicit, "settings": tuple(settings.items())})
