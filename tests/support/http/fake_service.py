"""A fake node for HTTP tests: one state machine, no Raft, and controllable results."""

import asyncio
import time
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import cast

from raftcache.cache import Machine
from raftcache.cache.keyspace.ring import Arc
from raftcache.cache.ops import (
    Atomic,
    Get,
    Idempotent,
    LogCommand,
    Op,
    Read,
    Result,
    Scan,
    Simple,
    Status,
    Write,
)
from raftcache.cluster.control.bootstrap import BootstrapResult
from raftcache.cluster.control.decommission import check_members
from raftcache.cluster.messages import RemoveReply, RemoveRequest
from raftcache.cluster.problems import StopVerdict
from raftcache.cluster.replica.scans import scan_steps
from raftcache.cluster.request_context import RequestContext
from raftcache.cluster.routing.client_memory import ClientMemory
from raftcache.cluster.slots import SlotMap
from raftcache.cluster.status_schema import (
    ClusterStatus,
    GroupMemory,
    GroupOverview,
    GroupStatus,
    MemberStatus,
    MemoryStatus,
    MetricsHistory,
    NodeOverview,
    Overview,
)
from raftcache.cluster.topology import Topology
from raftcache.cluster.txn.coordinator import split_result
from raftcache.cluster.usage.reporter import Report
from raftcache.cluster.usage.summary import Summary
from raftcache.config import Member
from raftcache.raft.member_list import BootstrapConfig, MemberList, NodeProfile
from raftcache.runtime.effects import AsyncioRuntime
from tests.support.cache import overlay

NOW_MS = 1_000_000
NODES = ("n1", "n2", "n3")


def topology(groups: int) -> Topology:
    """Return the topology of a single-node cluster."""
    profile = NodeProfile("n1", "n1:1", "n1:2")
    member = Member(id="n1", peer="n1:1", http="n1:2")
    topology = Topology(profile, [member], BootstrapConfig(("n1",), 1))
    topology.join(MemberList(groups=groups))
    return topology


class FakeService:
    """A ``Service`` backed by one state machine.

    If ``fail_with`` is set, every operation fails with that status. ``hold`` delays results until
    ``release`` is called.
    """

    def __init__(self) -> None:
        self.machine = Machine()
        self.topology = topology(groups=1)
        self.fail_with: Status | None = None
        self.reason: str | None = None
        self.held: list[tuple[asyncio.Future[Result], Result]] | None = None
        self.reads: list[tuple[bytes, float, bool, float | None]] = []
        self.writes: list[tuple[Write, float]] = []
        self.batches: list[tuple[list[Read | Write], bool]] = []
        self.transfers: list[tuple[int, str | None]] = []
        self.removal_requests: list[RemoveRequest] = []
        self.recoveries: list[tuple[Sequence[str], Sequence[int]]] = []
        self._loop = asyncio.get_event_loop()
        self.runtime = AsyncioRuntime()
        self.tick = self.runtime.tick
        self.queue_delay_s = lambda: 0.0
        self.pending_operations = lambda: 0
        self.client_memory = ClientMemory(self.now, 2**27)
        self.problems = self
        self.balancer = self.overviews = self.replica_manager = self.reporter = self
        self.name = "n1"
        self.preferred = SimpleNamespace(is_avoided=lambda name: False)
        self.bootstrapper = SimpleNamespace(request=self.bootstrap)
        self.usage = SimpleNamespace(request=self.report_usage)
        self.removals = SimpleNamespace(submit=self.remove_nodes)
        self.forced_recovery = SimpleNamespace(
            groups_of=self.groups_to_recover, force=self.force_recovery
        )

    def report_usage(self, prefix: bytes, scopes: tuple[bytes, ...]) -> Report:
        report = Report(Summary(0, prefix), self._loop.create_future())
        list(report.summary.add_keys(scopes, self.machine.cache, 1))
        report.done.set_result(None)
        return report

    def stored(self, key: bytes) -> bytes | None:
        """Return the value of ``key``, bypassing HTTP."""
        return self.machine.reader.read(key).value

    def apply(self, op: Op) -> Result:
        """Apply one operation immediately."""
        return overlay.apply(self.machine, LogCommand(NOW_MS, (), (op,)))[0]

    def now(self) -> float:
        return self._loop.time()

    def wall(self) -> float:
        return time.time()

    def _result_future(self, result: Result) -> asyncio.Future[Result]:
        future = self._loop.create_future()
        if self.held is None:
            future.set_result(result)
        else:
            self.held.append((future, result))
        return future

    def hold(self) -> None:
        self.held = []

    def release(self) -> None:
        held = self.held or []
        self.held = None
        for future, result in held:
            if not future.done():
                future.set_result(result)

    def _apply(self, op: Op | Read) -> Result:
        if self.fail_with is not None:
            return Result(self.fail_with)
        return self._scan(op) if isinstance(op, Scan) else self.apply(cast(Op, op))

    def _scan(self, op: Scan) -> Result:
        return next(filter(None, scan_steps(lambda: self.machine, op, self.topology.slots)))

    def write(self, context: RequestContext, op: Write) -> asyncio.Future[Result]:
        self.writes.append((op, context.deadline))
        return self._result_future(self._apply(op))

    def read(
        self,
        context: RequestContext,
        key: bytes,
        *,
        stale: bool = False,
        max_staleness: float | None = None,
    ) -> asyncio.Future[Result]:
        self.reads.append((key, context.deadline, stale, max_staleness))
        return self._result_future(self._apply(Get(key)))

    def submit(
        self,
        context: RequestContext,
        ops: Sequence[Read | Write],
        finish: Callable[[Sequence[Result]], None],
        *,
        arc: Arc | None = None,
        slots: SlotMap | None = None,
        max_staleness: float | None = None,
    ) -> None:
        (op,) = ops
        if isinstance(op, Get):
            self.reads.append((op.key, context.deadline, False, max_staleness))
        else:
            self.writes.append((cast(Write, op), context.deadline))
        future = self._result_future(self._apply(op))
        if future.done():
            finish((future.result(),))
        else:
            future.add_done_callback(lambda done: finish((done.result(),)))

    def known_versions(self) -> list[int]:
        return [0] * self.topology.groups

    def batch(
        self, context: RequestContext, ops: Sequence[Read | Write], *, atomic: bool = False
    ) -> asyncio.Future[list[Result]]:
        self.batches.append((list(ops), atomic))
        future: asyncio.Future[list[Result]] = self._loop.create_future()
        if atomic and self.fail_with is None:
            plain = [op.op if isinstance(op, Idempotent) else op for op in ops]
            simple = tuple(op for op in plain if isinstance(op, Simple))
            transaction: Atomic | Idempotent = Atomic(simple)
            first = next((op for op in ops if isinstance(op, Idempotent)), None)
            if first is not None:
                transaction = Idempotent(first.session, first.seq, Atomic(simple))
            future.set_result([*split_result(self.apply(transaction), len(ops))])
        else:
            future.set_result([self._apply(op) for op in ops])
        return future

    def cluster_id(self) -> str:
        return ""

    def status(self) -> ClusterStatus:
        members = tuple(
            MemberStatus(
                f"n{i}", f"http://127.0.0.1:{8000 + i}", f"127.0.0.1:{9000 + i}", i != 3, i == 1
            )
            for i in (1, 2, 3)
        )
        groups = tuple(
            GroupStatus(
                id=i,
                replicas=("n1", "n2", "n3"),
                leader=f"n{i % 3 + 1}" if i != 3 else None,
                role="leader" if i == 0 else "follower",
                term=4 + i,
                last_index=1000 + i,
                commit_index=1000,
                applied_index=1000 - 7 * i,
                disk_writable=True,
                lag=7 * i,
                slots=4096,
                policy="cache-lru",
                entries=12_000 * (i + 1),
                expiring=3_000,
                databases=((0, 10, 3_000),),
                bytes=(i + 1) * 14 * 2**20,
                budget_bytes=64 * 2**20,
                limit_bytes=64 * 2**20,
                hits=9000 - 1500 * i,
                misses=1000,
                evictions=17 * i,
                evictions_early=i,
                expirations=42,
            )
            for i in range(4)
        )
        ranges = tuple((i * 4096, i * 4096 + 4095, i) for i in range(4))
        return ClusterStatus(
            cluster="demo",
            node="n1",
            version="0.1.0",
            ready=self.reason is None,
            not_ready_reason=self.reason,
            members=members,
            groups=groups,
            slot_ranges=ranges,
        )

    def overview(self) -> Overview:
        status = self.status()
        nodes = (
            NodeOverview(m.id, m.http, m.connected, None, 100.5, 3, 2**20, 2**26, 90, 10)
            for m in status.members
        )
        groups = (
            GroupOverview(g.id, g.replicas, g.leader, g.entries, g.bytes, g.budget_bytes, g.policy)
            for g in status.groups
        )
        history = MetricsHistory(
            2.0, 150, (0.0, 201.0), (None, 0.2), (None, 1.5), (None, 0.9), (0.0, 3.0)
        )
        usage = (
            GroupMemory(g.id, "ok", g.bytes, 0, g.limit_bytes, "n1", g.evictions, 0, 0, 0)
            for g in status.groups
        )
        memory = MemoryStatus(tuple(usage), fullest_group=status.groups[-1].id)
        return Overview("demo", "n1", "0.1.0", tuple(nodes), tuple(groups), history, memory=memory)

    missing_replicas: str | None = None

    def check_readiness(self) -> str | None:
        return self.not_ready_reason()

    def upgrade_blocked_reason(self) -> str | None:
        return None

    def stop_verdict(self) -> StopVerdict:
        return StopVerdict(self.missing_replicas, ("n2",))

    def bootstrap(self, deadline: float) -> asyncio.Future[BootstrapResult]:
        future: asyncio.Future[BootstrapResult] = asyncio.get_running_loop().create_future()
        future.set_result(BootstrapResult("0123456789abcdef", created=False))
        return future

    def no_cluster_reason(self) -> str | None:
        return None

    def not_ready_reason(self) -> str | None:
        return self.reason

    def is_isolated(self) -> bool:
        return False

    def remove_nodes(
        self, asked: RemoveRequest, deadline: float
    ) -> asyncio.Future[RemoveReply | None]:
        self.removal_requests.append(asked)
        reply = RemoveReply(asked.id, check_members(asked.nodes, NODES), 1000)
        future: asyncio.Future[RemoveReply | None] = self._loop.create_future()
        future.set_result(reply if self.fail_with is None else None)
        return future

    def skip_entry(self, group: int, index: int, *, keep_partial: bool, force: bool) -> None:
        if index != 7:
            raise ValueError(f"group {group} is stopped at entry 7, not {index}")

    def groups_to_recover(self, tokens: Sequence[str]) -> list[int]:
        return [int(token.partition(".")[0]) for token in tokens]

    def force_recovery(self, without: Sequence[str] = (), only: Sequence[int] = ()) -> list[int]:
        if reason := check_members(without, NODES):
            raise ValueError(reason)
        self.recoveries.append((without, only))
        return [0, 2] if self.reason else []

    def transfer(self, group: int, target: str | None, deadline: float) -> asyncio.Future[Result]:
        self.transfers.append((group, target))
        exists = group < 4 and target in (None, "n1", "n2", "n3")
        result = Result(Status.OK if exists else Status.NOT_FOUND)
        return self._result_future(Result(self.fail_with) if self.fail_with is not None else result)
