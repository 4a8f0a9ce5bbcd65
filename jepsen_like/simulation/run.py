"""A single simulated run, from node startup to the verdict.

A run has these phases:

1. All nodes start, and faults are injected for ``seconds``.
2. All faults are healed and stopped nodes are restarted. If membership changed, rebalancing must
   finish, first without the permanently lost nodes and then with them.
3. Every node must serve writes and linearizable reads for every group.
   Operations invoked after that must succeed.
4. The clients stop, all keys are read through every node, and the replicas must converge.
5. The history is checked for linearizability and bounded staleness.
"""

import math
import sys
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import cycle
from typing import Any, Final
from unittest.mock import patch

import structlog
from prometheus_client import ProcessCollector

from jepsen_like import guards
from jepsen_like.checkers import staleness
from jepsen_like.checkers.history import Operation
from jepsen_like.checkers.linearizability import LinearizabilityReport, Verdict, check
from jepsen_like.checkers.models import CacheModel, Tolerance
from jepsen_like.clients.keys import evictable
from jepsen_like.clients.workloads import NEEDS_MEMORY_PRESSURE, supported_workloads
from jepsen_like.faults.partitions import CutMode, bidirectional_links
from jepsen_like.faults.schedule import MEMBERSHIP_FAMILIES, Fault, applicable, schedule
from jepsen_like.simulation.cleanup import freed_on_exit
from jepsen_like.simulation.cluster import PEER_PORT, Cluster, SimNode, trace_logs
from jepsen_like.simulation.commands.contention import ContentionWorkload
from jepsen_like.simulation.coverage import SLOW_RECOVERIES
from jepsen_like.simulation.disasters.run import DisasterRun
from jepsen_like.simulation.env.links import WINDOW
from jepsen_like.simulation.env.scheduler import LivelockError, Scheduler, Violation
from jepsen_like.simulation.faults.injector import Injector
from jepsen_like.simulation.faults.membership import DEAD_NODE_TIMEOUT_S, ZONE_LAYOUTS
from jepsen_like.simulation.faults.process import LIMIT_RATES
from jepsen_like.simulation.focus import (
    COLLECTIONS,
    FOCUSES,
    SPECIAL,
    TESTERS,
    code_of,
    focus_faults,
)
from jepsen_like.simulation.invariants.membership import unfinished_splits
from jepsen_like.simulation.invariants.raft import InvariantChecker
from jepsen_like.simulation.invariants.usage import usage_problems
from jepsen_like.simulation.knobs import randomized_knobs, restore_throughput
from jepsen_like.simulation.lasting.run import LastingRun
from jepsen_like.simulation.marks import Marks
from jepsen_like.simulation.options import SLOWNESS, STALL_FACTOR, Options
from jepsen_like.simulation.workloads.backlog import Backlog
from jepsen_like.simulation.workloads.clients import WorkerPool
from jepsen_like.simulation.workloads.load import random_workloads
from jepsen_like.simulation.workloads.pipelines import SimPipelineWorkload
from jepsen_like.simulation.workloads.target import SimTarget
from jepsen_like.simulation.workloads.transfers import TransferWorkload
from jepsen_like.simulation.workloads.writes import Writers
from jepsen_like.workloads.registry import FeatureWorkload
from jepsen_like.workloads.self_checking import Filler
from jepsen_like.workloads.strict import StrictClient
from raftcache.cache.ops import NOT_APPLIED, Result, Set, Status
from raftcache.cluster.request_context import RequestContext
from raftcache.cluster.slots import SlotMap
from raftcache.config.limits import MAX_GROUPS
from raftcache.runtime.buggify import simulated

RECOVERY_S: Final = 3.0
"""Expected time for the nodes to start, to stop, or to recover after the last fault."""
SETTLE_S: Final = 15.0
"""Expected time for splits and rebalancing."""
PROBE_TIMEOUT_S: Final = 1.0
"""Timeout of each read or write that probes whether a node has recovered."""
PROBE_RETRY_S: Final = 0.05
"""Delay before retrying a rejected read or write that probes whether a node has recovered."""
CHECK_INTERVAL_S: Final = 0.05
DRIFT: Final = 1 / min(LIMIT_RATES) - 1
"""Error of a TTL or staleness bound. Clocks drift by this much from the time of the history."""
SLACK_NS: Final = 2_000_000
"""Timing tolerance for the millisecond resolution of clocks."""
MAX_VIOLATIONS: Final = 20
UNDECIDED: Final = "undecided"
PAUSE_PROBABILITY: Final = 0.9
"""Fraction of runs whose workers pause during recovery, which otherwise takes 33% of the time."""
MAX_QUIET_CALLBACKS: Final = 12_000
"""Callbacks after which testers also pause during recovery. Before that, they checked little."""
FAULT_FREE_S: Final = (0.2, 0.2, 1.0)
"""Possible durations of the fault-free load after recovery."""
BUSY_S: Final = 0.3
"""How long clients keep sending after the last fault. Also a polling interval and fault length."""
SPLIT_FIRST_PROBABILITY: Final = 0.8
SPLIT_LATENCIES: Final = 25
"""Duration of the burst of requests at a step of a split, in network latencies."""
WINDOWS: Final = (4 * 1024, WINDOW, WINDOW)
"""Possible TCP window sizes, in bytes. A small window causes frequent backpressure."""
DELIVERY_QUANTA_S: Final = (0.0, 0.0, 0.003)
"""Possible values of ``Links.quantum``. A positive one makes clients' requests share batches."""
TICK_OVERRUNS: Final = (0.0, 0.0, 0.02, 0.1)
"""Possible values of ``Cluster.tick_overruns``."""
PAGED_RETENTIONS: Final = (1, 10, 1000)
"""Possible values of ``Cluster.paged_retention``."""
BACKGROUND_SHARES: Final = (0.0, 0.25, 0.5, 1.0)
"""Possible fractions of a random schedule to inject in addition to the focus faults.

Many faults expose bugs in recovery, but few faults let the clients complete more requests.
"""


@dataclass(slots=True)
class RunResult:
    seed: int
    violations: list[Violation]
    counts: Counter[str] = field(default_factory=Counter)
    virtual_s: float = 0.0
    cpu_s: float = 0.0
    """CPU time of the whole run, including the checkers and freeing its memory."""
    undecided: bool = False
    """Whether the linearizability checker timed out."""
    crash: str = ""
    """Why the run ended without a result (see ``campaign``)."""
    history: list[Operation] = field(default_factory=list)
    report: LinearizabilityReport = LinearizabilityReport()  # noqa: RUF009  (immutable)

    @property
    def failure(self) -> str:
        """The kind of failure, such as ``UNDECIDED``, or empty if the run passed."""
        if self.crash:
            return "simulation crashed"
        return self.violations[0].kind if self.violations else UNDECIDED * self.undecided


def generate_faults(seed: int, options: Options) -> list[Fault]:
    families = applicable(options.families, options.nodes, options.durable)
    make_rng = Scheduler(f"sim/{seed}").make_rng
    faults = schedule(make_rng("faults"), options.seconds, families)
    rng = make_rng("focus")
    if focused := focus_faults(rng, options.focus, options.seconds, families):
        share = rng.choice(BACKGROUND_SHARES)
        focused += [fault for fault in faults if rng.random() < share]
        faults = sorted(focused, key=lambda fault: fault.start)
    if "splits" in options.focus and rng.random() < SPLIT_FIRST_PROBABILITY:
        faults = _with_splits_first(faults, options.seconds)
    return faults


def _with_splits_first(faults: list[Fault], seconds: float) -> list[Fault]:
    """Compress the other faults into the last two thirds, because they postpone splits."""
    splits = [replace(x, start=seconds / 5) for x in faults if x.family == "split-interrupted"]
    return splits + [
        replace(x, start=(seconds + 2 * x.start) / 3, seconds=2 * x.seconds / 3)
        for x in faults
        if x.family != "split-interrupted"
    ]


def _probe_keys(groups: int) -> list[bytes]:
    """Return one key for each group, which stays in that group through all splits."""
    slots = SlotMap(MAX_GROUPS)
    return [
        next(key for i in range(10_000) if slots.group_of(key := b"probe%d" % i) == group)
        for group in range(groups)
    ]


class SimRun:
    """A simulated run in progress. The ``focus`` module determines which testers it has."""

    options: Options
    faults: list[Fault]
    marks: Marks
    cluster: Cluster
    invariants: InvariantChecker
    target: SimTarget
    clients: WorkerPool
    contention: ContentionWorkload
    transfers: TransferWorkload
    pipelines: SimPipelineWorkload
    writers: Writers

    def __init__(
        self,
        seed: int,
        options: Options,
        faults: list[Fault] | None = None,
        trace: Callable[[str], None] | None = None,
    ) -> None:
        if not options.clients:
            options = replace(options, testers=("observers",))
        self.options = options
        self.scheduler = scheduler = Scheduler(f"sim/{seed}")
        self.marks = Marks(seed, options.buggify, lambda: scheduler.now, code_of(options.focus))
        scheduler.trace = trace
        self.faults = generate_faults(seed, options) if faults is None else faults
        settings = options.settings
        if any(fault.family in ("heal", "split-automatic") for fault in self.faults):
            settings += (
                ("dead_node_timeout", scheduler.make_rng("heal").choice(DEAD_NODE_TIMEOUT_S)),
            )
        for name in dict.fromkeys((*options.testers, *options.focus)):
            choice = scheduler.make_rng(f"{name} settings").choice
            settings += tuple((x, choice(values)) for x, values in FOCUSES[name].settings.items())
        self.cluster = Cluster(
            scheduler,
            options.nodes,
            options.groups,
            durable_mode=options.durable,
            replication=options.replication or None,
            settings=settings,
        )
        if any(FOCUSES[name].fills_memory for name in options.focus):
            self.cluster.small_memory = options.groups > 1
            self.cluster.first_filled_group = 1
        self.cluster.slow_hardware(options.slowness)
        self.cluster.tick_overruns = scheduler.make_rng("ticks").choice(TICK_OVERRUNS)
        if self.cluster.durable_mode:
            self.cluster.paged_retention = scheduler.make_rng("paging").choice(PAGED_RETENTIONS)
        if any(fault.family in MEMBERSHIP_FAMILIES for fault in self.faults):
            zones = scheduler.make_rng("zones").choice(ZONE_LAYOUTS)
            self.cluster.zones = dict(zip(self.cluster.disks, cycle(zones), strict=False))
        network = self.cluster.network
        rng = scheduler.make_rng("network settings")
        network.window = rng.choice(WINDOWS)
        network.quantum = rng.choice(DELIVERY_QUANTA_S)
        scheduler.environment_first = network.quantum > 0.0
        if any(fault.family == "replay" for fault in self.faults):
            self.cluster.network.recorded_port = PEER_PORT
        if options.buggify:
            draw = scheduler.make_rng("commit steps").random
            self.cluster.delays_commit_step = lambda p: not self.marks.suspended and draw() < p
        self.invariants = InvariantChecker(self.cluster)
        small = self.cluster.small_memory
        self.target = SimTarget(self.cluster)
        supported = supported_workloads(self.target)
        eligible = [name for name in supported if small or name not in NEEDS_MEMORY_PRESSURE]
        collections = [name for name in options.focus if name in COLLECTIONS]
        workloads = random_workloads(scheduler.make_rng("workloads"), eligible, collections)
        self.clients = WorkerPool(scheduler, self.target, options.clients, options.load, workloads)
        self._burst_until = 0.0
        self._ready: set[str] = set()
        """Nodes that have been ready to serve clients at least once."""
        self.strict: list[WorkerPool | StrictClient] = [self.clients]
        """Clients whose requests must all succeed once the cluster has recovered."""
        self.participants: list[FeatureWorkload] = [self.clients]
        self.fillers: list[Filler] = []
        self.transfers = TransferWorkload(self)
        self.contention = ContentionWorkload(
            self.cluster, self.target, self.invariants.state_checker.commits
        )
        self.pipelines = SimPipelineWorkload(self.target, self.invariants.state_checker)
        self.writers = Writers(self)
        if not options.clients:
            self.strict = []
            self.participants = [*TESTERS["observers"].clients(self)]
            return
        testers = dict.fromkeys(x for name in options.testers for x in TESTERS[name].clients(self))
        self.participants += testers
        specials = (SPECIAL[name] for name in options.focus if name in SPECIAL)
        self.participants += [each for focus in specials for each in focus.clients(self)]
        self.strict += [each for each in testers if hasattr(each, "expect_success")]
        if small:
            self.fillers = [Filler(self.target), Backlog(self.target)]
            self.participants += self.fillers

    @contextmanager
    def observing(self) -> Iterator[None]:
        """Install the checkers that patch classes."""
        with self.invariants.state_checker.evaluations.recording(), self.target.observing():
            yield

    def execute(self) -> None:
        """Execute all phases of the run except the history check."""
        scheduler = self.scheduler
        cluster = self.cluster
        self.target.last_reached_at = self.marks.last_reached_at
        cluster.faults_end_at = self.options.seconds
        injector = Injector(cluster, self.faults, self.marks)
        cluster.start_all()
        self._check()
        # An early fault can keep a node unready for the whole schedule, so clients do not wait.
        scheduler.run_until(
            lambda: bool(injector.started and self._ready) or self._all_ready(), RECOVERY_S
        )
        if not (self._all_ready() or injector.started):
            # Buggify can legitimately prevent startup, for example through constant leadership
            # transfers. Retry without it.
            self.marks.suspended = True
            if not self._wait(self._all_ready):
                for name in cluster.names:
                    node = cluster.nodes.get(name)
                    if reason := "down" if node is None else node.not_ready_reason():
                        scheduler.violation("cluster failed to start", f"{name}: {reason}")
            self.marks.suspended = False
        for participant in self.participants:
            participant.start()
        self.invariants.freshness.start()
        self.marks.on_mark.append(self._on_mark)
        self.clients.pipeline_during(self.faults)
        # Buggify can also cause requests to be rejected.
        if not self.faults and not self.options.buggify:
            restore_throughput()
            for client in self.strict:
                client.expect_success()
        scheduler.run(self.options.seconds)
        injector.end()
        self.marks.suspended = True
        restore_throughput()
        for filler in self.fillers:
            # A replica can catch up only if the log, which may be tiny here, retains the writes
            # made during the snapshot transfer.
            filler.stop()
        self._wait(lambda: not (cluster.stopping or cluster.force_recovering or cluster.poisoned))
        if cluster.membership_changed:
            self._settle()
        elif (excluded := self._maybe_isolate_node()) is not None:
            self._check_recovery([name for name in cluster.names if name != excluded])
            cluster.network.heal()
            cluster.start(excluded)
        self._check_recovery(cluster.names)
        self._wait_until_settled()
        # At the highest latency, contending transactions may time out.
        for client in self.strict if self.options.slowness < max(SLOWNESS) else ():
            client.expect_success()
        scheduler.run(scheduler.now + scheduler.make_rng("calm").choice(FAULT_FREE_S))
        for participant in self.participants:
            participant.stop()
        scheduler.run_until(lambda: not self.target.running, scheduler.now + 5.0)
        cluster.counts["checked operations"] = self.invariants.state_checker.at_most_once.executed
        self.clients.read_all_keys()
        scheduler.run_until(lambda: not self.target.running, scheduler.now + 20.0)
        # A key may be expiring right now, and some replicas apply the expiration slightly later.
        self._wait(lambda: not self.invariants.convergence_problems())
        self.invariants.check()
        self.invariants.state_checker.check()
        self.contention.check()
        self.transfers.check()
        self.pipelines.check()
        for problem in self.invariants.convergence_problems():
            scheduler.violation("replicas did not converge", problem)
        for problem in () if scheduler.violations else usage_problems(cluster):
            scheduler.violation("wrong usage report", problem)

    def _limit_s(self, expected_s: float) -> float:
        """Return how long to wait for progress. A run that has already failed ends sooner."""
        return expected_s * (1 if self.scheduler.violations else STALL_FACTOR)

    def _wait(self, done: Callable[[], bool]) -> bool:
        """Run until ``done`` holds. Return False after a stall."""
        return self.scheduler.run_until(done, self.scheduler.now + self._limit_s(RECOVERY_S))

    def _require_progress(
        self, kind: str, problems: Callable[[], list[str]], since: float, expected_s: float
    ) -> None:
        """Pause the clients until there are no ``problems``, and report those that persist."""
        scheduler = self.scheduler
        slow = False
        while (found := problems()) and scheduler.now < since + self._limit_s(expected_s):
            self.target.paused_until = max(self.target.paused_until, scheduler.now + BUSY_S)
            scheduler.run(scheduler.now + BUSY_S)
            slow = scheduler.now > since + expected_s
            if slow:
                # A short log can drop the writes made during each snapshot, which repeats forever.
                self.cluster.abandons_followers = False
        self.cluster.counts[SLOW_RECOVERIES] += slow and not found
        for problem in found:
            details = "; ".join([problem, *self.cluster.proposer_waits()])
            scheduler.violation(kind, f"after {scheduler.now - since:.0f} s, {details}")

    def _on_mark(self, name: str) -> None:
        """Send requests during the handoff of a split, which is too short for the normal load."""
        now = self.scheduler.now
        network = self.cluster.network
        during_faults = self.options.clients and not self.marks.suspended
        if name == "split: step proposed" and during_faults and now >= self._burst_until:
            self._burst_until = now + SPLIT_LATENCIES * (network.latency + network.quantum)
            self.scheduler.call_later(0.0, self.clients.add_burst, self._burst_until - now)

    def _settle(self) -> None:
        """Check recovery and rebalancing without the permanently lost nodes, then revive them."""
        cluster = self.cluster
        rng = self.scheduler.make_rng("back")
        if cluster.lost_nodes:
            self._check_recovery([x for x in cluster.nodes if not cluster.is_stranded(x)])
            self._wait_until_settled()
        for name in sorted(cluster.lost_nodes):
            cluster.revive(name, empty=rng.random() < 0.3)

    def _wait_until_settled(self) -> None:
        def unsettled() -> list[str]:
            return unfinished_splits(self.cluster) or self.invariants.members.convergence_problems()

        now = self.scheduler.now
        self._require_progress("membership did not converge", unsettled, now, SETTLE_S)

    def _maybe_isolate_node(self) -> str | None:
        """Sometimes keep one node isolated or down, if that is tolerable, and return its name."""
        cluster = self.cluster
        rng = self.scheduler.make_rng("lost node")
        name = cluster.leader(rng.randrange(cluster.groups)) if rng.random() < 0.8 else None
        name = name or rng.choice(cluster.names)
        others = [other for other in cluster.names if other != name]
        tolerable = cluster.min_replicas > 1 and cluster.damaged().keys() <= {name}
        # Bootstrap requires all initial members.
        tolerable = tolerable and self._ready.issuperset(cluster.initial_members)
        if not cluster.durable_mode:
            tolerable = tolerable and cluster.without_state <= (name not in cluster.nodes)
        # Nodes without a replica must discover the new leader on their own.
        probability = 0.9 if cluster.replication < len(cluster.names) else 0.45
        if rng.random() >= probability or not tolerable or not self.faults:
            return None
        transfer = rng.choice(("", "", "before", "after"))
        if transfer == "before":
            self._transfer_leadership_to(name)
            self.scheduler.run(self.scheduler.now + rng.choice((0.0, 0.002, 0.01)))
        if rng.random() < 0.5:
            cluster.crash(name, power=rng.random() < 0.5)
        else:
            cut = rng.choice((CutMode.STALL, CutMode.REFUSE))
            cluster.network.block_all(bidirectional_links([name], others), cut)
        if transfer == "after":
            self.scheduler.run(self.scheduler.now + rng.choice((0.01, 0.1)))
            self._transfer_leadership_to(name)
        return name

    def _transfer_leadership_to(self, name: str) -> None:
        """Start a leadership transfer to ``name`` in every group in which it is a voter."""
        for node in self.cluster.nodes.values():
            for replica in node.replicas.values():
                if name in replica.raft.voters:
                    replica.raft.transfers.begin(name)

    def _check_recovery(self, names: Sequence[str]) -> None:
        """Check that the given nodes become available."""
        since = self.scheduler.now
        probe_at = since + RECOVERY_S - PROBE_TIMEOUT_S
        self.scheduler.run(self.scheduler.now + BUSY_S)
        if self.scheduler.make_rng("rest").random() < PAUSE_PROBABILITY:
            self.clients.stop_workers()
            if self.scheduler.callbacks > MAX_QUIET_CALLBACKS:
                self.target.paused_until = probe_at + PROBE_TIMEOUT_S
        self.scheduler.run(probe_at)
        probe = partial(self._probe, names)
        self._require_progress("no recovery after faults ended", probe, since, RECOVERY_S)

    def _check(self) -> None:
        self.target.update_health()
        self.invariants.check()
        if not self._ready.issuperset(self.cluster.initial_members):
            nodes = self.cluster.nodes.items()
            self._ready.update(name for name, node in nodes if node.not_ready_reason() is None)
        self.scheduler.call_later(CHECK_INTERVAL_S, self._check)

    def _all_ready(self) -> bool:
        return self.cluster.membership_changed or self.cluster.all_ready()

    def _probe(self, names: Sequence[str]) -> list[str]:
        """Send a write and a read to every group through each node, and describe the failures."""
        keys = _probe_keys(self.cluster.slots.groups)
        results: dict[tuple[str, int, str], Result] = {}

        def send(node: SimNode, group: int, kind: str, deadline: float) -> None:
            key = keys[group]
            probe = (node.settings.node, group, kind)
            write = kind == "write"
            future = (
                node.write(RequestContext(deadline), Set(key, b"x"))
                if write
                else node.read(RequestContext(deadline), key)
            )

            def on_done(done: Any) -> None:
                results[probe] = result = done.result()
                if result.status in NOT_APPLIED and node.now() + PROBE_RETRY_S < deadline:
                    node.process.call_later(PROBE_RETRY_S, send, node, group, kind, deadline)

            future.add_done_callback(on_done)

        probes = [
            (name, group, kind)
            for name in names
            for group in range(len(keys))
            for kind in ("write", "read")
        ]
        for name, group, kind in probes:
            node = self.cluster.nodes.get(name)
            if node is not None:
                node.process.call_soon(send, node, group, kind, node.now() + PROBE_TIMEOUT_S)
        self.scheduler.run(self.scheduler.now + PROBE_TIMEOUT_S)
        return [
            f"{name} does not serve {kind}s for group {group}: {reply and reply.status.name};"
            f" {self._describe_replicas(group)}"
            for name, group, kind in probes
            if (reply := results.get((name, group, kind))) is None
            or reply.status > Status.NOT_FOUND
        ]

    def _describe_replicas(self, group: int) -> str:
        return ", ".join(
            f"{node.settings.node}: leader {r.raft.leader} term {r.raft.log.term}"
            f" last {r.raft.log.last_index} commit {r.raft.commit_index}"
            for node, r in self.cluster.replicas(group)
        )

    def count(self) -> Counter[str]:
        """Return the coverage counters of the run (see ``coverage.py``)."""
        counts = self.cluster.counts + self.clients.count() + self.marks.counts
        groups = self.cluster.slots.groups
        counts["splits"] = groups - self.cluster.initial_groups
        counts["automatic splits"] = max(0, groups - self.cluster.min_groups)
        counts["elections"] = self.invariants.elections
        counts["late packets of old connections"] = self.cluster.network.late_segments
        counts["evictions"] = sum(
            replica.machine.stats.evictions
            for node in self.cluster.nodes.values()
            for replica in node.replicas.values()
        )
        metrics = [x for node in self.cluster.nodes.values() for x in node.group_metrics.values()]
        counts["follower reads"] = sum(each.follower_reads for each in metrics)
        counts["lease reads"] = sum(each.lease_reads for each in metrics)
        return counts


def run(
    seed: int,
    options: Options,
    *,
    faults: list[Fault] | None = None,
    trace: Callable[[str], None] | None = None,
    check_seconds: float = 30.0,
) -> RunResult:
    """Run one seed and check its history.

    The result is deterministic unless the checker exceeds ``check_seconds``.

    Args:
        faults: Fault schedule to use instead of the generated one.
        trace: Callback that receives one line per event.
    """
    started = time.process_time()
    with guards.without(*options.without), freed_on_exit():
        outcome = _run(seed, options, faults, trace, check_seconds)
    outcome.cpu_s = time.process_time() - started
    return outcome


def _run(
    seed: int,
    options: Options,
    faults: list[Fault] | None,
    trace: Callable[[str], None] | None,
    check_seconds: float,
) -> RunResult:
    sim_run = (
        LastingRun(seed, options, trace)
        if options.lasting
        else DisasterRun(seed, options, trace)
        if options.disaster
        else SimRun(seed, options, faults, trace)
    )
    previous_logging = trace_logs(sim_run.cluster)
    try:
        # Process metrics would make the length of /metrics nondeterministic.
        no_process_metrics = patch.object(ProcessCollector, "collect", lambda collector: ())
        with (
            simulated(sim_run.marks),
            nullcontext()
            if options.lasting
            else randomized_knobs(
                seed,
                options.buggify / 2,
                sim_run.marks.focus,
                small_stages=options.slowness < max(SLOWNESS)
                and bool(options.families or options.buggify),
            ),
            no_process_metrics,
            patch.object(sys, "unraisablehook", partial(_on_unraisable, sim_run.scheduler)),
            sim_run.observing() if type(sim_run) is SimRun else nullcontext(),
        ):
            sim_run.execute()
    except LivelockError:
        pass  # reported as a violation
    finally:
        structlog.configure(**previous_logging)
    scheduler = sim_run.scheduler
    history = sim_run.clients.history()  # must precede count()
    outcome = RunResult(
        seed,
        scheduler.violations[:MAX_VIOLATIONS],
        counts=sim_run.count(),
        virtual_s=scheduler.now,
        history=history,
    )
    _check_history(outcome, sim_run.clients.must_succeed_from or math.inf, check_seconds)
    return outcome


def _on_unraisable(scheduler: Scheduler, event: Any) -> None:
    """Report an exception that the C extension caught in a callback and could not raise."""
    in_raftcache = type(event.object).__module__.startswith("raftcache")
    if in_raftcache and (process := scheduler.current) is not None and process.runnable:
        details = "".join(traceback.format_exception(event.exc_value))
        scheduler.violation("unhandled exception", f"{process.name}: {details}")


def _check_history(outcome: RunResult, timely_from: float, seconds: float) -> None:
    history = outcome.history
    tolerance = Tolerance(SLACK_NS, DRIFT, evictable, timely_from)
    outcome.report = report = check(history, model=CacheModel(tolerance), seconds=seconds)
    too_stale = staleness.check(history, tolerance)
    outcome.undecided = report.verdict is Verdict.UNDECIDED
    for failure in report.invalid_keys:
        at = outcome.virtual_s if failure.culprit is None else (failure.culprit.end or 0) / 1e9
        outcome.violations.append(Violation(at, "not linearizable", str(failure)))
    for stale in too_stale[:MAX_VIOLATIONS]:
        at = (stale.read.end or 0) / 1e9
        outcome.violations.append(Violation(at, "stale read too old", str(stale)))
