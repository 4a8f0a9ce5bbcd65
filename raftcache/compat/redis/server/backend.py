"""The node interface for Redis commands: limits, routing checks and submission of operations."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Callable, Generator, Sequence
from typing import TYPE_CHECKING, Any, Final, TypeVar, cast

from raftcache.cache.keyspace.hash_slots import slot_of
from raftcache.cache.ops import Read, Write
from raftcache.cluster.batches import ExtensibleDeadline, FinishCallback, key_of
from raftcache.cluster.service import submit_to_groups
from raftcache.compat.redis.components import RedisComponents
from raftcache.compat.redis.server.replies import RedisError, error
from raftcache.runtime.cluster_version import RELEASES
from raftcache.runtime.counters import RespCounters
from raftcache.server.net.context import ServerContext

if TYPE_CHECKING:
    from raftcache.compat.redis.server.session import Session

CROSS_SLOT: Final = "CROSSSLOT Keys in request don't hash to the same slot"

_Shared = TypeVar("_Shared")


class Backend:
    """Node state and services shared by all Redis connections."""

    def __init__(
        self,
        context: ServerContext,
        redis: RedisComponents,
        counters: RespCounters,
        max_staleness_s: float,
        idle_timeout_s: float,
    ) -> None:
        self.context, self.redis, self.counters = context, redis, counters
        service, limits = context.service, context.limits
        self.service, self.now, self.tick = service, service.now, service.tick
        self.limits = limits
        self.max_key_bytes, self.max_value_bytes = limits.max_key_bytes, limits.max_value_bytes
        """Copies of the key and value size limits, for faster access. Every command checks them."""
        self.max_command_bytes = limits.max_command_bytes
        """Maximum command size. The parser rejects a larger command and discards its bytes on
        arrival.
        """
        self.topology = service.topology
        self.groups = self.topology.groups
        self.settings: dict[str, str] = {}
        """Settings that ``CONFIG SET`` accepts and ``CONFIG GET`` reports, but that have no
        effect.
        """
        self.idle_timeout_s = idle_timeout_s
        """Seconds after which an idle client is disconnected, or 0 to disable the timeout."""
        self.started_at = service.now()
        self.run_id = hashlib.sha1(f"{service.name} {self.started_at}".encode()).hexdigest()
        loop = asyncio.get_running_loop()
        self.call_soon, self.call_later = loop.call_soon, loop.call_later
        self._slots = self.topology.slots
        self._max_staleness_s = max_staleness_s
        self._shared: dict[Any, Any] = {}
        self._last_client_id = 0
        self.monitors: Any = None
        """The clients in ``MONITOR`` mode, or None if there are none (see
        ``commands.admin.monitor``).
        """
        self.pause: Any = None
        """The active ``CLIENT PAUSE``, or None (see ``commands.admin.pause``)."""
        self.describe: Callable[[Session], str] = lambda session: ""
        """Formatter for a client's line in ``CLIENT LIST``."""
        self.on_disconnect: list[Callable[[Session], None]] = []
        """Callbacks that release references to a client's ``Session`` after its connection has
        closed.
        """

    def addresses(self, tls: bool) -> dict[str, tuple[str, int]]:
        """Return the RESP host and port of each member, by node name.

        Args:
            tls: Whether to return TLS or plaintext endpoints. Members without one are omitted.
        """
        return self.topology.addresses("resp", tls)

    @property
    def cluster_version(self) -> int:
        """The version of the peer protocol and log format that the cluster uses, or 0 if it is not
        known yet (see ``runtime.cluster_version``).
        """
        members = self.topology.member_list
        return members.cluster_version if members.revision else 0

    def wait_for_cluster_version(self) -> Generator[float, Any, None]:
        """Wait until this node knows the cluster version or the command times out.

        The cluster version is the version of the peer protocol and log format in use.

        Yields:
            Seconds for which the caller must sleep before it resumes this generator.
        """
        deadline = self.deadline()
        while not self.cluster_version and self.now() < deadline:
            yield 0.02

    def require_cluster_version(self, cluster_version: int, command: str) -> None:
        """Raise ``RedisError`` unless the cluster has reached ``cluster_version``, which
        ``command`` requires.

        The cluster version identifies the peer protocol and log format in use.
        """
        if self.cluster_version >= cluster_version:
            return
        profiles = (each.profile for each in self.topology.member_list.members)
        outdated = [
            f"{each.id} runs {each.release}"
            for each in profiles
            if 0 < each.cluster_version < cluster_version
        ]
        reason = (
            ", ".join(outdated) or "some nodes have not reported their release since the upgrade"
        )
        raise RedisError(
            f"ERR '{command}' requires release {RELEASES[cluster_version]} on all nodes: {reason}"
        )

    def shared(self, kind: Callable[[Backend], _Shared]) -> _Shared:
        """Return the node's singleton of class ``kind``, creating it on first use."""
        found = self._shared.get(kind)
        if found is None:
            found = self._shared[kind] = kind(self)
        return cast(_Shared, found)

    def next_client_id(self) -> int:
        """Allocate and return the next ``CLIENT ID``."""
        self._last_client_id += 1
        return self._last_client_id

    def sessions(self) -> list[Session]:
        """Return the per-connection state of all connected Redis clients."""
        return [each.session for each in self.counters.connections]

    def disable_fastpath(self) -> None:
        """Disable the fast path on all connections.

        Each connection re-enables it when ``Session.fastpath_eligible`` is true again.
        """
        for connection in self.counters.connections:
            connection.fastpath_eligible = False

    # -- validation

    def check_route(self, keys: Sequence[bytes], tls: bool) -> None:
        """Check that a Redis Cluster client, which routes commands itself, has chosen the right
        node.

        Raises:
            RedisError: ``CROSSSLOT`` if the keys span slots, or ``MOVED`` if another node leads
                their slot.
        """
        slot = slot_of(keys[0])
        storage_slot_of = self._slots.slot_of
        if any(slot_of(key) != slot for key in keys[1:]) and len({*map(storage_slot_of, keys)}) > 1:
            raise RedisError(CROSS_SLOT)
        if storage_slot_of(keys[0]) != slot:
            # ``colocate_prefixes`` stores the key in another slot, which the client cannot
            # compute. Forward the command instead of redirecting.
            return
        group, service = self._slots.group_of(keys[0]), self.service
        leader = service.topology.leaders[group]
        if leader is None or leader == service.name:
            return
        advertised = service.balancer.advertised_leader(group)
        if (
            advertised is not None
            and advertised != service.name
            and advertised in self.addresses(tls)
        ):
            host, port = self.addresses(tls)[advertised]
            raise RedisError(f"MOVED {slot} {host}:{port}")

    def in_one_group(self, keys: Sequence[bytes]) -> bool:
        """Return whether all ``keys`` belong to the same group."""
        return self.groups == 1 or len(set(self._slots.groups_of(keys))) <= 1

    def groups_of(self, ops: Sequence[Read | Write]) -> set[int]:
        """Return the groups to which ``ops`` are routed."""
        return {*self._slots.groups_of([key_of(op) or b"" for op in ops])}

    def group_of_slot(self, slot: int) -> int:
        """Return the group that owns ``slot``."""
        return self._slots.table[slot]

    def min_write_replicas(self) -> int:
        """Return the number of followers that are guaranteed to store an acknowledged write.

        This is a majority of the smallest Raft group, minus the leader.
        """
        return min(map(len, self.topology.placement)) // 2

    # -- operations

    def record_error(self, reply: bytes) -> bytes:
        """Count an error reply in the metrics, and return the reply.

        If the node has not joined a cluster yet, append the reason to a ``CLUSTERDOWN`` error.
        """
        self.counters.record_error(reply)
        if reply.startswith(b"-CLUSTERDOWN ") and (
            reason := self.service.reporter.no_cluster_reason()
        ):
            return error(f"{reply[1:-2].decode()}: {reason}")
        return reply

    def deadline(self, since: float | None = None) -> float:
        """Return the time at which a command times out, on the monotonic clock.

        Args:
            since: Monotonic clock time at which the command arrived. The default is now.
        """
        start = self.now() if since is None else since
        return ExtensibleDeadline(start + self.limits.default_timeout)

    def submit(
        self,
        ops: Sequence[Read | Write],
        deadline: float,
        finish: FinishCallback,
        stale: bool = False,
    ) -> None:
        """Submit operations on keys, and call ``finish`` with their results.

        Args:
            stale: Allow the local replica to serve reads, within the configured maximum staleness.
        """
        staleness = self._max_staleness_s if stale else None
        self.service.submit(ops, deadline, finish, max_staleness=staleness)

    def submit_to_groups(
        self,
        op: Read | Write,
        groups: Sequence[int],
        deadline: float,
        finish: FinishCallback,
        stale: bool = False,
    ) -> None:
        """Submit ``op`` to each of ``groups``, and call ``finish`` with one result per group."""
        staleness = self._max_staleness_s if stale else None
        submit_to_groups(self.service, op, groups, deadline, finish, staleness)
