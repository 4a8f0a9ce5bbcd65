"""``Node``: one node of the cluster, put together from its parts.

Read from top to bottom: the parts in the order in which they need each other, then what happens
every half heartbeat, when a message comes, when a connection changes, and when clients ask.
``server.front_ends`` has its ports for clients, ``cli.process`` runs it as a process.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import partial
from typing import Any, Final

import structlog

from raftcache.cache.command_batch import CommandBatch
from raftcache.cache.ops import (
    RELEASE,
    Atomic,
    Configure,
    Get,
    Once,
    Read,
    ReadUnchanged,
    Result,
    Status,
    Write,
)
from raftcache.cache.table import BEST, Table
from raftcache.cluster.balancer import Balancer
from raftcache.cluster.batches import Finish, HungUp
from raftcache.cluster.clock import ClusterClock
from raftcache.cluster.graceful_stop import GracefulStop
from raftcache.cluster.messages import (
    AskTime,
    Demand,
    Forward,
    ForwardReply,
    Keep,
    Kind,
    Leave,
    LeaveReply,
    Load,
    Names,
    Scripts,
    Time,
    Touches,
    decode_payload,
    payload,
)
from raftcache.cluster.overview import Overviews
from raftcache.cluster.replica import Replica, ReplicaOptions
from raftcache.cluster.router import Router
from raftcache.cluster.script_cache import ScriptFile, ScriptStore
from raftcache.cluster.service import ClusterStatus, Consistency, Overview
from raftcache.cluster.service_names import ServiceNames
from raftcache.cluster.status import StatusPage
from raftcache.cluster.topology import Topology
from raftcache.cluster.touches import TokenBucket
from raftcache.cluster.transactions import Transactions, as_one, each_of
from raftcache.config import Settings
from raftcache.native import core
from raftcache.raft.log import Log
from raftcache.raft.messages import ClusterId, NodeMessage
from raftcache.raft.options import RaftOptions
from raftcache.raft.peers import PeerOptions, Peers
from raftcache.runtime.counters import GroupMetrics
from raftcache.runtime.effects import Cancellable, Runtime
from raftcache.server.metrics import Metrics
from raftcache.storage.data_directory import DATA_FORMAT, DataDirectory, Identity

RECENT_LOG_BYTES: Final = 1024 * 1024
"""Bytes of log that all groups of a node together keep in memory although every replica has it.
This much fits into a processor's cache."""

_READ_KINDS: Final = {
    Consistency.LINEARIZABLE: Kind.READ,
    Consistency.LEASE: Kind.LEASE_READ,
    Consistency.STALE: Kind.STALE_READ,
}
_log = structlog.get_logger()


class Node:
    """One node of the cluster: the ``Service`` of its clients, the ``Host`` of its replicas, and
    the ``PeerEvents`` of its connections. The constructor reads the data directory, and raises
    ``StorageError`` or ``CorruptJournalError`` when that cannot be used."""

    replica_type = Replica

    def __init__(self, settings: Settings, runtime: Runtime) -> None:
        self.settings, self.runtime = settings, runtime
        self.name, self.durable = settings.node, settings.data_dir is not None
        self.now, self.turn = runtime.now, runtime.turn
        self.topology = Topology(
            settings.node, settings.members, settings.groups, settings.replication
        )
        self._data = self._open_data()
        self.peers = self._make_peers()
        self.replicas: dict[int, Replica] = {}
        self.clock = ClusterClock(runtime, self.peers, self.topology, self.replicas)
        self.wall = self.clock.now
        self.touches = TokenBucket(settings.touch_interval)
        for group, nodes in enumerate(self.topology.placement):
            if self.name in nodes:
                self._add_replica(group)
        metrics = {group: GroupMetrics() for group in range(self.topology.groups)}
        self.group_metrics = metrics | {group: r.metrics for group, r in self.replicas.items()}
        self.router = Router(
            runtime, self.peers, self.topology, self.replicas, self.group_metrics, settings
        )
        self.transactions = Transactions(runtime, self.topology.slots, self.replicas, self.router)
        self.balancer = Balancer(
            runtime, self.peers, self.topology, self.replicas, settings.leaders
        )
        file = None if self._data is None else ScriptFile(runtime, self._data.scripts)
        self.scripts = ScriptStore(self.peers, file)
        self.names = ServiceNames(self.peers)
        self._status = StatusPage(
            self.peers, self.topology, self.replicas, self.balancer, self.clock, self._id_stored
        )
        self.metrics = Metrics(self.status, self.group_metrics)
        self.overviews = Overviews(
            runtime, self.peers, self.topology, self.replicas, self.not_ready, self.metrics.asked
        )
        self.graceful_stop = GracefulStop(
            settings, runtime, self.peers, self.replicas, self.balancer
        )
        self._timer: Cancellable | None = None

    @property
    def native(self) -> bool:
        """Whether the busiest parts are in C."""
        return core is not None

    # -- parts

    def _open_data(self) -> DataDirectory | None:
        settings = self.settings
        if settings.data_dir is None:
            return None
        return DataDirectory(self.runtime, str(settings.data_dir.absolute()), self.identity)

    @property
    def identity(self) -> Identity:
        """The owner that the node's data directory has to name."""
        topology, cluster = self.topology, self.settings.cluster
        return Identity(DATA_FORMAT, cluster, self.name, topology.digest, topology.layout)

    def _make_peers(self) -> Peers:
        settings, addresses = self.settings, self.topology.addresses("peer")
        del addresses[self.name]
        options = PeerOptions(
            self.name,
            settings.cluster,
            self.topology.digest,
            addresses,
            (settings.secret or "").encode(),
            settings.max_frame,
        )
        if self._data is None:
            return Peers(self.runtime, options, self)
        file = self._data.members
        peers = Peers(
            self.runtime, options, self, file.remembered, file.write_soon, file.when_durable
        )
        # The start must be on disk before any other node hears of it.
        file.write(peers.membership.remembered)
        return peers

    def _add_replica(self, group: int) -> None:
        options = self._replica_options()
        replica = self.replica_type(group, self, self._journal(group), options)
        self.replicas[group], self.peers.groups[group] = replica, replica.raft.on_message

    def _journal(self, group: int) -> Log:
        return Log() if self._data is None else self._data.group_log(group)

    def _replica_options(self) -> ReplicaOptions:
        settings = self.settings
        # The largest number of replicas on any node, not the number on this one: the budget of a
        # group must not depend on which node leads it.
        hosted = self.topology.most_hosted
        # ``max_memory`` limits the process, so the memory for logs is not available for entries.
        available = max(settings.max_memory - settings.log_retention, settings.max_memory // 2)
        configure = Configure(
            budget_bytes=available // hosted,
            policy=settings.policy,
            session_ttl_ms=int(settings.session_ttl * 1000),
            max_sessions=settings.max_sessions,
            keep=tuple(sorted(prefix.encode() for prefix in settings.keep)),
            release=RELEASE,
        )
        raft = RaftOptions(
            heartbeat_s=settings.heartbeat_interval,
            election_timeout_s=settings.election_timeout,
            lease_s=settings.lease_duration,
            lease_reads=settings.reads == "lease",
            max_clock_drift=settings.max_clock_drift,
            log_retention_bytes=max(64 * 1024, settings.log_retention // hosted),
            log_recent_bytes=max(64 * 1024, RECENT_LOG_BYTES // hosted),
        )
        return ReplicaOptions(
            configure,
            raft,
            settings.touch_interval,
            settings.max_in_flight,
            table_type=BEST if self.native else Table,
        )

    def _id_stored(self) -> bool:
        return self._data is None or bool(self._data.members.durable.cluster_id)

    # -- lifecycle

    async def start(self) -> None:
        """Connect to the other nodes and take part in the groups. Raises ``OSError`` when the
        address is taken."""
        await self.peers.start(*self.settings.peer_listen)
        self._on_timer()

    def close(self) -> None:
        """Stop taking part. Every waiting request gets an answer."""
        self.balancer.stopping = True
        if self._timer is not None:
            self._timer.cancel()
        self.router.close()
        self.peers.stop()
        for replica in self.replicas.values():
            replica.close()
        if self._data is not None:
            self._data.close()

    def _on_timer(self) -> None:
        """Every half heartbeat."""
        self._timer = self.runtime.call_later(self.settings.heartbeat_interval / 2, self._on_timer)
        for replica in self.replicas.values():
            replica.on_timer()
        if self.peers.survivor and not any(
            r.raft.recovery.survivor for r in self.replicas.values()
        ):
            self.peers.survivor = False
        if 0 in self.replicas:
            self.peers.join_cluster(self.replicas[0].machine.settings.cluster_id)
        self.clock.on_timer()
        self.router.on_timer()
        self.transactions.on_timer()
        self.overviews.on_timer()
        self.balancer.on_timer(
            self.router.taken, self.metrics.resp.routed, lambda: self.not_ready() is None
        )

    # -- for replicas (``Host``)

    def on_group_change(self, group: int) -> None:
        """The leader of ``group``, or whether that is ready, has changed."""
        self.router.on_change(group)
        self.balancer.on_change(group)

    def cluster_id(self) -> str:
        """The cluster's id, for the log of the first group. A new cluster gets a random one, once
        all members are up: who comes later without data has to hear it from a majority."""
        known = self.peers.membership.cluster_id
        if known or not all(map(self.peers.connected, self.peers.options.addresses)):
            return known
        return self.runtime.random.randbytes(8).hex()

    # -- connections (``PeerEvents``)

    def on_message(self, node: str, message: NodeMessage) -> None:
        """A message that does not belong to a Raft group. Raises ``WireError`` when it is
        malformed."""
        if isinstance(message, ClusterId):
            self.peers.hear_cluster_id(message.id)
            return
        match decode_payload(message.data):
            case Forward() as told:
                self.router.on_forward(node, told)
            case ForwardReply() as told:
                self.router.on_reply(node, told)
            case Touches() as told:
                if told.group in self.replicas:
                    self.replicas[told.group].touch(told.keys)
            case Demand() as told:
                self.balancer.preferred.on_demand(node, told)
            case Keep() as told:
                self.balancer.keep(told.group)
            case Scripts() as told:
                self.scripts.hear(told)
            case Names() as told:
                self.names.hear(told)
            case AskTime() as told:
                self.clock.on_question(node, told)
            case Time() as told:
                self.clock.on_answer(told)
            case Load() as told:
                self.overviews.on_load(node, told)
                for group in told.led:
                    self.router.leaders.on_led(node, group.id, group.term)
            case Leave():
                self.peers.send(node, payload(self.graceful_stop.reply()))
            case LeaveReply() as told:
                self.graceful_stop.on_reply(node, told)

    def _shared_with(self, node: str) -> list[Replica]:
        """The replicas here of groups that ``node`` also has."""
        placement = self.topology.placement
        return [replica for group, replica in self.replicas.items() if node in placement[group]]

    def on_up(self, node: str) -> None:
        """There is a new connection to ``node``."""
        _log.info("peer connected", peer=node)
        self.peers.send(node, payload(self.scripts.everything()))
        self.peers.send(node, payload(self.names.everything()))
        self.clock.on_up(node)
        for replica in self._shared_with(node):
            replica.raft.on_up(node)

    def on_down(self, node: str) -> None:
        """The connection to ``node`` ended."""
        _log.info("peer disconnected", peer=node)
        for replica in self._shared_with(node):
            replica.raft.on_down(node)
        self.router.on_down(node)
        self.balancer.preferred.on_down(node)
        self.graceful_stop.on_down(node)
        self.overviews.on_down(node)

    def on_congested(self, node: str, congested: bool) -> None:
        """The connection to ``node`` is full, or has room again."""
        for replica in self._shared_with(node):
            replica.raft.on_congested(node, congested)
        self.router.forwarder.on_congested(node, congested)

    def on_start_known(self) -> None:
        """The others know that this node has started: its replicas may vote and acknowledge."""
        for replica in self.replicas.values():
            replica.raft.on_durable()

    def on_lost_state(self) -> bool:
        """The data directory is older than votes and entries that this node has acknowledged since,
        or another process has run as this node. Every replica recovers from the others. Returns
        whether all of them have noted that on disk, so that a restart goes on with it."""
        _log.error(
            "this node's data are an earlier state of it, from a copy perhaps: recovering from the"
            " others what it has acknowledged since"
        )
        remembered = [replica.raft.recovery.recover() for replica in self.replicas.values()]
        return all(remembered)

    # -- clients (``Service``)

    def draw(self) -> int:
        return self.runtime.random.getrandbits(63)

    def submit(
        self,
        ops: Sequence[Read | Write],
        deadline: float,
        finish: Finish,
        *,
        group: int | None = None,
        consistency: Consistency = Consistency.LINEARIZABLE,
        max_staleness: float | None = None,
    ) -> None:
        self.router.submit(ops, deadline, finish, group, max_staleness, _READ_KINDS[consistency])

    def submit_batch(
        self, group: int, ops: CommandBatch, hung_up: HungUp, deadline: float, finish: Finish
    ) -> None:
        if group not in self.replicas and type(ops[len(ops) - 1]) is ReadUnchanged:
            finish = partial(self._note_version, group, finish)
        self.router.submit_batch(group, ops, hung_up, deadline, finish)

    def _note_version(self, group: int, finish: Finish, results: Sequence[Result]) -> None:
        """Without a replica, only answers tell the version of a group (``known_versions``)."""
        self.transactions.note_version(group, results[len(results) - 1].version)
        finish(results)

    def atomically(self, op: Atomic | Once, deadline: float, finish: Finish) -> None:
        self.transactions.begin(op, deadline, finish)

    def known_versions(self) -> list[int]:
        return [self.transactions.version_of(group) for group in range(self.topology.groups)]

    def note_hung_up(self, finish: Finish) -> None:
        self.router.note_hung_up(finish)

    def _future(self) -> tuple[asyncio.Future[Result], Finish]:
        """A future, and a ``finish`` for ``submit`` that sets its result, for requests with one
        operation."""
        future: asyncio.Future[Result] = self.runtime.future()

        def finish(results: Sequence[Result]) -> None:
            if not future.done():
                future.set_result(results[0])

        return future, finish

    def write(self, op: Write, deadline: float) -> asyncio.Future[Result]:
        future, finish = self._future()
        self.submit((op,), deadline, finish)
        return future

    def read(
        self,
        key: bytes,
        deadline: float,
        consistency: Consistency = Consistency.LINEARIZABLE,
        max_staleness: float | None = None,
    ) -> asyncio.Future[Result]:
        future, finish = self._future()
        how: Any = {"consistency": consistency, "max_staleness": max_staleness}
        self.submit((Get(key),), deadline, finish, **how)
        return future

    def batch(
        self, ops: Sequence[Get | Write], deadline: float, *, atomic: bool = False
    ) -> asyncio.Future[list[Result]]:
        future: asyncio.Future[list[Result]] = self.runtime.future()

        def finish(results: Sequence[Result]) -> None:
            if not future.done():
                future.set_result(list(results))

        if atomic and len(ops) > 1:
            whole, count = as_one(ops), len(ops)
            self.atomically(whole, deadline, lambda results: finish(each_of(results[0], count)))
        else:
            self.submit(ops, deadline, finish)
        return future

    def leaderless(self, group: int) -> bool:
        return self.router.leaderless(group)

    def cut_off(self) -> bool:
        groups = self.replicas or range(self.topology.groups)
        return all(map(self.router.leaders.hopeless, groups))

    def advertised_leader(self, group: int) -> str | None:
        return self.balancer.advertised_leader(group)

    def advertised_groups(self, *, recently: bool = False) -> Sequence[int]:
        return self.balancer.advertised_groups(recently=recently)

    def status(self) -> ClusterStatus:
        return self._status.status()

    def not_ready(self) -> str | None:
        return self._status.not_ready()

    def overview(self) -> Overview:
        return self.overviews.overview()

    def transfer(self, group: int, target: str | None, deadline: float) -> asyncio.Future[Result]:
        future, finish = self._future()
        nodes = self.topology.placement[group] if 0 <= group < self.topology.groups else ()
        if not nodes or (target is not None and target not in nodes):
            finish((Result(Status.NOT_FOUND),))
        else:
            if target == self.name:
                self.balancer.keep(group)
            elif target is not None:
                self.peers.send(target, payload(Keep(group)))
            self.router.transfer(group, target or "", deadline, finish)
        return future

    def force_recovery(self) -> list[int]:
        groups = [
            group for group, replica in self.replicas.items() if replica.raft.recovery.survive()
        ]
        if groups:
            _log.warning(
                "an operator declared that what is here is all that is left", groups=groups
            )
            self.peers.survivor = True
        return groups
