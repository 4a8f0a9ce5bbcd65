"""Collection of a usage report from all nodes.

Each node reports the requests of its own clients, and the evictions that it applied as a leader.
The collecting node assigns the keys of each group to one replica, preferably the leader. No quorum
is needed. Nodes compute their parts one at a time, as background work.
"""

import asyncio
from collections import deque
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Final

from raftcache.cache.keyspace.ring import owner_of
from raftcache.cluster.dispatch import NodeEvent, handles
from raftcache.cluster.messages import UsageQuery, UsageReply, payload
from raftcache.cluster.replica.replica import Replica
from raftcache.cluster.topology import Topology
from raftcache.cluster.usage.summary import MAX_ROWS, Summary
from raftcache.cluster.usage.traffic import Traffic
from raftcache.raft.transport.peers import Peers
from raftcache.runtime.effects import Runtime, statistical_random

TIMEOUT_S: Final = 2.0
INTERVAL_S: Final = 0.25
"""Minimum time between the reports that a node starts. Equal requests share the next one."""
MAX_WAITING: Final = 8
MAX_JOBS: Final = 64
POINTS: Final = 512
"""Number of keys that a node samples from all its groups."""
ROWS_PER_STEP: Final = 64


@dataclass
class Report:
    summary: Summary
    done: asyncio.Future[None]
    missing_nodes: set[str] = field(default_factory=set)
    missing_groups: set[int] = field(default_factory=set)


class UsageReporter:
    def __init__(
        self, runtime: Runtime, peers: Peers, topology: Topology, replicas: Mapping[int, Replica]
    ) -> None:
        self._runtime = runtime
        self._peers = peers
        self._topology = topology
        self._replicas = replicas
        self.traffic = Traffic(statistical_random(topology.node), runtime.now())
        self._waiting: dict[tuple[bytes, tuple[bytes, ...]], Report] = {}
        self._running: dict[int, Report] = {}
        self._next_start = runtime.now()
        self._jobs: deque[tuple[float, Iterator[bool]]] = deque()
        """This node's parts of reports, with their deadlines."""

    @handles(NodeEvent.CONTROL)
    def on_timer(self) -> None:
        self.traffic.advance(self._runtime.now())
        for group in self._replicas:
            self.on_group_change(group)

    def on_group_change(self, group: int) -> None:
        """Sample the group's evictions only on its leader, and not while that replays its log."""
        if (replica := self._replicas.get(group)) is not None:
            for table in replica.machine.cache.tables:
                table.on_eviction = self.traffic.on_eviction if replica.raft.leader_ready else None
                table.unreported_evictions = self.traffic.evictions.gap()

    # -- the collecting node

    def request(self, prefix: bytes, scopes: tuple[bytes, ...]) -> Report | None:
        """Return a report that has yet to start, or None if too many are waiting."""
        runtime = self._runtime
        subject = (prefix, scopes)
        if subject not in self._waiting and len(self._waiting) < MAX_WAITING:
            # A random ID cannot match a reply to an earlier process, which had other scopes.
            summary = Summary(runtime.random.getrandbits(63), prefix)
            self._waiting[subject] = Report(summary, runtime.future())
            if len(self._waiting) == 1:
                runtime.call_later(max(0.0, self._next_start - runtime.now()), self._start_next)
        return self._waiting.get(subject)

    def _start_next(self) -> None:
        """Wait for this node's part of the last report, or a backlog would time out all reports."""
        self._next_start = self._runtime.now() + INTERVAL_S
        if not any(self._topology.node in each.missing_nodes for each in self._running.values()):
            self._start(*next(iter(self._waiting)))
        if self._waiting:
            self._runtime.call_later(INTERVAL_S, self._start_next)

    def _start(self, prefix: bytes, scopes: tuple[bytes, ...]) -> None:
        topology = self._topology
        report = self._waiting.pop((prefix, scopes))
        query_id = report.summary.usage.id
        self._running[query_id] = report
        report.missing_nodes.update(topology.listed, (topology.node,))
        reachable = filter(self._is_reachable, sorted(report.missing_nodes))
        queries = {node: UsageQuery(query_id, prefix, scopes) for node in reachable}
        for group, arc in enumerate(topology.slots.arcs):
            report.missing_groups.add(group)
            for node in (topology.leaders[group], *topology.placement[group]):
                if node in queries:
                    queries[node].arcs.append(arc)
                    break
        self.on_query(topology.node, queries.pop(topology.node))
        for node, query in queries.items():
            self._peers.send(node, payload(query))
        self._runtime.call_later(TIMEOUT_S + self._peers.slack_s, partial(self._end, query_id))

    def _is_reachable(self, node: str) -> bool:
        return node == self._topology.node or self._peers.connected(node)

    @handles(UsageReply)
    def on_reply(self, node: str, reply: UsageReply) -> None:
        report = self._running.get(reply.id)
        if report is not None and node in report.missing_nodes:
            report.missing_nodes.remove(node)
            report.missing_groups.difference_update(reply.groups)
            report.summary.merge(reply)
            report.summary.trim()
            if not any(map(self._is_reachable, report.missing_nodes)):
                self._end(reply.id)

    def _end(self, query_id: int) -> None:
        if (report := self._running.pop(query_id, None)) is not None:
            report.done.set_result(None)

    # -- every node

    @handles(UsageQuery)
    def on_query(self, node: str, query: UsageQuery) -> None:
        if len(self._jobs) < MAX_JOBS:
            deadline = self._runtime.now() + TIMEOUT_S + self._peers.slack_s
            self._jobs.append((deadline, self._reply_to(node, query)))
            self._runtime.background.run(self._step)

    def _step(self) -> bool:
        deadline, steps = self._jobs[0]
        if self._runtime.now() > deadline or not next(steps, False):
            self._jobs.popleft()
        return bool(self._jobs)

    def _reply_to(self, node: str, query: UsageQuery) -> Iterator[bool]:
        summary = Summary(query.id, query.prefix)
        for samples in self.traffic.samples(self._runtime.now()):
            for scope in query.scopes:
                summary.add_traffic(scope, *samples)
            summary.trim()
            yield True
        for arc in query.arcs:
            replica = self._replicas.get(owner_of(arc))
            if replica is None or replica.arc != arc or replica.raft.fail_stop.stop is not None:
                continue
            machine = replica.machine
            points = POINTS // len(query.arcs)
            steps = summary.add_keys(query.scopes, machine.cache, points)
            while [*islice(steps, ROWS_PER_STEP)]:
                summary.trim()
                yield True
            if replica.machine is machine and replica.arc == arc:
                summary.usage.groups.append(replica.id)
        summary.trim(MAX_ROWS)
        if node == self._topology.node:
            self.on_reply(node, summary.usage)
        else:
            self._peers.send(node, payload(summary.usage))
