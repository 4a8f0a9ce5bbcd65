"""A simulated cluster of real nodes that a test drives step by step."""

import asyncio
import itertools
from collections.abc import Callable, Sequence
from typing import Any, ClassVar

from jepsen_like.simulation.cluster import Cluster, SimNode
from jepsen_like.simulation.env.scheduler import Scheduler
from raftcache.cache.ops import Get, Read, Result, Scan, Set, Write, decode_keys
from raftcache.cluster.batches import MAX_SHARED_BATCH_BYTES
from raftcache.cluster.request_context import RequestContext
from raftcache.cluster.slots import SlotMap
from raftcache.cluster.topology import Topology
from raftcache.config import Member
from raftcache.raft.member_list import BootstrapConfig, MemberList, NodeProfile
from tests.support.cluster.busy import Load, busy_settings

TIMEOUT_S = 5.0


def topology_of(
    names: Sequence[str], node: str | None = None, *, groups: int, replication: int | None = None
) -> Topology:
    """Return the topology as seen by ``node``, which defaults to the first of ``names``.

    Every node hosts every group unless ``replication`` is given.
    """
    members = [Member(id=name, peer=f"{name}:1", http=f"{name}:2") for name in names]
    node = node or names[0]
    me = NodeProfile(node, f"{node}:1", f"{node}:2", memory_bytes=2**28)
    topology = Topology(me, members, BootstrapConfig(tuple(names), replication or len(names)))
    topology.join(MemberList(groups=groups))
    return topology


class Stage:
    """A test fixture that runs a simulated cluster in virtual time.

    By default it has three nodes and two groups. Time advances only while a method is waiting.
    """

    loads: ClassVar[list[Load] | None] = None
    """If set, new stages have the busy set-up, and add their loads to this list."""

    def __init__(
        self,
        *,
        durable: bool = True,
        size: int = 3,
        groups: int = 2,
        replication: int | None = None,
        native: bool | None = None,
        wall_errors: dict[str, float] | None = None,
        real_retention: bool = False,
        zones: dict[str, str] | None = None,
        leader_placement: str = "spread",
        **settings: Any,
    ) -> None:
        """Start the cluster and wait until it is ready.

        Args:
            native: Whether the nodes use the C extension. By default, some do.
            wall_errors: System clock offset in seconds, by node.
            real_retention: Whether the settings limit the logs, instead of a few kilobytes.
            leader_placement: Unlike in production, groups have different leaders by default. That
                is the harder case for most protocols, and the leaders stay where they were elected.
            settings: Additional settings for all nodes.
        """
        fills = "max_memory" not in settings
        if self.loads is not None:
            settings = busy_settings(settings)
        self.scheduler = Scheduler("stage")
        self.cluster = Cluster(
            self.scheduler,
            size,
            groups,
            durable_mode=durable,
            replication=replication,
            settings=(("leader_placement", leader_placement), *settings.items()),
        )
        self.cluster.large_bytes = MAX_SHARED_BATCH_BYTES  # tests count log entries
        self.cluster.small_memory = False  # and may store any amount of data
        if real_retention:
            self.cluster._retention_bytes = None
        if native is not None:
            self.cluster.python_handler_nodes = set() if native else {*self.cluster.names}
        self.cluster.wall_offsets.update(wall_errors or {})
        self.cluster.zones.update(zones or {})
        if self.loads is not None:
            self.loads.append(Load(self.cluster, fills=fills))
        self.cluster.start_all()
        self.slots = SlotMap(groups)
        self.until(lambda: self.ready() and self._bootstrapped(), 10.0)
        if self.loads:
            self.loads[-1].start()

    def until(self, predicate: Callable[[], bool], limit_s: float = TIMEOUT_S) -> float:
        """Advance time until ``predicate`` holds, and return the elapsed seconds."""
        started = self.scheduler.now
        assert self.scheduler.run_until(predicate, started + limit_s), "; ".join(
            ["timed out waiting for the condition", *self.cluster.proposer_waits()]
        )
        assert self.scheduler.violations == []
        return self.scheduler.now - started

    def wait(self, seconds: float) -> None:
        """Advance time by ``seconds``."""
        self.scheduler.run(self.scheduler.now + seconds)
        assert self.scheduler.violations == []

    def ready(self) -> bool:
        """Return whether all nodes are ready and no group is changing its leader."""
        nodes = self.cluster.nodes.values()
        return self.cluster.all_ready() and all(
            replica.raft.caught_up for node in nodes for replica in node.replicas.values()
        )

    def _bootstrapped(self) -> bool:
        """Return whether the initial membership list and the budgets derived from it are
        applied.
        """
        nodes = self.cluster.nodes.values()
        members = self.node().topology.member_list
        revisions = {x.machine.settings.revision for node in nodes for x in node.replicas.values()}
        return all(x.profile.release for x in members.members) and revisions == {members.revision}

    def node(self, name: str = "n1") -> SimNode:
        return self.cluster.nodes[name]

    def result[T](self, future: asyncio.Future[T], limit_s: float = 2 * TIMEOUT_S) -> T:
        """Wait for ``future`` and return its result."""
        self.until(future.done, limit_s)
        return future.result()

    def write(self, op: Write, via: str = "n1", timeout_s: float = TIMEOUT_S) -> Result:
        node = self.node(via)
        return self.result(node.write(RequestContext(node.now() + timeout_s), op))

    def read(self, key: bytes, via: str = "n1", **options: Any) -> Result:
        node = self.node(via)
        return self.result(node.read(RequestContext(node.now() + TIMEOUT_S), key, **options))

    def stale(self, key: bytes, via: str, bound_s: float | None = None) -> Result:
        return self.read(key, via, stale=True, max_staleness=bound_s)

    def batch(
        self, ops: Sequence[Get | Write], via: str = "n1", *, atomic: bool = False
    ) -> list[Result]:
        node = self.node(via)
        return self.result(node.batch(RequestContext(node.now() + TIMEOUT_S), ops, atomic=atomic))

    def leader(self, group: int) -> str:
        self.until(lambda: self.cluster.leader(group) is not None)
        name = self.cluster.leader(group)
        assert name is not None
        return name

    def followers(self, group: int) -> list[str]:
        leader = self.leader(group)
        return [name for name in self.cluster.names if name != leader]

    def key_of(self, group: int, number: int = 0) -> bytes:
        """Return the ``number``-th test key that belongs to ``group``."""
        keys = (b"key-%d" % i for i in itertools.count())
        return next(
            itertools.islice((k for k in keys if self.slots.group_of(k) == group), number, None)
        )

    def submit(self, op: Read | Write, group: int, via: str = "n1") -> Result:
        """Submit ``op`` to ``group`` and wait for its result."""
        node = self.node(via)
        results = list[Result]()
        node.submit(RequestContext(node.now() + TIMEOUT_S), (op,), results.extend, group=group)
        self.until(lambda: bool(results))
        return results[0]

    def page(self, group: int, cursor: int = 0, count: int = 10) -> tuple[list[bytes], int]:
        """Run one ``Scan``, and return its keys and the next cursor, which is 0 at the end."""
        result = self.submit(Scan(cursor, count), group)
        return decode_keys(result.value or b""), result.number

    def scan(self, group: int, cursor: int = 0) -> list[bytes]:
        """Return all keys of ``group`` from ``cursor`` onward."""
        found, cursor = self.page(group, cursor)
        while cursor:
            more, cursor = self.page(group, cursor)
            found += more
        return found

    def lead(self, group: int, name: str) -> None:
        """Transfer the leadership of ``group`` to ``name``."""
        rafts = [replica.raft for _, replica in self.cluster.replicas(group)]
        self.until(lambda: not any(raft.transfers.active for raft in rafts))  # the balancer's
        leader = self.leader(group)
        if leader != name:
            raft = self.node(leader).replicas[group].raft
            self.until(lambda: raft.is_responsive(name))  # or the transfer would be ignored
            raft.transfers.begin(name)
            self.until(lambda: self.cluster.leader(group) == name and self.ready())

    def isolate(self, name: str) -> None:
        """Partition ``name`` from all other nodes."""
        others = [other for other in self.cluster.names if other != name]
        self.cluster.network.partition([[name], others])

    def set(self, key: bytes, value: bytes, via: str = "n1", **options: Any) -> Result:
        return self.write(Set(key, value, **options), via)
