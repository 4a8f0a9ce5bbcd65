"""The interface between a node's front ends (HTTP, Redis, memcached) and the cluster.

``Node`` implements it.

Every operation yields a ``Result``. The returned futures never raise and never hang. At the
deadline, they complete with ``UNAVAILABLE`` (not applied) or ``UNKNOWN`` (may have been applied, or
may still be). They do so earlier if the Raft group has no leader and is unlikely to elect one soon.
``STORAGE_FULL`` (not applied) is returned immediately.
"""

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import Protocol

from raftcache.cache.command_batch import CommandBatch
from raftcache.cache.keyspace.ring import Arc, halves
from raftcache.cache.ops import ARC_SPLIT, Atomic, Idempotent, Read, Result, Write
from raftcache.cluster.backup.coordinator import BackupCoordinator
from raftcache.cluster.batches import Callers, FinishCallback
from raftcache.cluster.control.agreement import SettingsAgreement
from raftcache.cluster.control.bootstrap import Bootstrap
from raftcache.cluster.control.budgets import Budgets
from raftcache.cluster.control.decommission import RemovalClient
from raftcache.cluster.control.forced_recovery import ForcedRecovery
from raftcache.cluster.control.leader_balancer import LeaderBalancer
from raftcache.cluster.messages import BatchKind
from raftcache.cluster.metadata.users import UserStore
from raftcache.cluster.overview import OverviewCollector
from raftcache.cluster.problems import Problems
from raftcache.cluster.replica.manager import ReplicaManager
from raftcache.cluster.replica.near_holders import NearHolders
from raftcache.cluster.request_context import RequestContext
from raftcache.cluster.routing.client_memory import ClientMemory
from raftcache.cluster.routing.forwarder import Forwarder
from raftcache.cluster.routing.revocation import Revocations
from raftcache.cluster.slots import SlotMap
from raftcache.cluster.status import StatusReporter
from raftcache.cluster.status_schema import ClusterStatus
from raftcache.cluster.topology import Topology
from raftcache.cluster.usage.reporter import UsageReporter
from raftcache.cluster.warnings import Warnings
from raftcache.cluster.watch.watchers import Watches
from raftcache.runtime.callbacks import set_result_if_pending
from raftcache.runtime.coroutines import Reply, start_with_callback, start_with_reply
from raftcache.runtime.effects import Runtime
from raftcache.runtime.tick import Tick


class Service(Protocol):
    """The operations that a node offers to its front ends.

    A request on behalf of a client must pass the ``context`` from that client's connection, so that
    a revocation cancels it and a disconnect ends its retries.
    """

    name: str
    """The ID of this node."""
    durable: bool
    """Whether writes are on disk before they are acknowledged."""
    runtime: Runtime
    tick: Tick
    topology: Topology
    client_memory: ClientMemory
    holders: NearHolders
    revocations: Revocations
    users: UserStore
    watches: Watches

    # Components for administration.
    agreement: SettingsAgreement
    backups: BackupCoordinator
    balancer: LeaderBalancer
    bootstrapper: Bootstrap
    budgets: Budgets
    forced_recovery: ForcedRecovery
    forwarder: Forwarder
    overviews: OverviewCollector
    problems: Problems
    removals: RemovalClient
    replica_manager: ReplicaManager
    reporter: StatusReporter
    usage: UsageReporter
    warnings: Warnings

    def now(self) -> float:
        """Return the monotonic time in seconds."""
        ...

    def wall(self) -> float:
        """Return the cluster time in seconds."""
        ...

    def queue_delay_s(self) -> float:
        """Return for how long the oldest operation in progress has waited, in seconds."""
        ...

    def pending_operations(self) -> int:
        """Return the number of operations of this node's clients that have no result yet."""
        ...

    def random_int(self) -> int:
        """Return a random 63-bit integer."""
        ...

    def write(self, context: RequestContext, op: Write) -> asyncio.Future[Result]:
        """Submit a write. The future completes after the write is committed and applied."""
        ...

    def read(
        self,
        context: RequestContext,
        key: bytes,
        *,
        stale: bool = False,
        max_staleness: float | None = None,
    ) -> asyncio.Future[Result]:
        """Read ``key``. ``stale`` and ``max_staleness`` are as in ``submit``."""
        ...

    def batch(
        self, context: RequestContext, ops: Sequence[Read | Write], *, atomic: bool = False
    ) -> asyncio.Future[list[Result]]:
        """Submit several operations and return their results in the same order.

        Operations on the same group are applied in order.

        Args:
            atomic: Apply all operations atomically. If one fails, the others are ``ABORTED``. If
                any operation is an ``Idempotent``, the idempotency key of the first one makes the
                whole batch idempotent.
        """
        ...

    def submit(
        self,
        context: RequestContext,
        ops: Sequence[Read | Write],
        finish: FinishCallback,
        *,
        arc: Arc | None = None,
        group: int | None = None,
        slots: SlotMap | None = None,
        stale: bool = False,
        max_staleness: float | None = None,
    ) -> None:
        """Submit operations and call ``finish`` once with the results, possibly before returning.

        Args:
            ops: The operations. A ``Scan`` must be the only one.
            arc: The target, from any slot map that this node has had. If it has split, the results
                are ``ARC_SPLIT``. Without a target, operations are routed by their keys.
            group: The target of operations that do not depend on which keys it has.
            slots: The slot map with which the operations were planned, or an older one. Required
                if the caller has found a command's keys to share a group, and has waited since.
            stale: Whether any replica may serve the reads. Otherwise, they are linearizable.
            max_staleness: If given, a local replica at most this many seconds behind may serve the
                reads of a group to which the request does not write.
        """
        ...

    def submit_batch(
        self,
        context: RequestContext,
        arc: Arc,
        ops: CommandBatch,
        callers: Callers,
        finish: FinishCallback,
        kind: BatchKind,
    ) -> None:
        """Submit the operations that the fast path has collected for one arc.

        Args:
            finish: Called once with all results, or with ``PartialResults`` for each subset.
        """
        ...

    def atomically(
        self,
        context: RequestContext,
        op: Atomic | Idempotent,
        finish: FinishCallback,
        fall_back: bool = True,
    ) -> None:
        """Apply ``op`` atomically, even across groups. ``finish`` receives one result.

        An ``Idempotent`` may contain only the operations of an HTTP batch.

        Args:
            fall_back: Whether a transaction that is too slow for the groups' leaders goes to the
                sequencer. Otherwise it is not applied, and ends as ``CROSS_GROUP``.
        """
        ...

    def sequence(
        self,
        context: RequestContext,
        ops: Sequence[Read | Write],
        finish: FinishCallback,
        group: int = 0,
    ) -> None:
        """Apply each of ``ops`` atomically and in order, even if its keys span several groups.

        The operations go to the sequencer (see ``txn.sequencer``) on the leader of ``group``. There
        must be at least one, and each must have a key. ``finish`` receives one result for each.
        """
        ...

    def known_versions(self) -> list[int]:
        """Return the latest known key version of each group, for ``ReadUnchanged``."""
        ...

    def status(self) -> ClusterStatus:
        """Return ``reporter.status()`` with the problems, for ``GET /v1/cluster``."""
        ...

    def not_ready_reason(self) -> str | None:
        """Return why this node should receive no traffic, or None if it is ready."""
        ...

    def is_isolated(self) -> bool:
        """Return whether no leader has been in contact for longer than an election takes."""
        ...


def submit_to_arcs(
    service: Service,
    context: RequestContext,
    op: Read | Write,
    arcs: Sequence[Arc],
    finish: FinishCallback,
    max_staleness: float | None = None,
    halve: bool = True,
) -> None:
    """Submit a keyless operation to ``arcs``, replacing each that has split with its halves.

    ``finish`` receives the results in order, so there may be more results than ``arcs``. Without
    ``halve``, it receives ``ARC_SPLIT`` for such an arc.
    """
    context = context.shielded()  # a disconnect must not leave some arcs out

    def submit(arc: Arc) -> Reply[Sequence[Result]]:
        reply: Reply[Sequence[Result]] = Reply()
        service.submit(context, (op,), reply, arc=arc, max_staleness=max_staleness)
        return reply

    start_with_callback(_gather_arcs(submit, arcs, halve), finish)


async def _gather_arcs(
    submit: Callable[[Arc], Reply[Sequence[Result]]], arcs: Sequence[Arc], halve: bool
) -> Sequence[Result]:
    async def results_of(arc: Arc) -> Sequence[Result]:
        results = await submit(arc)
        if halve and results[0] == ARC_SPLIT:
            return await _gather_arcs(submit, halves(arc), halve)
        return results

    replies = [start_with_reply(results_of(arc)) for arc in arcs]
    return [result for reply in replies for result in await reply]


def results_from_arcs(
    service: Service,
    context: RequestContext,
    op: Read | Write,
    arcs: Sequence[Arc],
    halve: bool = True,
) -> asyncio.Future[Sequence[Result]]:
    """Return a future with the results of ``submit_to_arcs``."""
    future: asyncio.Future[Sequence[Result]] = asyncio.get_running_loop().create_future()
    finish = partial(set_result_if_pending, future)
    submit_to_arcs(service, context, op, arcs, finish, halve=halve)
    return future
