"""``python -m jepsen_like lasting``: require service from a full cluster during lasting faults.

The workers of a ``LiveRun`` record the history. *Probes* measure the service: each repeats one kind
of request on one node, and never retries.

Each fault gets a durable cluster with TLS and default settings, except for a ``max_memory`` of 128
MB and a ``dead_node_timeout`` of 10 s. The command fills the cache, and keeps writing during the
fault.

- ``dead-node``: 4 nodes. Kills a leader.
- ``dead-zone``: 6 nodes. Kills both nodes in a leader's zone, and removes them once the cluster
  reports the blocked repair.
- ``link``, ``one-way-link``: 3 nodes. Drops the traffic between the leader and a follower, in both
  directions or in one.
- ``delay``: 3 nodes. Delays all traffic between nodes by 200 ms in each direction, with an
  ``election_timeout`` of 2 s.
- ``distant-node``: 3 nodes. Delays a leader's traffic with its peers by 100 ms in each direction.
- ``slow-node``: 3 nodes. Pauses a leader for 90 ms of every 100 ms.
- ``pauses``: 3 nodes. Pauses a leader for 250 ms of every 750 ms.
- ``full-disk``: 3 nodes. Fills a leader's disk. Time is measured from the first failed disk write.
  Requires root.

The command probes every group through every running node, and passes if all of the following hold:

- Service resumes within 15 s. Only the paused node or the one with the full disk may fail, and only
  while it is unready.
- From then on, 90% of the probes take at most 100 ms, apart from those of a distant or paused node.
  The limit is 1 s with dead nodes or ``--soak``, and 5 s with ``delay``.
- The replicas of dead nodes are rebuilt within 90 s.
- The history of the other clients is linearizable.

In a soak test, an application with aiohttp's connection pool sends another ``--rate`` requests per
second for values that never change. It closes a connection after a timeout of 1 s, and tries up to
three nodes. From 15 s after each fault starts, 95% of its requests must succeed.
"""

import argparse
import asyncio
import contextlib
import math
import random
import shutil
import sys
import tempfile
import time
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from functools import partial
from itertools import chain, permutations, product
from pathlib import Path
from typing import Any, Final, cast

import uvloop

from jepsen_like.clients.connection import TlsAddress
from jepsen_like.clients.http_connection import HttpConnection
from jepsen_like.clients.pool import PooledClients
from jepsen_like.clients.python_client import PythonClient
from jepsen_like.clients.target import Client, OutcomeUnknown, Rejected
from jepsen_like.clients.workloads import PYTHON
from jepsen_like.faults.partitions import CutMode
from jepsen_like.live.command import parse_settings, report_error, show_progress
from jepsen_like.live.large.cgroup import NodeCgroups
from jepsen_like.live.run import LiveRun
from jepsen_like.live.system import FaultKind, Link, StartError, SystemOptions
from jepsen_like.live.systems.proxy import ProxyNetwork
from jepsen_like.live.systems.raftcache_processes import RaftcacheSystem, identify_sender
from jepsen_like.live.verdict import results, soak_report
from jepsen_like.live.verdict.outcome import RunOutcome, RunPlan
from jepsen_like.live.verdict.usage import MIB, UsageLog
from jepsen_like.report.progress import ProgressLine
from jepsen_like.workloads.counters import CounterClient, WrongReplyError
from raftcache.client import Unavailable
from raftcache.cluster.slots import SlotMap
from raftcache.common.units import format_size, parse_size
from raftcache.config.memory import capacity_bytes
from raftcache.tools.errors import UsageError

FAULTS: Final = {
    "dead-node": 4,
    "dead-zone": 6,
    "link": 3,
    "one-way-link": 3,
    "delay": 3,
    "distant-node": 3,
    "slow-node": 3,
    "pauses": 3,
    "full-disk": 3,
}
"""The number of nodes for each fault. With 4 and 6, the survivors must evict to add replicas."""
SIZE, SOAK_SIZE = 128 * 2**20, 512 * 2**20
"""The default ``max_memory``, and the default limit of a soak test's cgroups."""
ZONES: Final = 3
DELAY_S: Final = 0.2
DISTANCE_S: Final = 0.1
PAUSE_CYCLES_S: Final = {"slow-node": (0.09, 0.01), "pauses": (0.25, 0.5)}
"""How long the node is paused and then runs."""
WORKLOADS: Final = ("register", "counter", "set", "txn", "batch")
PROBES: Final = (
    "http increment",
    "http cross-group transaction",
    "resp cross-group command",
    "memcached pipeline",
)
PROTECTED: Final = "session:"
"""The prefix of all checked keys, which the default policy does not evict."""
VALUE_BYTES: Final = {100: 50, 2_000: 30, 30_000: 17, 300_000: 3}
"""The sizes of evictable values, and their weights."""
RESUME_LIMIT_S: Final = 15.0
LATENCY_LIMIT_S: Final = 0.1
"""Limits the p90 of the healthy nodes' probes from ``RESUME_LIMIT_S`` on."""
HIGHER_LATENCY_LIMITS_S: Final = {"dead-node": 1.0, "dead-zone": 1.0, "soak": 1.0, "delay": 5.0}
"""For runs that copy replicas meanwhile, or that have no fast link."""
WAIT_LIMIT_S: Final = 90.0
"""Time allowed for filling the cache or a disk, and for restoring redundancy."""
MIN_WORKERS, MAX_WORKER_RATE = 20, 10
"""A worker sends one request at a time, so a high ``--rate`` needs more workers."""
TIMEOUT_S: Final = 12.0
"""Longer than two requests take to reach the nodes' ``default_timeout``, unless links are slow."""
PAUSE_S: Final = 0.2
MAX_PAUSE_S: Final = 1.0
SOAK: Final = "soak"
SOAK_S: Final = 3600.0
MIN_EPISODE_S: Final = RESUME_LIMIT_S + 3
"""The faults of a short soak test still outlast the time in which service must resume."""
CHURN_PAUSE_S: Final = 0.02
"""Pause between the writes that replace the contents of the cache during a soak test."""
CHURN_KEY_BYTES: Final = 1000
"""Long keys fill the watch history before memory is measured."""
READERS, READ_PIPELINE = 4, 25
"""Connections for ``--reads``, and the reads in each of their pipelines."""
STANDSTILL_S: Final = 2.0
"""How long a soak test pauses all nodes, so that its pooled clients time out and reconnect."""
MIN_FILL: Final = 0.9
"""The share of the capacity at which a soak test begins. Budgets may leave a few percent unused."""
CGROUP_SAMPLE_S: Final = 0.2
"""Sampling delays the clients and proxies. The kernel records a node's peak between samples."""
MIN_POOLED_SUCCESS: Final = 0.95
"""The share of the pooled clients' requests that must succeed from ``RESUME_LIMIT_S`` on."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument(
        "--faults", nargs="+", choices=FAULTS, default=[*FAULTS], help="faults (default: all)"
    )
    mode.add_argument(
        "--soak",
        action="store_true",
        help="grow one cluster from 3 to 6 nodes between faults, and check its resource usage."
        " Each node runs in a memory cgroup (needs root)",
    )
    parser.add_argument(
        "--seconds",
        type=float,
        help=f"minimum duration of a fault (default: 30), or of --soak (default: {SOAK_S:g})",
    )
    parser.add_argument(
        "--size",
        type=parse_size,
        help="max_memory of each node (default: 128mb), or with --soak its cgroup's limit (512mb)",
    )
    parser.add_argument(
        "--rate", type=int, default=60, help="checked requests per second (default: 60)"
    )
    parser.add_argument(
        "--reads", type=int, default=0, help="with --soak, further pipelined reads per second"
    )
    parser.add_argument(
        "--setting",
        action="append",
        default=[],
        metavar="NAME=VALUE",
        help="setting for all nodes; may be repeated",
    )
    parser.add_argument("--seed", type=int, default=0, help="seed for victims and operations")
    parser.add_argument("--checkout", type=Path, help="run the nodes from another checkout")
    parser.set_defaults(run=command)


def command(arguments: argparse.Namespace) -> int:
    """Return 0 if all runs are valid, 1 on a violation, and otherwise 2."""
    if arguments.seconds is None:
        arguments.seconds = SOAK_S if arguments.soak else 30.0
    if arguments.seconds <= RESUME_LIMIT_S:
        return report_error("lasting", f"--seconds must exceed {RESUME_LIMIT_S:g}")
    if arguments.size is None:
        arguments.size = SOAK_SIZE if arguments.soak else SIZE
    if min(arguments.size, arguments.rate) <= 0:
        return report_error("lasting", "--size and --rate must be positive")
    if arguments.reads < 0 or (arguments.reads and not arguments.soak):
        return report_error("lasting", "--reads must be positive, and requires --soak")
    try:
        arguments.settings = parse_settings(arguments.setting)
    except UsageError as error:
        return report_error("lasting", str(error))
    if arguments.soak:
        return _test(SOAK, arguments)
    statuses = [_test(fault, arguments) for fault in arguments.faults]
    return min(filter(None, statuses), default=0)


def _test(fault: str, arguments: argparse.Namespace) -> int:
    directory = Path(tempfile.mkdtemp(prefix=f"raftcache-{fault}-"))
    started = time.time()
    plan = RunPlan(
        arguments.seconds,
        arguments.seed,
        durable=True,
        workloads=WORKLOADS,
        faults=(),
        rate=arguments.rate,
        concurrency=max(MIN_WORKERS, arguments.rate // MAX_WORKER_RATE),
        operation_timeout_s=TIMEOUT_S,
        attempt_timeout_s=TIMEOUT_S / 2,
        fault_free_s=0.0,
        soak=arguments.soak,
    )
    try:
        run = (
            SoakRun(SoakCluster(arguments), plan, directory, arguments.reads)
            if plan.soak
            else LastingRun(FullCluster(fault, arguments), plan, directory)
        )
        outcome = uvloop.run(run.execute())
    except StartError as error:
        return report_error("lasting", f"{fault}: {error}\nnode logs: {directory}")
    summary = results.summarize("local", run.system, plan, outcome, started)
    print(results.format_summary(summary), end="\n\n", flush=True)
    if isinstance(run, SoakRun):
        figures = run.figures()
        for label, text in figures.items():
            print(f"{label.lower()}: {text}")
        soak_report.write(directory, summary, outcome, sys.argv[1:], figures)
    if (status := int(results.verdict(summary))) or plan.soak:
        results.write(directory, summary, outcome)
        print(f"report and node logs: {directory}\n")
    else:
        shutil.rmtree(directory)
    return status


class FullCluster(RaftcacheSystem):
    """A cluster with default settings, whose workers use only protected keys."""

    def __init__(self, fault: str, arguments: argparse.Namespace) -> None:
        size = arguments.size
        checkout = arguments.checkout
        nodes, spares = (3, 3) if fault == SOAK else (FAULTS[fault], 0)
        options = SystemOptions(
            nodes=nodes,
            spares=spares,
            groups=4 if nodes == 4 else 2,  # the number that automatic splits reach
            small_disks=fault == "full-disk",
            old_release=checkout and checkout.absolute(),
            tls=True,
        )
        super().__init__(options, ProxyNetwork(0, identify_sender if spares else None))
        if options.small_disks and FaultKind.FULL_DISK not in self.faults:
            raise StartError("mounting a tmpfs requires root")
        self.fault = fault
        self._overrides = arguments.settings
        self._max_memory = format_size(size)
        self.scale = math.ceil(capacity_bytes(size) / capacity_bytes(SOAK_SIZE))
        """Factor for ``WAIT_LIMIT_S`` and for the writes that replace the cache's contents."""
        self.zones = {node: f"z{i % ZONES}" for i, node in enumerate(self.machines)}

    def settings_for_test(self, node: str) -> dict[str, object]:
        return {
            "max_memory": self._max_memory,
            "dead_node_timeout": "10s",
            "zone": self.zones[node] if self.fault == "dead-zone" else None,
            "election_timeout": f"{5 * 2 * DELAY_S:g}s" if self.fault == "delay" else None,
            **self._overrides,
        }

    def connect(self, node: str, protocol: str, *, protected: bool = True) -> Client:
        client = super().connect(node, protocol)
        return ProtectedClient(client) if protected else client


class SoakCluster(FullCluster):
    """Each node runs in its own cgroup, from which it derives ``max_memory``."""

    def __init__(self, arguments: argparse.Namespace) -> None:
        super().__init__(SOAK, arguments)
        self.cgroups = NodeCgroups(self.machines, arguments.size)
        self._seconds = arguments.seconds

    async def prepare(self) -> None:
        self.cgroups.open(self.pids, CGROUP_SAMPLE_S)
        await super().prepare()

    def settings_for_test(self, node: str) -> dict[str, object]:
        return {
            "groups": self.groups,
            "dead_node_timeout": f"{self._seconds / 6:.0f}s",  # the default in a one-hour test
            **self._overrides,
        }

    def commands(self, node: str) -> Sequence[Sequence[str]]:
        return [self.cgroups.command(node, command) for command in super().commands(node)]

    async def stop(self) -> None:
        await super().stop()
        await self.cgroups.close()


class ProtectedClient:
    def __init__(self, client: Client) -> None:
        self._client = client

    async def invoke(self, op: str, key: str, args: tuple[Any, ...], timeout_s: float) -> Any:
        if op in ("txn", "batch"):
            args = tuple((name, PROTECTED + part, *rest) for name, part, *rest in args)
        return await self._client.invoke(op, PROTECTED + key, args, timeout_s)

    async def close(self) -> None:
        await self._client.close()


class LastingRun(LiveRun):
    system: FullCluster

    def __init__(self, system: FullCluster, plan: RunPlan, directory: Path) -> None:
        super().__init__(system, plan, directory)
        self._rng = random.Random(plan.seed)
        self._group = plan.seed % system.groups
        """The fault hits the leader of this group."""
        self._impaired: str | None = None
        """The node that may be unready."""
        self._latencies: dict[str, list[float]] = {}
        """Durations of the successful probes of each healthy node."""
        self._unready_s = -math.inf
        """When it was seen ready again, or infinity until then. Earlier failures are excused."""
        self._cleanup = contextlib.AsyncExitStack()
        self._observing = True
        self._onset_s = self._slowest_s = 0.0
        self._recent: deque[tuple[str, str]] = deque(maxlen=1000)
        """The latest evictable keys with small values, and those values. They never change."""

    async def _load(self) -> None:
        deadline = self.clock() + WAIT_LIMIT_S * self.system.scale
        clients = [self._evictable_client(node) for node in self.system.nodes * 4]
        while not await self._is_full():
            if self.clock() > deadline:
                raise StartError("the cache did not fill up in time")
            for _ in range(20):
                await asyncio.gather(*map(self._write, clients), return_exceptions=True)
        await super()._load()

    def _evictable_client(self, node: str) -> Client:
        client = self.system.connect(node, "resp", protected=False)
        self._cleanup.push_async_callback(client.close)
        return client

    async def _write(self, client: Client, key_bytes: int = 0) -> None:
        (size,) = self._rng.choices([*VALUE_BYTES], [*VALUE_BYTES.values()])
        value = self._rng.randbytes(size // 2).hex()
        key = f"page:{value[:16]}".ljust(key_bytes, "x")
        await client.invoke("set", key, (value,), TIMEOUT_S)
        if size == min(VALUE_BYTES):
            self._recent.append((key, value))

    async def _is_full(self) -> bool:
        statuses = await asyncio.gather(*map(self.system.status_of, self.system.nodes))
        groups = (group for status in statuses if status for group in status["groups"])
        return len({group["id"] for group in groups if group["evictions"]}) >= self.system.groups

    async def _inject(self) -> None:
        await self._episode(self.system.fault, self.plan.seconds)

    async def _episode(self, fault: str, seconds: float) -> None:
        """Require service during ``fault``, and print the measurements."""
        self._observing = True
        self._impaired = None
        self._unready_s = -math.inf
        self._slowest_s = 0.0
        requests = {node: self._requests(node) for node in self.system.nodes}
        self._latencies = {node: [] for node in requests}
        for request in (request for each in requests.values() for request in each.values()):
            with contextlib.suppress(Rejected, OutcomeUnknown):
                await request()  # keeps the TLS handshakes out of the measurement
        await asyncio.sleep(MAX_PAUSE_S)  # the history needs writes that precede the fault
        if not (ends := await self._wait_for(self._leader_and_peer)):
            raise StartError("a group has no leader")
        async with self._cleanup, asyncio.TaskGroup() as tasks:
            description = await self._break(fault, ends, tasks)
            self._onset_s = self.clock()
            probes = [
                tasks.create_task(self._probe(node, name, request))
                for node in self.system.nodes
                if node in requests and self.system.running(node)
                for name, request in requests[node].items()
            ]
            async with self.faults.fault(fault, description):
                figures = await self._observe(fault, seconds, probes)
            ProgressLine().clear()
            print(f"{fault}: {figures}", flush=True)
            if not self.plan.soak:
                self.faults.end()

    async def _break(self, fault: str, ends: tuple[str, str], tasks: asyncio.TaskGroup) -> str:
        """Start the fault, and return the nodes or links that it affects."""
        system = self.system
        faults = self.faults
        victim = ends[0]
        if fault.startswith("dead"):
            zone = [x for x in system.nodes if system.zones[x] == system.zones[victim]]
            dead = zone if fault == "dead-zone" else [victim]
            await asyncio.gather(*map(faults.retire, dead))
            return " ".join(dead)
        if fault in ("distant-node", *PAUSE_CYCLES_S):
            del self._latencies[victim]
        if fault == "distant-node":
            pairs = [x for x in permutations(system.nodes, 2) if victim in x]
            link = Link(delay_s=DISTANCE_S)
            await self._cleanup.enter_async_context(faults.faulty_links(pairs, link))
            return victim
        if fault in PAUSE_CYCLES_S:
            tasks.create_task(self._throttle(victim, *PAUSE_CYCLES_S[fault]))
        elif fault == "full-disk":
            tasks.create_task(faults.fill_disks([victim], math.inf))
            if not await self._wait_for(partial(self._cannot_write, victim)):
                self.violation("fault has no effect", f"{victim} still writes to its disk")
        else:
            pairs = [*permutations(system.nodes if fault == "delay" else ends, 2)]
            pairs = pairs[:1] if fault == "one-way-link" else pairs
            link = Link(delay_s=DELAY_S) if fault == "delay" else Link(CutMode.STALL)
            await self._cleanup.enter_async_context(faults.faulty_links(pairs, link))
            return ", ".join(map(" -> ".join, pairs))
        self._impaired = victim
        return victim

    async def _leader_and_peer(self) -> tuple[str, str] | None:
        """Return a leader and another node, which is a leader too if there are several."""
        status = await self.system.status()
        leaders = [group["leader"] for group in status["placement"]] if status else []
        if not leaders or not all(leaders):
            return None
        first = leaders[self._group]
        return first, next(other for other in (*leaders, *self.system.nodes) if other != first)

    async def _throttle(self, node: str, paused_s: float, running_s: float) -> None:
        while self._observing:
            async with self.faults.paused([node]):
                await asyncio.sleep(paused_s)
            await asyncio.sleep(running_s)

    async def _cannot_write(self, node: str) -> bool:
        status = await self.system.status_of(node)
        return status is not None and not all(x["disk_writable"] for x in status["groups"])

    async def _wait_for(self, condition: Callable[[], Awaitable[Any]]) -> Any:
        deadline = self.clock() + WAIT_LIMIT_S * self.system.scale
        while not (result := await condition()) and self.clock() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(PAUSE_S)
        return result

    async def _observe(self, fault: str, seconds: float, probes: list[asyncio.Task[float]]) -> str:
        redundancy = ""
        if fault == "dead-zone":
            await self._remove_dead_zone()
        if fault.startswith("dead"):
            if self.plan.soak:
                await asyncio.sleep(seconds)  # until ``dead_node_timeout``
            if await self._wait_for(self._is_redundant):
                redundancy = f", redundancy returned after {self._elapsed_s():.1f} s"
            else:
                status = await self.system.status() or {}
                self.violation("no redundancy", str(status.get("rebalance_blocked_reason")))
        await asyncio.sleep(max(1.0, seconds - self._elapsed_s()))
        self._observing = False
        resumed_s = max(await asyncio.gather(*probes))
        service = "did not resume" if resumed_s == math.inf else f"resumed after {resumed_s:.1f} s"
        latency = self._check_latency()
        return f"service {service}, slowest request {self._slowest_s:.1f} s{latency}{redundancy}"

    def _check_latency(self) -> str:
        if not (latencies := sorted(chain(*self._latencies.values()))):
            return ", too few probes to check the latency"
        p90_s = latencies[len(latencies) * 9 // 10]
        limit_s = HIGHER_LATENCY_LIMITS_S.get(self.system.fault, LATENCY_LIMIT_S)
        if p90_s > limit_s:
            self.violation("slow service during the fault", f"p90 {p90_s:.3f} s > {limit_s:g} s")
        return f", p90 of the healthy nodes {1000 * p90_s:.0f} ms"

    async def _remove_dead_zone(self) -> None:
        """Remove each dead node once the cluster reports that it is waiting for that."""

        async def follow_advice() -> bool:
            reason = (await self.system.status() or {}).get("rebalance_blocked_reason") or ""
            node = reason.partition("remove-node ")[2]
            if node and await self.system.remove(node) is None:
                dead.discard(node)
            return not dead

        dead = {*self.system.zones} - {*self.system.nodes}
        if not await self._wait_for(follow_advice):
            self.violation("dead zone not reported", ", ".join(sorted(dead)))

    def _elapsed_s(self) -> float:
        return self.clock() - self._onset_s

    async def _is_redundant(self) -> bool:
        status = await self.system.status()
        if status is None or status["under_replicated"]:
            return False
        live = ({*group["replicas"]} & {*self.system.nodes} for group in status["placement"])
        return all(len(replicas) >= status["replication"] for replicas in live)

    def _requests(self, node: str) -> dict[str, Callable[[], Awaitable[None]]]:
        system = self.system
        slots = SlotMap(self.system.groups)
        connection = HttpConnection(system.address(node, "http"))
        self._cleanup.callback(connection.abort)
        requests: dict[str, Callable[[], Awaitable[None]]] = {
            "readiness": partial(self._require_ready, node, connection),
            "write of a new key": partial(self._write, self._evictable_client(node)),
        }
        for group, kind in product(range(system.groups), PROBES):
            groups = (group, (group + 1) % system.groups)
            prefix = f"{PROTECTED}{len(self.faults.faults)}-{group}"
            client = CounterClient(kind, node, system.address, slots, groups, prefix)
            self._cleanup.callback(client.connection.abort)
            requests[f"{kind} in group {group}"] = partial(client.request, TIMEOUT_S)
        return requests

    async def _require_ready(self, node: str, connection: HttpConnection) -> None:
        # ``System.ready`` would take a slow response for a failure.
        ready = False
        try:
            response = await connection.request("GET", "/readyz", b"", TIMEOUT_S)
            if not (ready := response.status == 200):
                raise Rejected(response.body.decode())
        finally:
            if node == self._impaired:  # it stays unready while a slow probe is pending
                self._unready_s = min(self._unready_s, self._elapsed_s()) if ready else math.inf

    async def _probe(self, node: str, name: str, request: Callable[[], Awaitable[None]]) -> float:
        """Repeat ``request``, and return the time of its first success after its last failure."""
        resumed_s = math.inf
        failure = "no response"
        while self._observing:
            sent_s = self._elapsed_s()
            try:
                await request()
            except (WrongReplyError, ValueError) as error:
                self.violation("invalid response", f"{name} on {node}: {error}")
            except (Rejected, OutcomeUnknown) as error:
                if node != self._impaired or self._unready_s < sent_s - 2 * MAX_PAUSE_S:
                    resumed_s = math.inf
                    failure = f"{error!r} after {self._elapsed_s():.1f} s"
                    self._log(f"{name} on {node}: {failure}")
                    await asyncio.sleep(PAUSE_S)
                    continue
            else:
                self._slowest_s = max(self._slowest_s, self._elapsed_s() - sent_s)
                if sent_s > RESUME_LIMIT_S and node in self._latencies:
                    self._latencies[node].append(self._elapsed_s() - sent_s)
            resumed_s = min(resumed_s, self._elapsed_s())
            await asyncio.sleep(self._rng.uniform(PAUSE_S, MAX_PAUSE_S))
        if resumed_s > RESUME_LIMIT_S:
            self.violation("no service during the fault", f"{name} on {node}: {failure}")
        return resumed_s


class SoakRun(LastingRun):
    """One cluster under a series of lasting faults. No node restarts during the last one."""

    system: SoakCluster

    def __init__(self, system: SoakCluster, plan: RunPlan, directory: Path, reads: int) -> None:
        super().__init__(system, plan, directory)
        self.usage = UsageLog(plan.seconds, expands=True)
        self._reads = reads
        self._served_reads = 0
        self._hits = 0
        self._capacity_bytes = 0
        self._downtime_s = plan.seconds / 120
        """How long all nodes stay down after ``kill-all``."""
        invalid = partial(self.violation, "invalid response")
        self._pool = PooledClients(self._http_addresses, self._recent, self._rng, invalid)

    async def execute(self) -> RunOutcome:
        try:
            outcome = await super().execute()
        except StartError:
            if killed := self.system.cgroups.killed():
                raise StartError(f"killed for memory: {' '.join(killed)}; raise --size") from None
            raise
        for node in self.system.cgroups.killed():
            self.violation("killed for memory", f"a process in the cgroup of {node}")
        return replace(outcome, violations=self.violations)

    def figures(self) -> dict[str, str]:
        """Return the report's rows about memory and ``kill-all``."""
        cgroups = self.system.cgroups
        peak = cgroups.peak
        start_s = next(x.start_s for x in self.faults.faults if x.family == "kill-all")
        quorum_s = min(
            (end for _, end in self.faults.no_quorum_spans if end > start_s), default=None
        )
        outage = (
            "Did not end" if quorum_s is None else f"{quorum_s - start_s:.0f} s without a quorum"
        )
        return {
            "Container limit": f"{cgroups.limit / MIB:.0f} MiB per node",
            "Capacity": f"{self._capacity_bytes / MIB:.0f} MiB per node",
            "Smallest margin": f"{cgroups.margin:.1%}, at a peak of {peak.total / MIB:.0f} MiB",
            "Killed for memory": ", ".join(cgroups.killed()) or "No node",
            "Outage after all nodes were killed": f"{outage}, with a restart after"
            f" {self._downtime_s:.0f} s",
        }

    async def _is_full(self) -> bool:
        """Also require the capacity that the nodes report, since budgets move between groups."""
        status = await self.system.status()
        if status is None:
            return False
        self._capacity_bytes = status["capacity_bytes"]
        used_bytes = sum(group["bytes"] for group in status["groups"])
        return used_bytes >= MIN_FILL * self._capacity_bytes and await super()._is_full()

    def _http_addresses(self) -> list[TlsAddress]:
        return [cast(TlsAddress, self.system.address(x, "http")) for x in self.system.nodes]

    async def _inject(self) -> None:
        async with asyncio.TaskGroup() as tasks:
            writers = (self._repeat(self._churn) for _ in range(self.system.scale))
            readers = (self._repeat(self._read) for _ in range(READERS if self._reads else 0))
            pool = self._pool.run(self.plan.rate)
            jobs = (*writers, *readers, pool, self._watch(), show_progress(self, verbose=False))
            helpers = [tasks.create_task(job) for job in jobs]
            await self._run_episodes(minute_s=self.plan.seconds / 60)
            for helper in helpers:
                helper.cancel()
        if not self._pool.hits:
            self.violation("no service during the fault", "no pooled client found its key")
        if self._reads:
            served = self._served_reads / self.clock()
            hits = self._hits / self.clock()
            print(f"pipelined reads: {served:,.0f} served per second, {hits:,.0f} of them hits")
            if not hits:
                self.violation("no service during the fault", "no pipelined read found its key")

    async def _run_episodes(self, minute_s: float) -> None:
        await self._episode("pause-all", minute_s)
        for fault in ("one-way-link", "slow-node", "stopped-node"):
            await self._episode(fault, 2 * minute_s)
        async with self.faults.fault("kill-all", "all"), self.faults.down(self.system.nodes):
            await asyncio.sleep(self._downtime_s)
        await self._episode("join", 12 * minute_s)
        if not await self._wait_for(self._has_split):
            self.violation("no growth", "the groups did not split")
        await self._wait_until_recovered()
        for _ in await self.faults.spares():
            await self._episode("join", minute_s)
            await self._wait_until_recovered()
        await self._episode("dead-node", 10 * minute_s)
        await self._episode("join", minute_s)
        await self._wait_until_recovered()
        await self._episode("link", max(minute_s, self.plan.seconds - self.clock()))

    async def _break(self, fault: str, ends: tuple[str, str], tasks: asyncio.TaskGroup) -> str:
        if fault == "pause-all":
            async with self.faults.paused(self.system.nodes):
                await asyncio.sleep(STANDSTILL_S)
            return "all"
        if fault == "stopped-node":
            await self._cleanup.enter_async_context(self.faults.down(ends[:1]))
            return ends[0]
        if fault == "join":
            node, *_ = await self.faults.spares()
            await self.system.wipe(node)
            tasks.create_task(self.faults.admit(node))
            return node
        return await super()._break(fault, ends, tasks)

    async def _observe(self, fault: str, seconds: float, probes: list[asyncio.Task[float]]) -> str:
        pool = self._pool
        seconds = max(seconds, MIN_EPISODE_S)
        observed = asyncio.create_task(super()._observe(fault, seconds, probes))
        await asyncio.wait([observed], timeout=RESUME_LIMIT_S)
        pool.succeeded = pool.failed = 0
        figures = await observed
        total = pool.succeeded + pool.failed
        outcome = f"{pool.failed:,} of {total:,} pooled requests failed"
        if pool.succeeded < MIN_POOLED_SUCCESS * total:
            self.violation("no service during the fault", outcome)
        return f"{figures}, {outcome}"

    async def _has_split(self) -> bool:
        status = await self.system.status()
        return status is not None and len(status["placement"]) > self.system.groups

    async def _repeat(self, job: Callable[[Client], Awaitable[None]]) -> None:
        """Run ``job`` repeatedly, each time on a new connection to a random node."""
        while True:
            node = self._rng.choice(self.system.nodes)
            client = self.system.connect(node, "resp", protected=False)
            try:
                await job(client)
            except Rejected, OutcomeUnknown:
                await asyncio.sleep(PAUSE_S)
            finally:
                await client.close()

    async def _churn(self, client: Client) -> None:
        for _ in range(100):
            await self._write(client, CHURN_KEY_BYTES)
            await asyncio.sleep(0 if self._is_warming_up() else CHURN_PAUSE_S)

    async def _read(self, client: Client) -> None:
        started_s = self.clock()
        interval_s = READERS * READ_PIPELINE / self._reads
        for sent in range(1, 101):
            await self._read_recent(client)
            await asyncio.sleep(started_s + sent * interval_s - self.clock())

    async def _read_recent(self, client: Client) -> None:
        """Require that each key of a pipeline has its value, unless it has been evicted."""
        entries = self._rng.choices(self._recent, k=READ_PIPELINE)
        parts = tuple(("get", key, ()) for key, _ in entries)
        results = await client.invoke("batch", "", parts, TIMEOUT_S)
        for (key, value), result in zip(entries, results, strict=True):
            if isinstance(result, Exception):
                raise result
            if result not in (value, None):
                self.violation("invalid response", f"{key:.30} has the value {result!r:.60}")
            self._served_reads += 1
            self._hits += result == value

    async def _watch(self) -> None:
        """Watch all keys, because nodes keep a watch history only while there is a watcher."""
        client = self.system.connect(self.system.nodes[0], PYTHON, protected=False)
        while True:
            with contextlib.suppress(Unavailable):  # only an established stream reconnects
                async with cast(PythonClient, client).library.watch() as events:
                    async for _ in events:
                        pass
            await asyncio.sleep(PAUSE_S)
