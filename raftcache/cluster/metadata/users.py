"""The replicated table of ACL users, whose contents ``server.acl`` interprets.

Group 0 stores the table separately from its keys, so the table is neither evicted nor flushed.
Every node authorizes its clients with a local copy, which it also saves in its data directory.

**Lease.** A node sends the leader of group 0 a request to confirm that its copy is up to date, and
the leader replies after a linearizable read. The copy is then valid (``current``) for
``acl_lease``, measured from the *sending* of that request on the ``boottime`` clock, which counts a
system suspend. Input from clients is processed only after ``check_lease``. A node that changes the
table notifies all other nodes and waits until they have reloaded it and have drained the requests
that it revokes (see ``routing.revocation``).

**Loss of the log.** Group 0 may restart empty, or return to an older state in a forced recovery.
Each table therefore has a version, and a node never replaces its copy with an older one. After such
a loss, the leader grants no leases until it has queried all members and has written the newest copy
back to the log.

**Clusters without ACL users** keep serving clients when group 0 is unavailable. In such a cluster,
a running node renews its own lease, any node with a valid lease may grant one to another node, and
the leader does not wait for unreachable members after a loss of the log.
"""

import asyncio
import contextlib
import hashlib
import math
import struct
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple

import structlog

from raftcache.cache.ops import DIGEST_BYTES, Result, Status, WriteUsers
from raftcache.cluster.dispatch import NodeEvent, handles
from raftcache.cluster.hint_file import HintFile
from raftcache.cluster.messages import (
    UsersAck,
    UsersChanged,
    UsersReply,
    UsersRequest,
    broadcast,
    payload,
)
from raftcache.cluster.metadata.clock import ClusterClock
from raftcache.cluster.replica.replica import Replica
from raftcache.cluster.request_context import RequestContext
from raftcache.cluster.routing.router import Router
from raftcache.cluster.topology import Topology
from raftcache.config import Settings
from raftcache.raft.repair.recovery import SKIPPED_TERMS
from raftcache.raft.transport.peers import Peers
from raftcache.runtime.buggify import buggify, mark
from raftcache.runtime.callbacks import for_each, set_result_if_pending

GROUP: Final = 0
MAX_BYTES: Final = 512 * 1024
"""Maximum size of the user table, enough for about 2,000 users."""
NO_USERS: Final = 1
"""The value of ``UserTable.version`` in a cluster that has never had ACL users."""
STARTUP_GRACE_S: Final = 2.0
"""Time after startup or lease expiration in which requests wait even for a leaderless group 0.

Peers may take a second to reconnect.
"""
ACK_TIMEOUT_S: Final = 1.0
"""Maximum time to wait for peers to acknowledge a change to the ACL user table."""
RENEWALS: Final = 5
"""Lease renewals per ``acl_lease``."""
RETRY_INTERVAL_S: Final = 0.1

_HEADER: Final = struct.Struct(">QQ")
_log = structlog.get_logger()


class UserTable(NamedTuple):
    """One version of the ACL user table. The default instance means that no version is known."""

    version: int = 0
    """Stamp of the last change, or ``NO_USERS``. It always increases."""
    term: int = 0
    """The term in which a leader last verified that no member had a newer table."""
    value: bytes = b""
    digest: bytes = b""
    """Hash of ``version``, ``term`` and ``value``."""

    @classmethod
    def create(cls, version: int, term: int, value: bytes) -> UserTable:
        digest = hashlib.sha256(_HEADER.pack(version, term) + value).digest()[:DIGEST_BYTES]
        return cls(version, term, value, digest)

    @classmethod
    def decode(cls, stored: bytes) -> UserTable:
        """Parse the result of ``encode``. Empty or corrupt input yields version 0."""
        start = DIGEST_BYTES + _HEADER.size
        if len(stored) < start:
            return cls()
        version, term = _HEADER.unpack_from(stored, DIGEST_BYTES)
        table = cls.create(version, term, stored[start:])
        return table if stored.startswith(table.digest) else cls()

    def encode(self) -> bytes:
        """Return the table in the format of ``Cache.users``."""
        return self.digest + _HEADER.pack(self.version, self.term) + self.value


class _Reader(NamedTuple):
    """A caller waiting for the leader to confirm ``request`` or a later one."""

    request: int
    deadline: float
    done: Callable[[bool], None]


class UserStore:
    """A node's copy of the user table. It is persisted only if ``file`` is given."""

    def __init__(
        self,
        peers: Peers,
        router: Router,
        replicas: Mapping[int, Replica],
        topology: Topology,
        clock: ClusterClock,
        settings: Settings,
        file: HintFile | None,
    ) -> None:
        self._runtime = peers.runtime
        self._peers = peers
        self._router = router
        self._replicas = replicas
        self._topology = topology
        self._clock = clock
        self._now = self._runtime.now
        self._boottime = self._runtime.boottime
        self._file = file
        self._lease_s = settings.acl_lease * (1.0 - settings.max_clock_drift)
        self.table = UserTable.decode(b"".join(file.read()) if file is not None else b"")
        """The newest version of the ACL user table that this node has received."""
        self.current = False
        """Whether the lease was valid at the last ``check_lease``."""
        self._grace_s = STARTUP_GRACE_S + peers.slack_s
        self.starting_until = math.inf
        self.on_change: Callable[[], None] = lambda: None
        """Called when ``table`` or ``current`` changes."""
        self._valid_until = self._renew_at = -math.inf
        """The ``boottime`` at which the lease ends, and at which its renewal is due."""
        self._has_users = self.table.version > NO_USERS
        """Whether this node or any peer has seen a user table that contains ACL users."""
        # Random, so that replies to an earlier process of this node are ignored.
        self._first_request = self._next_request = self._runtime.random.getrandbits(62)
        self._requested_at = -math.inf
        self._peer_versions: dict[str, int] = {}
        """The latest user table version reported by each connected peer."""
        self._surveyed: dict[str, int] = {}
        """The version that each peer reported in the survey, kept after a disconnect."""
        self._logged = UserTable()
        self._survey = (0, 0)
        """Term and first request ID of the latest survey of the members' tables."""
        self._writing_back = False
        self._readers: list[_Reader] = []
        self._waiting: list[tuple[float, Callable[[], None]]] = []
        self._extended_until = 0.0
        """The deadline of a change that a slow command delayed, along with those behind it."""
        self._changing = asyncio.Lock()
        self._round = 0
        self._unacknowledged: dict[str, asyncio.Future[None]] = {}
        """Peers that have not yet acknowledged this node's latest change to the user table."""
        self._draining: dict[str, asyncio.Future[None]] = {}
        """Nodes that have acknowledged that change, but still have revoked requests."""

    # -- the lease

    def check_lease(self) -> float:
        """Clear ``current`` if the lease has expired, and return the ``boottime`` of its end.

        Call this between reading client input and acting on it. A timer is not enough, because a
        process that was suspended may read its sockets before its timers run.
        """
        if self.current and self._boottime() >= self._valid_until:
            mark("ACL lease expired")
            self.current = False
            self.starting_until = self._now() + self._grace_s
            self.on_change()
        return self._valid_until

    def _renew(self, since: float) -> None:
        self._valid_until = max(self._valid_until, since + self._lease_s)
        if not self.current and self._boottime() < self._valid_until:
            self.current = True
            self.on_change()
            self._resume_waiting()

    def when_current(self, deadline: float, callback: Callable[[], None]) -> bool:
        """Call back once the lease is valid, ``deadline`` passes or no leader is expected.

        Return False, without calling back, if there is no need to wait.
        """
        if self.current or self._should_give_up(deadline):
            return False
        self._waiting.append((deadline, callback))
        return True

    def _should_give_up(self, deadline: float) -> bool:
        now = self._now()
        no_leader_expected = now >= self.starting_until and self._router.leaders.no_leader_expected(
            GROUP
        )
        return now >= deadline or no_leader_expected

    def _resume_waiting(self) -> None:
        waiting, self._waiting = self._waiting, []
        for_each(waiting, lambda each: self.when_current(*each) or each[1]())

    @handles(NodeEvent.START)
    def on_start(self) -> None:
        self.starting_until = self._now() + self._grace_s

    @handles(NodeEvent.TIMER)
    def on_timer(self) -> None:
        """Renew the lease, restore a lost table and end waits."""
        self.check_lease()
        now = self._now()
        renewal_due = self._has_users and self._boottime() >= self._renew_at
        if self.current and not (self._topology.control_due or self._readers or renewal_due):
            return
        self._adopt_logged()
        was_current = self._valid_until > -math.inf
        if was_current and not self._has_users and (self.current or now >= self.starting_until):
            self._renew(self._boottime())
        if (leader := self._leader) is not None and not self._is_complete(leader):
            self._write_back(leader)
        else:
            self._surveyed.clear()
        should_request = self._readers or self._needs_replies or renewal_due
        if should_request and now - self._requested_at >= RETRY_INTERVAL_S:
            self._send_request()
        self._end_readers(lambda reader: self._should_give_up(reader.deadline), confirmed=False)
        self._resume_waiting()

    # -- requests and replies

    @property
    def _needs_replies(self) -> bool:
        """Whether all nodes, not only the leader, should reply to a ``UsersRequest``."""
        if not self.current or self._newest_version > self.table.version:
            return True
        return (leader := self._leader) is not None and not self._is_complete(leader)

    @property
    def _newest_version(self) -> int:
        return max([self.table.version, *self._peer_versions.values()])

    def _request(self) -> UsersRequest:
        self._next_request += 1
        version, _, _, digest = self.table
        return UsersRequest(
            self._next_request - 1, self._boottime(), version, digest, self._needs_replies
        )

    def _send_request(self) -> None:
        request = self._request()
        self._requested_at = self._now()
        broadcast(self._peers, request)
        self._confirm_as_leader(self._topology.node, request)

    @handles(NodeEvent.PEER_UP)
    def on_up(self, node: str) -> None:
        """Report the version of this node's user table to a newly connected peer."""
        self._peers.send(node, payload(self._request()))

    @handles(NodeEvent.PEER_DOWN)
    def on_down(self, node: str) -> None:
        self._peer_versions.pop(node, None)
        if node in self._draining:
            set_result_if_pending(self._draining[node], None)

    def _note_version(self, node: str, version: int) -> None:
        self._peer_versions[node] = version
        self._has_users = self._has_users or version > NO_USERS

    @handles(UsersRequest)
    def on_request(self, node: str, request: UsersRequest) -> None:
        self._note_version(node, request.version)
        # A node with entries that a forced recovery has discarded disconnects before it replies.
        self._surveyed[node] = request.version
        if request.all_reply:
            self.check_lease()
            table = self._adopt_logged()
            stored = table.encode() if table.version > request.version else None
            no_users = self.current and not self._has_users
            reply = UsersReply(request.id, request.sent, table.version, stored, no_users=no_users)
            self._peers.send(node, payload(reply))
        self._confirm_as_leader(node, request)

    @handles(UsersReply)
    def on_reply(self, node: str, reply: UsersReply) -> None:
        """Adopt a newer table, and renew the lease if the reply confirms the local copy."""
        if not self._first_request <= reply.id < self._next_request:
            return
        self.check_lease()
        if node != self._topology.node:
            self._note_version(node, reply.version)
            if reply.id >= self._survey[1]:
                self._surveyed[node] = reply.version
        confirms = reply.confirmed and reply.version >= self.table.version
        if reply.table is not None and (confirms or reply.version > self.table.version):
            self._adopt(UserTable.decode(reply.table))
        if confirms:
            self._has_users = self._newest_version > NO_USERS
            self._renew_at = max(self._renew_at, reply.sent + self._lease_s / RENEWALS)
            self._renew(reply.sent)
            self._end_readers(lambda reader: reader.request <= reply.id, confirmed=True)
        elif reply.no_users and not self._has_users:
            self._renew(reply.sent)

    def _adopt(self, table: UserTable) -> None:
        if table.digest == self.table.digest:
            return
        self.table = table
        self._has_users = self._has_users or table.version > NO_USERS
        if self._file is not None:
            self._file.write([table.encode()])
        self.on_change()

    def _adopt_logged(self) -> UserTable:
        """Adopt any newer table from the local replica of group 0, and return ``table``."""
        if (replica := self._replicas.get(GROUP)) is not None:
            logged = self._table_of(replica)
            if logged.version > self.table.version:
                self._adopt(logged)
        return self.table

    def _table_of(self, replica: Replica) -> UserTable:
        stored = replica.machine.cache.users
        if stored[:DIGEST_BYTES] != self._logged.digest:
            self._logged = UserTable.decode(stored)
        return self._logged

    # -- the leader of group 0

    @property
    def _leader(self) -> Replica | None:
        replica = self._replicas.get(GROUP)
        return replica if replica is not None and replica.raft.leader_ready else None

    def _confirm_as_leader(self, node: str, request: UsersRequest) -> None:
        if (leader := self._leader) is not None:
            leader.raft.confirm_read(partial(self._send_confirmation, leader, node, request))

    def _send_confirmation(
        self, leader: Replica, node: str, request: UsersRequest, is_leader: bool
    ) -> None:
        if not (is_leader and self._is_complete(leader)) or buggify("user lease not confirmed"):
            return
        table = self._table_of(leader)
        stored = None if table.digest == request.digest else table.encode()
        reply = UsersReply(request.id, request.sent, table.version, stored, confirmed=True)
        if node == self._topology.node:
            self.on_reply(node, reply)
        else:
            self._peers.send(node, payload(reply))

    def _is_verified(self, leader: Replica) -> bool:
        """Return whether the logged table can be trusted without a survey.

        A loss of the log is detectable: a group that restarts empty has no table, and a forced
        recovery advances the term at least ``SKIPPED_TERMS`` beyond the table's term.
        """
        table = self._table_of(leader)
        return table.version > 0 and leader.raft.log.term - table.term < SKIPPED_TERMS

    def _is_complete(self, leader: Replica) -> bool:
        """Return whether the logged table is at least as new as every member's copy."""
        return self._is_verified(leader) and self._table_of(leader).version >= self._newest_version

    def awaited_members(self) -> list[str]:
        """Return the nodes that this leader's survey still waits for, if one is needed."""
        leader = self._leader
        peers = self._peers
        if leader is None or self._is_verified(leader):
            return []
        if self._survey[0] != leader.raft.log.term:
            self._survey = leader.raft.log.term, self._next_request
            self._surveyed.clear()
        nodes = {*filter(peers.connected, peers.connected_nodes)}
        if self._has_users or not self.table.version:
            # A member without a release has never connected to this cluster.
            listed = self._topology.listed.items()
            nodes |= {x for x, entry in listed if entry.profile.release and not entry.remove_up_to}
        nodes.discard(self._topology.node)
        return sorted(
            node for node in nodes if self._surveyed.get(node, math.inf) > self.table.version
        )

    def _write_back(self, leader: Replica) -> None:
        """Write the newest copy back to the log once the survey is complete."""
        if self.awaited_members() or self._newest_version > self.table.version:
            return
        if self._writing_back or not self._peers.membership.cluster_id:
            return
        logged = self._table_of(leader)
        version = max(self.table.version, NO_USERS)
        table = UserTable.create(version, leader.raft.log.term, self.table.value)

        def on_written(results: Sequence[Result]) -> None:
            self._writing_back = False
            if results[0].status is Status.OK:
                if version > max(logged.version, NO_USERS):
                    mark("lost ACL user table restored")
                    _log.warning("restored the user table that group 0 had lost", version=version)
                self._send_request()

        self._writing_back = True
        op = WriteUsers(logged.digest, table.encode())
        self._router.submit(RequestContext(self._now() + self._lease_s), (op,), on_written, GROUP)

    # -- reading and changing

    def _read(self, deadline: float, done: Callable[[bool], None]) -> None:
        """Request the leader's confirmation that the table is current.

        ``done`` receives whether it arrived. Replies to earlier requests do not count.
        """
        self._readers.append(_Reader(self._next_request, deadline, done))
        self._send_request()

    def _end_readers(self, predicate: Callable[[_Reader], bool], *, confirmed: bool) -> None:
        ended = [*filter(predicate, self._readers)]
        self._readers = [reader for reader in self._readers if reader not in ended]
        for_each(ended, lambda reader: reader.done(confirmed))

    async def _refresh(self, deadline: float) -> bool:
        """Bring ``table`` up to date. Return False if that fails before the deadline."""
        if self._now() >= deadline:
            return False
        future: asyncio.Future[bool] = self._runtime.future()
        self._read(deadline, partial(set_result_if_pending, future))
        try:
            return await asyncio.wait_for(future, deadline - self._now())
        except TimeoutError:
            return False

    async def change(
        self, context: RequestContext, transform: Callable[[UserTable], Awaitable[bytes]]
    ) -> Result:
        """Replace the ACL user table with the result of ``transform``, and wait until all connected
        nodes enforce the new table.

        ``transform`` is called again if another node changed the table concurrently.
        """
        # The change may revoke its own caller, so ``transform`` checks for a revocation instead.
        context = RequestContext(context.deadline, context.extensible)
        async with self._changing:
            result = Result(Status.PRECONDITION_FAILED)
            while result.status is Status.PRECONDITION_FAILED:
                result = await self._attempt(context, transform)
            if result.status is Status.OK:
                await self._notify_peers()
            return result

    async def _attempt(
        self, context: RequestContext, transform: Callable[[UserTable], Awaitable[bytes]]
    ) -> Result:
        context.extend(self._extended_until)
        deadline = context.deadline
        if not await self._refresh(deadline):
            return Result(Status.UNAVAILABLE)
        before = self.table
        value = await transform(before)
        if len(value) > MAX_BYTES:
            return Result(Status.TOO_LARGE)
        if value == before.value:
            return Result(Status.OK)
        version = max(before.version + 1, self._clock.stamp_us())
        op = WriteUsers(before.digest, UserTable.create(version, before.term, value).encode())
        future: asyncio.Future[Sequence[Result]] = self._runtime.future()
        self._router.submit(context, (op,), partial(set_result_if_pending, future), GROUP)
        results = await future
        if context.deadline > deadline:
            self._extended_until = context.deadline
        return results[0]

    async def _notify_peers(self) -> None:
        mark("ACL change committed")
        self._round += 1
        peers = self._peers
        timeout_s = ACK_TIMEOUT_S + self._peers.slack_s
        deadline = self._now() + timeout_s
        nodes = [*filter(peers.connected, peers.connected_nodes)]
        self._unacknowledged = {node: self._runtime.future() for node in nodes}
        for node in nodes:
            peers.send(node, payload(UsersChanged(self._round)))
        self._has_users = True
        await self._refresh(self._runtime.now() + self._lease_s)
        await self._wait_for(self._unacknowledged, deadline)
        revocations = self._router.revocations
        drained = self._draining[self._topology.node] = self._runtime.future()
        revocations.when_drained(partial(set_result_if_pending, drained, None))
        await self._wait_for(self._draining, self._now() + revocations.timeout_s + timeout_s)

    async def _wait_for(self, futures: dict[str, asyncio.Future[None]], deadline: float) -> None:
        """Wait for ``futures`` until ``deadline``, then remove them."""
        for future in futures.values():
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(future, deadline - self._now())
        futures.clear()

    @handles(UsersChanged)
    def on_changed(self, node: str, message: UsersChanged) -> None:
        """Reload the user table after a change on ``node``, then acknowledge it."""
        mark("ACL change announced by a peer")
        self._has_users = True

        def acknowledge(confirmed: bool) -> None:
            if confirmed:
                revocations = self._router.revocations
                self._peers.send(node, payload(UsersAck(message.round, revocations.draining)))
                if revocations.draining:
                    revocations.when_drained(partial(self._send_drained, node, message.round))

        self._read(self._now() + self._lease_s, acknowledge)

    def _send_drained(self, node: str, round_number: int) -> None:
        self._peers.send(node, payload(UsersAck(round_number)))

    @handles(UsersAck)
    def on_ack(self, node: str, message: UsersAck) -> None:
        if message.round != self._round:
            return
        if node in self._draining:
            set_result_if_pending(self._draining[node], None)
        elif node in self._unacknowledged:
            if message.draining:
                self._draining[node] = self._runtime.future()
            set_result_if_pending(self._unacknowledged[node], None)
