"""The node interface for Redis commands: limits, routing checks and submission of operations."""

import asyncio
import hashlib
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final, cast

from raftcache.cache.keyspace.hash_slots import slot_of
from raftcache.cache.keyspace.ring import Arc
from raftcache.cache.ops import Read, Write
from raftcache.cluster.batches import FinishCallback, key_of
from raftcache.cluster.request_context import RequestContext
from raftcache.cluster.service import submit_to_arcs
from raftcache.cluster.slots import SlotMap
from raftcache.compat.redis.components import RedisComponents
from raftcache.compat.redis.server.replies import RedisError, error
from raftcache.runtime.cluster_version import RELEASES
from raftcache.runtime.counters import RespCounters
from raftcache.server.net.context import ServerContext

if TYPE_CHECKING:
    from raftcache.compat.redis.server.session import Session

CROSS_SLOT: Final = "CROSSSLOT Keys in request don't hash to the same slot"


class Backend:
    """Node state and services shared by all Redis connections."""

    def __init__(
        self,
        context: ServerContext,
        redis: RedisComponents,
        counters: RespCounters,
        max_staleness_s: float,
        idle_timeout_s: float,
        describe: Callable[[Session], str],
    ) -> None:
        self.context = context
        self.redis = redis
        self.counters = counters
        service = context.service
        limits = context.limits
        self.service = service
        self.now = service.now
        self.tick = service.tick
        self.limits = limits
        self.max_key_bytes, self.max_value_bytes = limits.max_key_bytes, limits.max_value_bytes
        """Copies of the key and value size limits, for faster access. Every command checks them."""
        self.max_command_bytes = limits.max_command_bytes
        """The parser rejects a larger command and discards its bytes on arrival."""
        self.topology = service.topology
        self.settings: dict[str, str] = {}
        """Settings that ``CONFIG`` stores and reports, but that have no effect."""
        self.logged_aliases: set[str] = set()
        """The policy aliases that ``CONFIG SET`` has logged."""
        self.idle_timeout_s = idle_timeout_s
        """Seconds after which an idle client is disconnected, or 0 to disable the timeout."""
        self.started_at = service.now()
        self.run_id = hashlib.sha1(f"{service.name} {self.started_at}".encode()).hexdigest()
        loop = asyncio.get_running_loop()
        self.call_soon = loop.call_soon
        self.call_later = loop.call_later
        self.max_staleness_s = max_staleness_s
        self._shared: dict[Any, Any] = {}
        self._last_client_id = 0
        self.sliced: dict[object, None] = {}
        """The running and waiting sliced transactions, in order of arrival."""
        self.monitors: Any = None
        """The ``Monitors``, or None if no client is monitoring."""
        self.pause: Any = None
        """The active ``CLIENT PAUSE``, or None (see ``commands.admin.pause``)."""
        self.describe = describe
        """Formatter for a client's line in ``CLIENT LIST``."""
        self.on_disconnect: list[Callable[[Session], None]] = []
        """Callbacks that release their references to a closed connection's session."""

    def resize_pool(self, pool: int) -> None:
        """Apply ``CONFIG SET maxmemory-clients``."""
        self.max_command_bytes = self.limits.command_bytes_in(pool)
        self.context.clients.memory.resize(pool)

    def addresses(self, tls: bool) -> dict[str, tuple[str, int]]:
        """Return the TLS or plaintext RESP address of each member that has one."""
        return self.topology.addresses("resp", tls)

    @property
    def groups(self) -> int:
        return self.topology.slots.groups

    @property
    def cluster_version(self) -> int:
        """The cluster version, or 0 if it is not known yet."""
        members = self.topology.member_list
        return members.cluster_version if members.revision else 0

    def require_cluster_version(self, cluster_version: int, command: str) -> None:
        """Raise ``RedisError`` unless the cluster has reached ``cluster_version``."""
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

    def shared[Shared](self, kind: Callable[[Backend], Shared]) -> Shared:
        """Return the node's singleton of class ``kind``, creating it on first use."""
        found = self._shared.get(kind)
        if found is None:
            found = self._shared[kind] = kind(self)
        return cast(Shared, found)

    def next_client_id(self) -> int:
        self._last_client_id += 1
        return self._last_client_id

    def sessions(self) -> list[Session]:
        return [each.session for each in self.counters.connections]

    def disable_fastpath(self) -> None:
        """Disable the fast path on each connection until its session is eligible again."""
        for connection in self.counters.connections:
            connection.fastpath_eligible = False

    # -- validation

    def check_route(self, keys: Sequence[bytes], tls: bool) -> None:
        """Raise ``CROSSSLOT`` or ``MOVED`` unless a cluster-aware client has routed correctly."""
        slot = slot_of(keys[0])
        storage_slot_of = self.topology.slots.slot_of
        if any(slot_of(key) != slot for key in keys[1:]) and len({*map(storage_slot_of, keys)}) > 1:
            raise RedisError(CROSS_SLOT)
        if storage_slot_of(keys[0]) != slot:
            # ``colocate_prefixes`` stores the key in another slot, which the client cannot
            # compute. Forward the command instead of redirecting.
            return
        group = self.topology.slots.group_of(keys[0])
        service = self.service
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
        slots = self.topology.slots
        return slots.groups == 1 or len(set(slots.groups_of(keys))) <= 1

    def groups_of(self, ops: Sequence[Read | Write]) -> set[int]:
        return {*self.topology.slots.groups_of([key_of(op) or b"" for op in ops])}

    def min_write_replicas(self) -> int:
        """Return the number of followers that are guaranteed to store an acknowledged write."""
        return min(map(len, self.topology.placement)) // 2

    # -- operations

    def record_error(self, reply: bytes) -> bytes:
        """Count and return an error reply, adding any known reason to ``CLUSTERDOWN``."""
        self.counters.record_error(reply)
        if reply.startswith(b"-CLUSTERDOWN ") and (
            reason := self.service.reporter.no_cluster_reason()
        ):
            return error(f"{reply[1:-2].decode()}: {reason}")
        return reply

    def deadline(self, since: float | None = None, timeout_s: float | None = None) -> float:
        """Return the monotonic deadline of a command that arrived at ``since``, or now."""
        start = self.now() if since is None else since
        return start + (timeout_s or self.limits.default_timeout)

    def submit(
        self,
        context: RequestContext,
        ops: Sequence[Read | Write],
        finish: FinishCallback,
        stale: bool = False,
        slots: SlotMap | None = None,
    ) -> None:
        """Submit operations on keys. ``stale`` allows reads within the configured staleness."""
        staleness = self.max_staleness_s if stale else None
        self.service.submit(context, ops, finish, slots=slots, max_staleness=staleness)

    def submit_to_arcs(
        self,
        context: RequestContext,
        op: Read | Write,
        arcs: Sequence[Arc],
        finish: FinishCallback,
        stale: bool = False,
        halve: bool = True,
    ) -> None:
        staleness = self.max_staleness_s if stale else None
        submit_to_arcs(self.service, context, op, arcs, finish, staleness, halve)
