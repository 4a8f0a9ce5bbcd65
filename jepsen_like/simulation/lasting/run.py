"""A single run with a lasting fault.

A *symptom* is a failed probe, an unready node, a missing replica or a change of leader. The run
passes once there has been none for ``Options.seconds``, and every probe has then succeeded.
It fails if a symptom appears after ``STALL_FACTOR`` times the expected recovery time. That time
counts from the end of the *event*, if there is one: a forced election or a restart of all nodes.

The run then queries a node's verdict on stops (``/readyz?replicated=true``), and kills a node that
it permits. Service must resume within the same limits. Some runs do so during the repair, but never
within ``DETECTION_S`` of the fault or the event. Every node must permit any stop before the fault,
during mere delays, and some time after everything has healed. A run with delays ends
with large values behind narrow links, during which a permitted stop must not stall writes.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Callable, Collection
from contextlib import nullcontext, suppress
from itertools import count, cycle, permutations
from math import inf
from typing import Any, Final

from jepsen_like.clients.keys import MEMORY_PRESSURE_KINDS, KeyKind
from jepsen_like.clients.target import OutcomeUnknown, Rejected
from jepsen_like.simulation.cluster import Cluster
from jepsen_like.simulation.coverage import OUTAGE_MS, SLOW_RECOVERIES, STOP_VERDICT
from jepsen_like.simulation.env.scheduler import Scheduler
from jepsen_like.simulation.invariants.raft import InvariantChecker
from jepsen_like.simulation.lasting import probes
from jepsen_like.simulation.lasting.faults import (
    has_failed_disk,
    heal,
    inject,
    interrupt,
    is_cut,
    kill,
)
from jepsen_like.simulation.lasting.probes import REPLY_TIMEOUT_S, Probe
from jepsen_like.simulation.marks import Marks
from jepsen_like.simulation.options import STALL_FACTOR, Options
from jepsen_like.simulation.workloads.clients import WorkerPool
from jepsen_like.simulation.workloads.load import ClientLoad
from jepsen_like.simulation.workloads.target import SimTarget
from raftcache.cluster.control.health import DEGRADED_S
from raftcache.cluster.problems import StopVerdict
from raftcache.config import Settings

SERVICE_S: Final = 5.0
"""Expected time until service resumes, in addition to three election timeouts."""
SLOW_DISKS_S: Final = 10.0
"""Expected further time if all disks are slow, because a probe needs several commits."""
SLOW_DISKS_TIMEOUT_S: Final = 30.0
"""``default_timeout`` if all disks are slow. The ACL changes of 9 nodes commit one at a time."""
REPAIR_S: Final = 5.0
"""Expected further time until replicas and leaders have stopped moving."""
DETECTION_S: Final = 10.0
"""Time after which the cluster's verdict on stops must reflect a fault."""
EARLY_STOP_PROBABILITY: Final = 0.25
FAULTY_STOP_PROBABILITY: Final = 0.5
"""How often a faulty node is stopped if no other may be."""
REMOVAL_S: Final = 3.0
"""Time for which a run continues after ``dead_node_timeout``, at least."""
EVENT_TIMEOUTS: Final = 5
"""Duration of an event in election timeouts, enough for an isolated leader to step down."""
DELAYS_S: Final = (0.03, 0.065, 0.1, 0.2, 0.2)
"""Possible delays in each direction."""
ROUND_TRIPS: Final = 5
"""The documented minimum of ``election_timeout``."""
ZONES: Final = "abc"
MAX_MEMORY: Final = 2 * 1024 * 1024
VALUE_BYTES: Final = (10, 100, 1_000, 4_000, 10_000, 20_000)
NARROW_BYTES_PER_S: Final = 40_000
BACKLOG_VALUES: Final = 100
FILL_INTERVAL_S: Final = 0.5
CHECK_INTERVAL_S: Final = 0.2
MAX_PROBE_PAUSE_S: Final = 60.0
"""Below ``keepalive_timeout``, after which a node closes the idle HTTP connection of a probe."""
PROBES_PER_S: Final = 3.0
"""Rate between the start of the fault and the end of the run, at both of which all probes run."""
WORKLOADS: Final = ("register", "counter", "txn", "eviction", "no-evict")
_PROTECTED_KINDS: Final = (
    KeyKind.REGISTER,
    KeyKind.COUNTER,
    KeyKind.TRANSACTION,
    KeyKind.PROTECTED,
)
_KEPT: Final = {f"{probes.PREFIX}kept{n}": str(n) * 20 * n for n in range(32)}
"""Protected keys that are written first and read last, so that LRU would evict them."""


class _Target(SimTarget):
    excluded: Collection[str] = ()

    @property
    def nodes(self) -> tuple[str, ...]:
        """The nodes that must serve. Only one whose disk has failed may be unready instead."""
        return tuple(
            name
            for name in self._cluster.names
            if name not in self._cluster.lost_nodes
            and name not in self.excluded
            and not (
                has_failed_disk(self._cluster, name) and _not_ready_reason(self._cluster, name)
            )
        )

    def evicts(self, key: str) -> bool:
        return any(key.startswith(kind.prefix) for kind in MEMORY_PRESSURE_KINDS)

    def detect_hang(self, *_: object, **__: object) -> Any:
        return nullcontext()  # its limit assumes a reduced ``default_timeout``


def _not_ready_reason(cluster: Cluster, name: str) -> str | None:
    return cluster.nodes[name].not_ready_reason() if name in cluster.nodes else "it is down"


def _lags(cluster: Cluster, name: str) -> bool:
    """Return whether a leader has a replica on ``name`` that is too far behind."""
    groups = (each.raft for node in cluster.nodes.values() for each in node.replicas.values())
    return any(x.is_leader and name in x.followers and x.replication.lags(name) for x in groups)


class LastingRun:
    def __init__(self, seed: int, options: Options, trace: Callable[[str], None] | None) -> None:
        self._options = options
        self.scheduler = scheduler = Scheduler(f"sim/{seed}")
        scheduler.trace = trace
        self.marks = Marks(seed, 0.0, lambda: scheduler.now)
        self._rng = rng = scheduler.make_rng("lasting")
        self._delay_s = rng.choice(DELAYS_S) * (options.lasting == "delay")
        default_s = Settings.model_fields["election_timeout"].default
        election_s = max(default_s, ROUND_TRIPS * 2 * self._delay_s)
        self._service_s = SERVICE_S + 3 * election_s
        self._event_s = EVENT_TIMEOUTS * election_s
        # The event must not get a node removed, including the time that it takes to reconnect.
        self._dead_node_s = max(rng.uniform(1.0, 1.5) * self._service_s, 1.5 * self._event_s)
        settings = {
            "election_timeout": election_s,
            "dead_node_timeout": self._dead_node_s,
            "max_memory": MAX_MEMORY,
            "no_evict_prefixes": (probes.PREFIX, "{", *(x.prefix for x in _PROTECTED_KINDS)),
            "near_cache_prefixes": (probes.NEAR_PREFIX,),
        }
        if options.lasting == "all-disks-slow":
            settings["default_timeout"] = SLOW_DISKS_TIMEOUT_S
            del settings["dead_node_timeout"]  # it also starts splits, which would take minutes
            self._service_s += SLOW_DISKS_S
        self.cluster = cluster = Cluster(
            scheduler,
            options.nodes,
            options.groups,
            durable_mode=options.durable,
            replication=options.replication or None,
            settings=(*settings.items(), *options.settings),
        )
        cluster.use_production_limits()
        for disk in cluster.disks.values():
            disk.buffers_writes = options.event != "none" or options.lasting == "all-disks-slow"
        if rng.random() < 0.3 or options.lasting == "dead-zone":
            cluster.zones = dict(zip(cluster.names, cycle(ZONES)))
        self._invariants = InvariantChecker(cluster)
        self._target = _Target(cluster)
        load = ClientLoad(rate=6.0, attempt_s=REPLY_TIMEOUT_S)
        self.clients = WorkerPool(scheduler, self._target, options.clients, load, WORKLOADS)
        self._fault = "no fault"
        self._fault_at = inf
        self._symptom_at = self._resumed_at = self._event_at = 0.0
        self._recoverable_at = inf
        """From when every group has a connected majority that may vote."""
        self._succeeded_at: dict[Probe, float] = {}
        """The start of each probe's latest successful attempt."""
        self._leaders: dict[int, tuple[int, str | None]] = {}
        self._lagged_at: dict[str, float] = {}
        self._stopped = False
        self._stopped_node: str | None = None
        """The node that the cluster has permitted to stop."""
        self._prefixes = rng.choice((("",), ("", probes.NEAR_PREFIX)))
        """Prefixes of the keys that fill the cache."""

    def execute(self) -> None:
        scheduler = self.scheduler
        cluster = self.cluster
        with self._invariants.state_checker.evaluations.recording():
            cluster.start_all()
            self._target.spawn(self._script())
            while self._target.running and not scheduler.violations:
                scheduler.run(scheduler.now + CHECK_INTERVAL_S)
                self._invariants.check()
                if self._fault_at == inf and scheduler.now > STALL_FACTOR * self._service_s:
                    scheduler.violation("cluster failed to start", "it is not ready and full")
            self._invariants.state_checker.check()

    async def _script(self) -> None:
        cluster = self.cluster
        target = self._target
        scheduler = self.scheduler
        await self._prepare()
        await self._require_safe_stops("without a fault", self._service_s)
        self.clients.start()
        target.spawn(self._keep_evicting())
        await asyncio.sleep(self._rng.uniform(1.0, 2.0))
        for kind in probes.KINDS:
            for node in cluster.names:
                probe = Probe(target, cluster, node, kind)
                self._succeeded_at[probe] = 0.0
                target.spawn(self._keep_probing(probe), sends_requests=False)
        await asyncio.sleep(self._rng.uniform(3, 30) * target.latency_s)  # transactions are open
        scheduler.call_later(0.0, self._inject)
        rng = scheduler.make_rng("stop")
        if rng.random() < EARLY_STOP_PROBABILITY:
            await self._observe_for(DETECTION_S + rng.uniform(0.0, self._dead_node_s))
            self._stop_if_permitted(rng)
        await self._observe_until(self._has_settled)
        if self._stopped_node is None:
            outage_s = max(0.0, self._resumed_at - self._recoverable_at)
            cluster.counts[OUTAGE_MS + self._options.lasting] = 1 + int(1000 * outage_s)
            cluster.counts[SLOW_RECOVERIES] += outage_s > self._service_s
            await self._observe_for(DETECTION_S)
            if self._options.lasting == "delay":
                await self._require_safe_stops("during delays", self._service_s)
            self._stop_if_permitted(rng)
            await self._observe_until(self._has_settled)
        self._stopped = True
        self.clients.stop()
        await self._until(lambda: target.running == 1)
        if self._options.lasting == "slow-disk":
            # A late split makes that node unready for a few syncs, and these reads are not retried.
            target.excluded = [max(cluster.names, key=lambda x: cluster.disks[x].sync_seconds)]
        values = await self._send([("GET", key) for key in _KEPT])
        if lost := {key: x for key, x in zip(_KEPT, values, strict=True) if x != _KEPT[key]}:
            self._violation("protected key lost", f"{lost!r:.200}")
        self.clients.read_all_keys()
        await self._until(lambda: target.running == 1)
        heal(cluster)
        scheduler.log("healed", self._fault)
        await self._require_safe_stops("after the fault", DEGRADED_S)
        if self._options.lasting == "delay":
            await self._stop_beside_backlog(rng)

    async def _observe_until(self, done: Callable[[], bool]) -> None:
        while not done():
            await asyncio.sleep(CHECK_INTERVAL_S)
            self._observe()

    async def _observe_for(self, seconds: float) -> None:
        """Wait until ``seconds`` after the fault, and after the end of the event."""
        await self._observe_until(lambda: self.scheduler.now >= self._recoverable_at + seconds)

    async def _until(self, done: Callable[[], bool]) -> None:
        while not done():  # noqa: ASYNC110
            await asyncio.sleep(CHECK_INTERVAL_S)

    def _inject(self) -> None:
        name = self._options.lasting
        rng = self.scheduler.make_rng("lasting fault")
        self._fault = inject(name, self.cluster, rng, self._delay_s)
        self._fault_at = self._symptom_at = self.scheduler.now
        self.cluster.counts[f"fault lasting {name}"] += 1
        self.scheduler.log("fault", self._fault)
        if self._options.event == "none":
            self._recoverable_at = self._fault_at
        else:  # before, during or after the repair
            self._event_at = self._fault_at + rng.uniform(0.0, self._dead_node_s + 1.0)
            self.scheduler.call_at(self._event_at, self._interrupt)

    def _interrupt(self) -> None:
        cluster = self.cluster
        event = self._options.event
        description = interrupt(event, cluster, self.scheduler.make_rng("event"), self._event_s)
        self._fault += f", then {description}"
        self._symptom_at = self.scheduler.now
        self._recoverable_at = self._event_at + self._event_s
        cut = any(is_cut(cluster, *pair) for pair in permutations(cluster.names, 2))
        if cluster.absent and (cut or cluster.lost_nodes):
            self._recoverable_at += cluster.settings("n1").restart_wait
        cluster.counts[f"fault lasting with {event}"] += 1
        self.scheduler.log("fault", description)

    # -- stops

    def _verdict_of(self, name: str) -> StopVerdict:
        if reason := _not_ready_reason(self.cluster, name):
            return StopVerdict(reason, ())
        return self.cluster.nodes[name].problems.stop_verdict()

    def _stop_if_permitted(self, rng: random.Random) -> None:
        cluster = self.cluster
        asked = rng.choice(self._target.nodes)
        reason, stoppable = self._verdict_of(asked)
        running = [name for name in stoppable if name in cluster.nodes]
        answer = "no" if not running else "only the faulty node" if reason else "yes"
        cluster.counts[f"{STOP_VERDICT}{self._options.lasting}: {answer}"] += 1
        self.scheduler.log(asked, f"may a node stop: {answer} ({reason})")
        if not running or (reason and rng.random() >= FAULTY_STOP_PROBABILITY):
            return
        self._stopped_node = rng.choice(running)
        self._fault += f", then {self._stopped_node} stopped as {asked} permitted"
        self._symptom_at = self._recoverable_at = self.scheduler.now
        kill(cluster, self._stopped_node)

    async def _stop_beside_backlog(self, rng: random.Random) -> None:
        """Let a follower fall behind by few, large entries, and stop another one if permitted."""
        cluster = self.cluster
        group = rng.randrange(cluster.slots.groups)
        leader = cluster.leader(group)
        followers = [name for name in cluster.committed(group).voters if name != leader]
        if leader is None or len(followers) != 2:
            return
        slow, stopped = rng.sample(followers, 2)
        keys = (f"backlog{number}" for number in count())
        key = next(each for each in keys if cluster.slots.group_of(each.encode()) == group)
        cluster.network.narrow_links_to(slow, cluster.names, NARROW_BYTES_PER_S)
        self._target.excluded = [slow, stopped]
        self._fault += f", then narrow links to {slow}"
        for _ in range(BACKLOG_VALUES):
            with suppress(Rejected, OutcomeUnknown):
                await self._send([("SET", key, rng.randbytes(max(VALUE_BYTES) // 2).hex())])
        await asyncio.sleep(DETECTION_S)
        permitted = stopped in self._verdict_of(rng.choice(self._target.nodes)).stoppable
        cluster.counts[f"{STOP_VERDICT}backlog: {'yes' if permitted else 'no'}"] += 1
        if permitted:
            kill(cluster, stopped)
            deadline = self.scheduler.now + self._service_s
            while self.scheduler.now < deadline:
                with suppress(Rejected, OutcomeUnknown):
                    if await self._send([("SET", key, "")]) == ["OK"]:
                        break
                await asyncio.sleep(CHECK_INTERVAL_S)
            if self.scheduler.now >= deadline:
                self._violation("unsafe stop permitted", f"writes stall without {stopped}")

    async def _require_safe_stops(self, when: str, expected_s: float) -> None:
        """Wait until all nodes permit any stop."""
        deadline = self.scheduler.now + STALL_FACTOR * expected_s
        while reasons := [*filter(None, (self._verdict_of(x).reason for x in self._target.nodes))]:
            if self.scheduler.now > deadline:
                self._violation(f"stop not permitted {when}", reasons[0])
            await asyncio.sleep(CHECK_INTERVAL_S)

    # -- load

    async def _prepare(self) -> None:
        """Create the user and the protected keys, and write until every group evicts."""
        await self._until(self.cluster.all_ready)
        user = ("ACL", "SETUSER", probes.USER, "on", f">{probes.PASSWORD}", "~*", "&*", "+@all")
        commands = [user, *(("SET", *item) for item in _KEPT.items())]
        while {*await self._send(commands)} != {"OK"}:  # noqa: ASYNC110
            await asyncio.sleep(CHECK_INTERVAL_S)
        while not all(self._evictions()):
            await self._fill(50)
        await self._until(lambda: self.cluster.bootstrapped)

    def _evictions(self) -> list[int]:
        return [x.machine.stats.evictions for x in self._invariants.state_checker.shadows]

    async def _send(self, commands: list[tuple[str, ...]]) -> list[Any]:
        client = self._target.resp(self._rng.choice(self._target.nodes))
        try:
            return await client.send(commands, REPLY_TIMEOUT_S)
        finally:
            await client.close()

    async def _fill(self, keys: int) -> None:
        rng = self._rng
        names = (f"{x}filler{rng.getrandbits(32)}" for x in rng.choices(self._prefixes, k=keys))
        with suppress(Rejected, OutcomeUnknown):
            await self._send([("SET", name, "x" * rng.choice(VALUE_BYTES)) for name in names])

    async def _keep_evicting(self) -> None:
        while not self._stopped:
            await self._fill(6)
            await asyncio.sleep(FILL_INTERVAL_S)

    async def _keep_probing(self, probe: Probe) -> None:
        scheduler = self.scheduler
        has_resumed = False
        interval_s = len(self.cluster.names) * len(probes.KINDS) / PROBES_PER_S
        while not self._stopped and probe.node not in self.cluster.lost_nodes:
            began = scheduler.now
            if self._succeeded_at[probe] < self._event_at <= began:
                probe.disconnect()  # a restart has closed its idle connections
            problem = await probe.attempt()
            if probe.node not in self._target.nodes:
                await asyncio.sleep(1.0)
            elif problem:
                has_resumed = False
                self._symptom("no service", f"{probe.kind} at {probe.node}: {problem}")
                # Backing off saves CPU time, and overstates an outage by at most a quarter.
                await asyncio.sleep(max(0.1, (began - self._fault_at) / 4))
            else:
                self._succeeded_at[probe] = began
                if not has_resumed and began > self._fault_at:
                    has_resumed = True
                    self._resumed_at = scheduler.now
                    scheduler.log("resumed", f"{probe.kind} at {probe.node}")
                pause_s = min(self._rng.expovariate(1.0 / interval_s), MAX_PROBE_PAUSE_S)
                due_at = scheduler.now + pause_s
                while began > self._fault_at and scheduler.now < due_at:
                    if began < self._stable_at <= scheduler.now:
                        break
                    await asyncio.sleep(1.0)

    # -- verdict

    def _violation(self, kind: str, details: str) -> None:
        seconds = self.scheduler.now - self._fault_at
        self.scheduler.violation(kind, f"{self._fault}; after {seconds:.0f} s, {details}")

    def _symptom(self, kind: str, details: str, extra_s: float = 0.0) -> None:
        self._symptom_at = self.scheduler.now
        self.scheduler.log("symptom", f"{kind}: {details}")
        if self._symptom_at > self._recoverable_at + STALL_FACTOR * (self._service_s + extra_s):
            details = "; ".join([details, *self.cluster.proposer_waits()])
            self._violation(f"{kind} during a lasting fault", details)

    def _observe(self) -> None:
        cluster = self.cluster
        for name in self._target.nodes:
            reason = _not_ready_reason(cluster, name)
            if reason and not self._must_stay_unready(name, reason):
                self._symptom("node not ready", f"{name}: {reason}")
            if name not in cluster.member_list():
                self._violation("healthy node removed", f"{name} is not a member")
        if self._stopped_node is None:  # only service is promised after a second loss
            self._observe_groups()

    def _must_stay_unready(self, name: str, reason: str) -> bool:
        """A restarted node whose slow disk makes it lag must not let a rollout continue."""
        if self._options.lasting != "slow-disk" or not reason.startswith("restoring redundancy"):
            return False
        now = self.scheduler.now
        if _lags(self.cluster, name):
            self._lagged_at[name] = now
        return now < self._lagged_at.get(name, -inf) + DETECTION_S

    def _observe_groups(self) -> None:
        cluster = self.cluster
        usable = [name for name in self._target.nodes if not has_failed_disk(cluster, name)]
        possible = len(usable)
        if cluster.zones and cluster.replication == len(ZONES):
            possible = len({cluster.zones[name] for name in usable})
            self._check_zones(is_outage=possible < len(ZONES))
        for group in range(cluster.slots.groups):
            voters = cluster.committed(group).voters
            intact = [name for name in voters if name in usable and cluster.has_data(name, group)]
            if len(intact) < min(cluster.replication, possible):
                self._symptom("no repair", f"group {group} is only on {intact}", REPAIR_S)
            term = max((x.raft.log.term for _, x in cluster.replicas(group)), default=0)
            leader = term, cluster.leader(group)
            if self._leaders.setdefault(group, leader) != leader:
                self._leaders[group] = leader
                details = f"group {group} is led by {leader[1]} in term {term}"
                self._symptom("unstable leadership", details, REPAIR_S)

    def _check_zones(self, *, is_outage: bool) -> None:
        """Check that each group stays in all zones, and that a zone's outage removes no member."""
        cluster = self.cluster
        for group in range(cluster.slots.groups):
            voters = cluster.committed(group).voters
            if {cluster.zones[name] for name in voters} != {*ZONES}:
                self._violation("zone given up", f"group {group} is on {voters}")
        if is_outage and (removed := cluster.lost_nodes.difference(cluster.member_list())):
            self._violation("zone given up", f"{min(removed)} is not a member")

    @property
    def _stable_at(self) -> float:
        """When the final probes begin. By then, a wrong removal would also have happened."""
        removed_at = self._fault_at + self._dead_node_s + REMOVAL_S
        return max(removed_at, self._symptom_at + self._options.seconds)

    def _has_settled(self) -> bool:
        nodes = self._target.nodes
        since = self._stable_at
        return all(at >= since for probe, at in self._succeeded_at.items() if probe.node in nodes)

    def count(self) -> Counter[str]:
        """Return the coverage counters of the run (see ``coverage.py``)."""
        counts = self.cluster.counts + self.clients.count() + self.marks.counts
        counts["checked operations"] = self._invariants.state_checker.at_most_once.executed
        counts["elections"] = self._invariants.elections
        counts["evictions"] = sum(self._evictions())
        return counts
