"""A simulated cluster of real nodes that a test drives step by step."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

from jepsen_like.simulation.cluster import Cluster, SimNode
from jepsen_like.simulation.env.scheduler import Scheduler
from raftcache.cache.ops import Get, Read, Result, Scan, Set, Write, decode_keys
from raftcache.cluster.batches import LARGE_BYTES
from raftcache.cluster.service import Consistency
from raftcache.cluster.slots import SlotMap
from raftcache.cluster.topology import Topology
from raftcache.config import Member
from raftcache.raft.member_list import Founding, Profile

T = TypeVar("T")
TIMEOUT_S = 5.0


def topology_of(
    names: Sequence[str], node: str | None = None, *, groups: int, replication: int | None = None
) -> Topology:
    """As ``node`` sees it, by default the first one; all nodes have all groups unless
    ``replication`` is less."""
    members = [Member(id=name, peer=f"{name}:1", http=f"{name}:2") for name in names]
    node = node or names[0]
    me = Profile(node, f"{node}:1", f"{node}:2", memory_bytes=2**28)
    return Topology(me, members, Founding(tuple(names), groups, replication or len(names)))


class Stage:
    """Three nodes, two groups, in virtual time. Nothing happens but while a method waits."""

    def __init__(
        self,
        *,
        durable: bool = True,
        size: int = 3,
        groups: int = 2,
        replication: int | None = None,
        native: bool | None = None,
        wall_errors: dict[str, float] | None = None,
        **settings: Any,
    ) -> None:
        """``native``: whether the nodes have their parts in C; by default some do.
        ``wall_errors``: of some machines' clocks, in seconds. ``settings``: more of the nodes'."""
        self.scheduler = Scheduler("stage")
        self.cluster = Cluster(
            self.scheduler,
            size,
            groups,
            durable_mode=durable,
            replication=replication,
            settings=tuple(settings.items()),
        )
        self.cluster.large_bytes = LARGE_BYTES  # tests count log entries
        self.cluster.small_memory = False  # and store what they like
        if native is not None:
            self.cluster.in_python = set() if native else {*self.cluster.names}
        self.cluster.wall_errors.update(wall_errors or {})
        self.cluster.start_all()
        self.slots = SlotMap(groups)
        self.until(lambda: self.ready() and self._founded(), 10.0)

    def until(self, predicate: Callable[[], bool], limit_s: float = TIMEOUT_S) -> float:
        """Let time pass until ``predicate`` holds; how long that took."""
        started = self.scheduler.now
        assert self.scheduler.run_until(predicate, started + limit_s), "it did not happen in time"
        assert self.scheduler.violations == []
        return self.scheduler.now - started

    def wait(self, seconds: float) -> None:
        """Let time pass."""
        self.scheduler.run(self.scheduler.now + seconds)
        assert self.scheduler.violations == []

    def ready(self) -> bool:
        nodes = self.cluster.nodes.values()
        return len(nodes) == len(self.cluster.names) and all(n.not_ready() is None for n in nodes)

    def _founded(self) -> bool:
        """Whether what a new cluster writes by itself is applied: its members, and the budgets that
        follow from them."""
        nodes, members = self.cluster.nodes.values(), self.node().topology.member_list
        revisions = {x.machine.settings.revision for node in nodes for x in node.replicas.values()}
        return all(x.profile.release for x in members.members) and revisions == {members.revision}

    def node(self, name: str = "n1") -> SimNode:
        return self.cluster.nodes[name]

    def result(self, future: asyncio.Future[T], limit_s: float = 2 * TIMEOUT_S) -> T:
        """What the future ends with."""
        self.until(future.done, limit_s)
        return future.result()

    def write(self, op: Write, via: str = "n1", timeout_s: float = TIMEOUT_S) -> Result:
        node = self.node(via)
        return self.result(node.write(op, node.now() + timeout_s))

    def read(self, key: bytes, via: str = "n1", **how: Any) -> Result:
        node = self.node(via)
        return self.result(node.read(key, node.now() + TIMEOUT_S, **how))

    def stale(self, key: bytes, via: str, bound_s: float | None = None) -> Result:
        return self.read(key, via, consistency=Consistency.STALE, max_staleness=bound_s)

    def batch(
        self, ops: Sequence[Get | Write], via: str = "n1", *, atomic: bool = False
    ) -> list[Result]:
        node = self.node(via)
        return self.result(node.batch(ops, node.now() + TIMEOUT_S, atomic=atomic))

    def leader(self, group: int) -> str:
        self.until(lambda: self.cluster.leader(group) is not None)
        name = self.cluster.leader(group)
        assert name is not None
        return name

    def followers(self, group: int) -> list[str]:
        leader = self.leader(group)
        return [name for name in self.cluster.names if name != leader]

    def key_of(self, group: int, number: int = 0) -> bytes:
        """The ``number``-th key of ``group``."""
        keys = (b"key-%d" % i for i in itertools.count())
        return next(
            itertools.islice((k for k in keys if self.slots.group_of(k) == group), number, None)
        )

    def ask(self, op: Read | Write, group: int, via: str = "n1") -> Result:
        """What has no key, of one group."""
        node, answers = self.node(via), list[Result]()
        node.submit((op,), node.now() + TIMEOUT_S, answers.extend, group=group)
        self.until(lambda: bool(answers))
        return answers[0]

    def page(self, group: int, place: int = 0, count: int = 10) -> tuple[list[bytes], int]:
        """One step of an iteration: keys, and where to go on; 0 at the end."""
        result = self.ask(Scan(place, count), group)
        return decode_keys(result.value or b""), result.number

    def scan(self, group: int, place: int = 0) -> list[bytes]:
        """All keys from there on."""
        found, place = self.page(group, place)
        while place:
            more, place = self.page(group, place)
            found += more
        return found

    def lead(self, group: int, name: str) -> None:
        """Have ``name`` lead."""
        leader = self.leader(group)
        if leader != name:
            self.node(leader).replicas[group].raft.transfers.begin(name)
            self.until(lambda: self.cluster.leader(group) == name and self.ready())

    def isolate(self, name: str) -> None:
        """Cut ``name`` off from all others."""
        others = [other for other in self.cluster.names if other != name]
        self.cluster.network.partition([[name], others])

    def set(self, key: bytes, value: bytes, via: str = "n1", **more: Any) -> Result:
        return self.write(Set(key, value, **more), via)
