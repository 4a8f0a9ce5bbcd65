"""The features that a run can concentrate on, each with the conditions that expose its bugs.

A bug usually needs a workload, a fault and a limit to coincide, which rarely happens if they are
chosen independently. Each ``Focus`` therefore declares them together. Seeds rotate through the
declarations (see ``CYCLE``).
"""

import random
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from jepsen_like.clients.workloads import TYPES
from jepsen_like.faults.schedule import MEMBERSHIP_FAMILIES, MIN_DURATION_S, Fault, expand
from jepsen_like.simulation.cluster import MAX_VALUE_BYTES
from jepsen_like.simulation.commands.testers import HttpTester, MemcachedTester, RedisTester
from jepsen_like.simulation.workloads import near, tags, watch
from jepsen_like.simulation.workloads.applications import ApplicationWorkload
from jepsen_like.simulation.workloads.backups import SimBackupWorkload
from jepsen_like.simulation.workloads.notifications import NotificationWorkload
from jepsen_like.simulation.workloads.permissions.clients import PermissionWorkload
from jepsen_like.simulation.workloads.pubsub import SimPubSubWorkload
from jepsen_like.simulation.workloads.queues import SimQueueWorkload
from jepsen_like.simulation.workloads.tracking import SimTrackingWorkload
from jepsen_like.simulation.workloads.ttl import SimTtlClient
from jepsen_like.workloads.backups import BACKUP_TIMEOUT_S
from jepsen_like.workloads.bounds import BoundsWorkload
from jepsen_like.workloads.ledgers import LedgerWorkload
from jepsen_like.workloads.self_checking import ScanClient
from jepsen_like.workloads.users import LEASE_S, AclWorkload

if TYPE_CHECKING:
    from jepsen_like.simulation.run import SimRun

CYCLE: Final = 14
"""Number of consecutive seeds that cover every tester, every topic and splits."""
TRIGGER_PROBABILITY: Final = 0.7
"""Fraction of runs that inject faults at the coverage marks of the features under test."""
REPEATS: Final = (2, 2, 4)
"""Possible repeat counts for the main fault of the feature under test (see ``TOPICS``)."""


@dataclass(frozen=True, slots=True)
class Focus:
    """A workload or a part of raftcache, with the conditions under which to test it."""

    code: tuple[str, ...] = ()
    """Modules under test, whose coverage marks, buggify points and knobs are favored."""
    faults: tuple[str, ...] = ()
    """Fault families, or their prefixes. Every run that tests this feature injects some of them."""
    fault_seconds: tuple[float, float] = (0.3, 1.5)
    """Minimum and maximum duration of these faults, in seconds."""
    options: Mapping[str, tuple[Any, ...]] = field(default_factory=dict)
    """Suitable values of ``nodes``, ``replication``, ``groups``, ``durable`` and ``clients``."""
    settings: Mapping[str, tuple[Any, ...]] = field(default_factory=dict)
    """Node settings and their possible values."""
    min_seconds: float = 0.0
    """Minimum duration of fault injection, in simulated seconds."""
    clients: Callable[[SimRun], Iterable[Any]] = lambda run: ()
    """Factory for the ``FeatureWorkload`` clients that test this feature."""
    fills_memory: bool = False
    """Whether every run has so little memory that all groups but the first evict."""
    rate: float = 30.0
    """Approximate CPU cost of the clients, in worker operations per second."""


_GROUPS: Final = {"groups": (2, 3, 4)}
_REPLICATED: Final = {"replication": (0, 3)}
_FAILOVER: Final = ("partition-leader", "crash-kill", "pause", "transfer-storm")
_LINKS: Final = ("reset", "partition-one", "partition-one-way")
_TRANSACTIONS: Final = (
    "cluster.txn",
    "cluster.replica.lock_table",
    "compat.redis.evaluation",
)
_SCRIPTS: Final = ("compat.redis.scripting", *_TRANSACTIONS)
_MOVES: Final = ("cluster.control", "cluster.replica.manager", "raft.reconfiguration")
_VALUE_LIMIT: Final = {"max_value_bytes": (MAX_VALUE_BYTES,)}
"""Makes nodes reject the generators' oversized values, even if an earlier tester raised it."""


def _observers(run: SimRun) -> list[Any]:
    caches = near.NearWorkload(run)
    watches = watch.SimWatchWorkload(run)
    tracking = SimTrackingWorkload(run.target, run.invariants.state_checker.timeline)
    return [run.writers, caches, watches, tracking, ApplicationWorkload(run, caches, watches)]


TESTERS: Final[Mapping[str, Focus]] = {
    "observers": Focus(
        clients=_observers,
        code=(
            "cluster.watch",
            "cluster.replica.near_leases",
            "cluster.replica.near_holders",
            "cluster.replica.backpressure",
            "cache.engine.sessions",
            "compat.redis.pubsub.changefeed",
            "compat.redis.server.commands.tracking",
        ),
        faults=(*_FAILOVER, *_LINKS, "clock-drift", "clients", "snapshot", "replace", "stop"),
        settings={**near.SETTINGS, **watch.SETTINGS, "max_value_bytes": (8 * MAX_VALUE_BYTES,)},
        rate=60.0,
    ),
    "redis": Focus(
        clients=lambda run: [RedisTester(run.target)],
        code=(
            "compat.redis.server",
            "compat.redis.scripting",
            "server.net",
            "compat.redis.commands",
        ),
        faults=(*_FAILOVER, "clients", "clock-jump"),
        settings=_VALUE_LIMIT,
    ),
    "http": Focus(
        clients=lambda run: [HttpTester(run.target), BoundsWorkload(run.target)],
        code=("server.http", "server.net", "cluster.prefix_deletion", "cache.engine.sessions"),
        faults=(*_FAILOVER, "clients", "reset"),
    ),
    "memcached": Focus(
        clients=lambda run: [MemcachedTester(run.target)],
        code=("compat.memcached", "server.net"),
        faults=(*_FAILOVER, "clients", "clock-jump"),
        settings=_VALUE_LIMIT,
    ),
    "contention": Focus(
        clients=lambda run: [run.contention, run.transfers],
        code=(*_SCRIPTS, "cache.keyspace.store"),
        faults=(*_FAILOVER, "crash-loop", "delay"),
        rate=80.0,
        options=_GROUPS,
    ),
    "scan": Focus(
        # One scan starts while the other's index is being built.
        clients=lambda run: [ScanClient(run.target, name) for name in "ab"],
        code=("cluster.replica.scans", "cache.keyspace", "compat.redis.server.commands.keyspace"),
        faults=("transfer-storm", "crash-kill", "snapshot"),
    ),
    "ttl": Focus(
        clients=lambda run: [SimTtlClient(run.cluster, run.target)],
        faults=("clock", "crash-all", "crash-outage", "partition-leader", "snapshot"),
        rate=0.0,
    ),
    "ledgers": Focus(
        clients=lambda run: [LedgerWorkload(run.target)],
        code=(*_SCRIPTS, "cache.engine"),
        faults=(*_FAILOVER, "slow"),
    ),
    "queues": Focus(
        clients=lambda run: [
            SimQueueWorkload(
                run.target,
                run.invariants.state_checker,
                fault_free=not (run.faults or run.options.buggify),
            )
        ],
        code=("compat.redis.blocking",),
        faults=(*_FAILOVER, *_LINKS),
    ),
    "pubsub": Focus(
        clients=lambda run: [
            SimPubSubWorkload(run.target, run.invariants.state_checker),
            NotificationWorkload(run.cluster, run.target, run.invariants.state_checker),
            run.writers,
        ],
        code=("compat.redis.pubsub", "cluster.watch.recorder"),
        faults=(*_LINKS, "pause", "snapshot", "leave", "crash-kill", "crash-loop"),
    ),
    "backups": Focus(
        clients=lambda run: [
            SimBackupWorkload(
                run.cluster, run.target, run.invariants.state_checker.timeline, run.marks
            ),
            run.writers,
        ],
        code=("cluster.backup", "cache.engine.records"),
        faults=("partition-leader", "transfer-storm", "pause", "delay"),
        options=_GROUPS,
        settings={"backup_timeout": (BACKUP_TIMEOUT_S,)},
    ),
    "users": Focus(
        clients=lambda run: [
            AclWorkload(run.target),
            PermissionWorkload(run.cluster, run.target, run.invariants.state_checker, run.marks),
        ],
        code=("cluster.metadata.users", "server.acl"),
        faults=("partition-one", "partition-leader", "pause", "crash-kill"),
        fault_seconds=(1.5 * LEASE_S, 2 * LEASE_S),
        settings={
            "acl_lease": (LEASE_S,),
            "notify_keyspace_events": ("", "KA"),
            "watch_retention": watch.SETTINGS["watch_retention"],
        },
        min_seconds=2.5 * LEASE_S,
    ),
    "pipelines": Focus(
        clients=lambda run: run.pipelines.clients,
        code=(*_SCRIPTS, "cluster.packing"),
        faults=(*_FAILOVER, "reset"),
    ),
}
"""Features that are checked by dedicated clients (testers), in addition to the workers."""

TOPICS: Final[Mapping[str, Focus]] = {
    "elections": Focus(
        code=(
            "raft.leadership.election",
            "raft.replication.replication",
            "raft.log.proposals",
            "raft.pysyncobj",
        ),
        faults=("partition-leaders", "amnesia", "duplicate", "crash-power", "transfer"),
        options=_REPLICATED,
    ),
    "storage": Focus(
        code=("storage", "runtime.disk"),
        faults=("disk", "crash-power", "crash-all"),
        options={"durable": (True,)},
    ),
    "moves-stale-leader": Focus(
        code=_MOVES,
        faults=("move-stale-leader", "stale", "leave"),
        options=_REPLICATED,
        min_seconds=3.5,
    ),
    "reads": Focus(
        code=("raft.reads", "raft.leadership.leadership_transfer"),
        faults=("partition", "crash-loop", "clock-drift", "delay", "slow", "pause", "suspend"),
        options=_REPLICATED,
    ),
    "snapshots": Focus(
        code=(
            "raft.compaction",
            "cache.engine.snapshot",
            "cluster.replica.reserve",
        ),
        faults=("snapshot", "disk-wipe", "disk-restore", "slow"),
        options=_REPLICATED,
    ),
    "routing": Focus(
        code=("cluster.routing", "raft.transport"),
        faults=(
            "reorder",
            "replay",
            "loss",
            "crash-loop",
            "partition-leader",
            "stop",
            "split-plain",
        ),
        options={"nodes": (5,), "replication": (3,)},
    ),
    "moves-recovery": Focus(
        code=(*_MOVES, "raft.repair.recovery"),
        faults=("move-recovery", "heal", "join"),
        options=_REPLICATED,
        min_seconds=3.5,
    ),
    "repair": Focus(
        code=("raft.repair.fail_stop", "raft.repair.state_check", "raft.group"),
        faults=("state-failure", "state-corruption", "state-poison"),
        options=_REPLICATED,
    ),
    "operations": Focus(
        code=("cluster.control", "raft.repair.recovery", "raft.transport.identity"),
        faults=(
            "reconfigure",
            "misconfigure",
            "force-recovery",
            "stop",
            "replication",
            "split-automatic",
        ),
    ),
}
"""Mechanisms that any workload exercises. The first of the ``faults`` is always injected."""

COLLECTIONS: Final[Mapping[str, Focus]] = dict.fromkeys(
    TYPES,
    Focus(
        code=("cache.types", "compat.redis.commands", "compat.redis.evaluation", "cache.engine"),
        faults=("snapshot", "crash-all", "crash-kill"),
    ),
)
"""Test conditions for each collection type. Its workload replaces the string workloads."""

SPECIAL: Final[Mapping[str, Focus]] = {
    "single-node": Focus(options={"nodes": (1,)}),
    # A watch stream can replay a flush only from a history that retains it.
    "alone": Focus(options={"clients": (0,)}, settings={"max_watch_history": (2**20,)}),
    "partial-replication": Focus(
        faults=("partition-one", "snapshot"), options={"nodes": (5,), "replication": (3,)}
    ),
    "splits": Focus(
        code=("cluster.replica.split", "cluster.txn.rerouting", "cache.keyspace"),
        faults=("split-interrupted",),
        options={"groups": (1, 2, 3)},
        min_seconds=3.5,
    ),
    # Selected only by ``--focus``, because their cost would crowd out the other testers.
    "surge": Focus(faults=("pause", "delay", "partition-leader"), options={"clients": (0,)}),
    "tags": Focus(
        clients=lambda run: [tags.TagWorkload(run)],
        code=("cache.engine.sessions", "cluster.replica.near_leases"),
        faults=(*_FAILOVER, *_LINKS, "crash-all", "split-plain"),
        options={"groups": (2, 3), "clients": (1,)},
        settings=tags.SETTINGS,
        fills_memory=True,
    ),
}
"""Test conditions that are neither a tester of the rotation nor a topic."""
_FORWARDED: Final = frozenset(("pubsub", "observers"))
"""The testers whose feature takes another code path on a node without a replica."""

FOCUSES: Final[Mapping[str, Focus]] = {**SPECIAL, **TOPICS, **TESTERS, **COLLECTIONS}
"""All features by name. If their ``options`` conflict, the earlier entry takes precedence."""

_MAIN_TOPICS: Final = tuple(name for name in TOPICS if name != "reads")
"""One topic for each run of a ``CYCLE``. ``reads`` joins each of them in turn."""
_SINGLE_NODE_TOPICS: Final = ("operations", "moves-recovery", "storage", "repair")
_DEALT: Final = (*TESTERS, "observers")
_DEAL_RUNS: Final = 4
"""Runs among which ``_DEALT`` is divided at random. Every ``CYCLE`` contains a whole deal."""


def select_focus(number: int) -> set[str]:
    """Return the keys of ``FOCUSES`` for the ``number``-th seed that has a fault schedule."""
    deal, position = divmod(number, _DEAL_RUNS)
    dealer = random.Random(f"{deal}/deal")
    topic = _MAIN_TOPICS[number % len(_MAIN_TOPICS)]
    names = {topic, "reads" * (number % 7 == 0)}
    if position in dealer.sample(range(_DEAL_RUNS), 2):
        names.add("splits")
    runs = [x for x in range(number - position, number - position + _DEAL_RUNS) if x % 7 != 3]
    if number not in runs:
        return {*names, "alone", "observers"} - {""}
    dealer.shuffle(runs)
    names.update(dealer.sample(_DEALT, len(_DEALT))[runs.index(number) :: len(runs)])
    if number == runs[-1]:
        names.add([*COLLECTIONS][deal % len(COLLECTIONS)])
    single = _SINGLE_NODE_TOPICS[number // len(_MAIN_TOPICS) % len(_SINGLE_NODE_TOPICS)]
    if topic == single and "reads" not in names:
        names.add("single-node")
    elif not _FORWARDED.isdisjoint(names) and number % 3 == 0:
        names.add("partial-replication")
    return names - {""}


def code_of(names: Iterable[str]) -> tuple[str, ...]:
    """Return the modules and packages that implement the features ``names``."""
    return tuple(module for name in names for module in FOCUSES[name].code)


def focus_faults(
    rng: random.Random, names: Sequence[str], seconds: float, families: Sequence[str]
) -> list[Fault]:
    """Return the faults that test the features ``names``, using only ``families``."""
    faults = list[Fault]()
    earliest = min(0.7, seconds / 2)

    def add(family: str, length: float) -> None:
        length = max(length, MIN_DURATION_S.get(family, 0.0))
        start = rng.uniform(earliest, max(earliest + 0.1 * seconds, seconds - length))
        faults.append(Fault(start, min(length, seconds - start), family, rng.getrandbits(32)))

    for name in names:
        focus = FOCUSES[name]
        usable = [family for family in expand(focus.faults) if family in families]
        selected = rng.sample(usable, min(len(usable), 2 if name in TOPICS else 1))
        if name in TOPICS:
            main = [family for family in expand(focus.faults[:1]) if family in usable]
            repeats = 1 if focus.faults[0] in MEMBERSHIP_FAMILIES else rng.choice(REPEATS)
            selected[:1] = rng.choices(main, k=repeats) if main else selected[:1]
        for family in selected:
            add(family, rng.uniform(*focus.fault_seconds))
    if names and "triggered-focus" in families and rng.random() < TRIGGER_PROBABILITY:
        add("triggered-focus", rng.uniform(0.5, 1.0) * seconds)
    return faults
