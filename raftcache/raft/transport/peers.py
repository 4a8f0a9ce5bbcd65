"""Peer connections. Each pair of nodes shares one connection for the messages of all groups.

The node with the smaller ID dials. It may not know the other node or its address, so while there is
no connection, the other node sends *dial-back requests*: it connects, reports its ID and address,
and disconnects. A connection is live once both sides have authenticated (see ``secure_stream``),
verified that they belong to the same cluster, and persisted each other's incarnation (see
``identity``).

A newer connection replaces an older one, but a second process with the same node ID is rejected
while the first is alive. A silent connection is closed.
"""

from collections import Counter
from collections.abc import Callable, Collection
from typing import Final, NamedTuple, Protocol

import structlog

from raftcache.common.network_errors import describe_address_error
from raftcache.raft import messages as wire
from raftcache.raft.member_list import MemberList
from raftcache.raft.messages import GroupMessage, Message, WireError
from raftcache.raft.reads.rounds import ReadRounds
from raftcache.raft.replication.batching import DispatchWindow
from raftcache.raft.transport.addresses import AddressBook
from raftcache.raft.transport.handshake import Handshake
from raftcache.raft.transport.identity import Membership, MembershipState
from raftcache.raft.transport.link import (
    HANDSHAKE_TIMEOUT_S,
    LOADING_REASON,
    NOT_CONNECTED_REASON,
    PeerLink,
)
from raftcache.raft.transport.secure_stream import PeerAuthError
from raftcache.runtime import cluster_version
from raftcache.runtime.buggify import buggify, mark
from raftcache.runtime.effects import Cancellable, Listener, Runtime
from raftcache.runtime.mutual_tls import Tls
from raftcache.runtime.tick import SEND

DIAL_BACKOFF_MIN_S: Final = 0.02
DIAL_BACK_BACKOFF_MIN_S: Final = 0.1
"""Initial delay before a dial-back request. The peer usually dials within this time."""
DIAL_BACKOFF_MAX_S: Final = 0.25
MAX_HANDSHAKES: Final = 64
"""Maximum number of unauthenticated incoming connections.

Above the limit, a random connection of the busiest IP address is closed. Closing the oldest would
let a flood disconnect a legitimate peer before it has sent its certificate.
"""
PING_INTERVAL_S: Final = 0.5
"""Idle time after which an empty frame is sent as a keepalive."""
READ_TIMEOUT_S: Final = 4.0
"""Time without a frame from the peer after which the connection is closed."""
LIVENESS_WINDOW_S: Final = 3 * PING_INTERVAL_S
"""A connected peer counts as alive if it has sent a frame within this time."""
REJECTION_LOG_INTERVAL_S: Final = 60.0
"""Minimum interval between repeated log events about rejected or unreachable peers."""
UNREACHABLE_LOG_DELAY_S: Final = 5.0
"""Time after which an unreachable peer is logged. Shorter outages are usually restarts."""
INCARNATION_ACK_TIMEOUT_S: Final = 1.0
"""Maximum wait at startup for peers, which may be down, to record the new incarnation."""
MAX_FRAME_BYTES: Final = 3 * 2**30
"""Maximum size of a frame with its attachments.

It is fixed so that every node can receive what another has accepted (at most 1 GiB per request).
"""

_logger = structlog.get_logger()


class PeerOptions(NamedTuple):
    """Identity and transport settings of this node. ``seeds`` excludes the node itself."""

    node: str
    cluster: str
    bootstrap_digest: str
    seeds: dict[str, tuple[str, int]]
    tls: Tls
    """TLS credentials at startup. ``Peers.tls`` holds the current ones after a reload."""
    max_frame_bytes: int
    address: tuple[str, int] | None = None
    explicit_address: bool = False
    """Whether ``address`` overrides the peers' ``members`` settings."""
    fixed_members: tuple[str, ...] = ()
    """Node IDs in the ``members`` setting if ``fixed_membership`` is set, otherwise empty."""
    colocate_prefixes: tuple[str, ...] = ()
    allowed_names: tuple[str, ...] = ("*",)
    """Glob patterns for the node IDs that may connect, from ``peer_allowed_names``."""
    slack_s: float = 0.0
    """The amount by which ``election_timeout`` exceeds its default.

    The timeout constants of all packages suit the default. Add this to any that waits for a peer.
    """


class PeerEvents(Protocol):
    """Receiver of connection events and of messages that no local group handles."""

    def on_message(self, node: str, message: wire.Payload) -> None: ...

    def on_absent_group(self, node: str, message: GroupMessage) -> None:
        """Handle a message for a group that is not in ``Peers.groups``."""
        ...

    def check_list(self, member_list: MemberList) -> None:
        """Raise ``WireError`` to reject a peer of this cluster because of its list."""
        ...

    def may_found(self, child: int) -> bool:
        """Return whether this node can start a replica of a split's ``child`` without recovery."""
        ...

    def on_member_list(self) -> None:
        """Handle this node's adoption of a cluster ID or a newer membership list."""
        ...

    def on_id_stored(self) -> None:
        """Handle the completion of the disk write that stores this node's new cluster ID."""
        ...

    def on_layout_mismatch(self, colocate_prefixes: tuple[str, ...]) -> None:
        """Handle joining a cluster whose ``colocate_prefixes`` differ from this node's."""
        ...

    def on_unsupported_release(self, error: cluster_version.ReleaseError) -> None:
        """Handle a cluster version that this release does not support."""
        ...

    def on_up(self, node: str) -> None: ...

    def on_down(self, node: str) -> None: ...

    def on_congested(self, node: str, congested: bool) -> None: ...

    def on_incarnation_acked(self) -> None:
        """Allow votes and acknowledgments (see ``Peers.incarnation_acked``)."""
        ...

    def on_lost_state(self) -> bool:
        """Start recovering all replicas, and return whether the loss is recorded on disk."""
        ...


class Peers:
    """Manager of all peer connections of one node.

    Args:
        state: Membership state from the data directory, or None without a data directory.
        persist: Called with the new membership state whenever it must be written.
        when_stored: Registers a callback to run once all such writes are durable.
    """

    def __init__(
        self,
        runtime: Runtime,
        options: PeerOptions,
        events: PeerEvents,
        state: MembershipState | None = None,
        persist: Callable[[MembershipState], None] = lambda state: None,
        when_stored: Callable[[Callable[[], None]], None] = lambda callback: callback(),
    ) -> None:
        self.runtime = runtime
        self.options = options
        self.node = options.node
        self.slack_s = options.slack_s
        self.events = events
        self.cluster = options.cluster
        self.tls = options.tls
        """Current credentials. A reload must keep the same authentication methods."""
        self.membership = Membership(
            options.node,
            options.seeds,
            int(runtime.wall() * 1000) << 10 | runtime.random.getrandbits(10),
            state or MembershipState(),
            persist,
            events.may_found,
        )
        self._addresses = AddressBook(options.node, options.seeds)
        self._addresses.set_member_list(self.membership.member_list)
        self.handshake = Handshake(self, self._addresses)
        self.id_stored = bool(self.membership.cluster_id)
        """Whether this node has a cluster ID and, if it has a disk, has persisted the ID."""
        self.incarnations = self.membership.incarnations
        self.merge_incarnations = self.membership.merge_incarnations
        self.when_stored = when_stored
        self.incarnation_acked = state is None
        """Whether all running peers have recorded this node's incarnation.

        Until then, the node must not vote or acknowledge, because it may unknowingly have lost
        state.
        """
        self._unacked_peers = set(self.other_members)
        self.groups: dict[int, Callable[[str, wire.GroupMessage], None]] = {}
        """Message handler of each local group. All other messages go to ``events``."""
        self.batching = DispatchWindow(runtime)
        self.read_rounds = ReadRounds(runtime, self._send_now)
        self._links: dict[str, PeerLink] = {}
        self._open_links: dict[PeerLink, None] = {}
        self._queues: dict[str, list[Message]] = {}
        """Messages queued in the current event-loop iteration, by node."""
        self._stopped = False
        self._listener: Listener | None = None
        self._dialing: set[str] = set()
        """Nodes with an open or scheduled outbound connection."""
        self._backoff: dict[str, float] = {}
        self.survivor = False
        """Whether this node is the survivor of a forced recovery."""
        self._logged_failures: dict[str, dict[str, float]] = {}
        """Times of recently logged connection failures, by node and reason."""
        self._unauthenticated_logged_at: dict[str, float] = {}
        """Keyed by ``PeerAuthError.kind``, which has few values."""
        self._failure_reasons: dict[str, str] = {}
        """Reason for the last failed connection attempt to or from each node."""
        self._disconnected_since: dict[str, float] = {}
        self._timer: Cancellable | None = None

    async def start(self, host: str, port: int) -> int:
        """Start listening and dialing peers. Return the bound port."""
        self._listener = await self.runtime.listen(host, port, lambda: PeerLink(self, None))
        self.dial_missing()
        self._timer = self.runtime.call_later(PING_INTERVAL_S, self._on_timer)
        self.runtime.call_later(
            INCARNATION_ACK_TIMEOUT_S + self.slack_s, self._finish_incarnation_wait
        )
        self._check_incarnation_acked()
        return self._listener.port

    def stop(self) -> None:
        """Flush queued messages and close all connections."""
        self._stopped = True
        self._flush()
        if self._listener is not None:
            self._listener.close()
        if self._timer is not None:
            self._timer.cancel()
        for link in list(self._open_links):
            link.finish()

    @property
    def connected_nodes(self) -> Collection[str]:
        """IDs of the connected peers, including those that are not cluster members."""
        return self._links

    @property
    def other_members(self) -> Collection[str]:
        return self.membership.other_members

    @property
    def may_bootstrap(self) -> bool:
        """Whether the membership list is reliable enough to bootstrap an empty group.

        A member that is missing from the list could have data for the group.
        """
        reliable = bool(self.options.fixed_members) or self.membership.list_is_reliable
        return self.id_stored and reliable

    @property
    def first_term(self) -> int:
        """First term of a new group.

        Terms advance more slowly than this clock, so a recreated group never reuses a term.
        """
        return max(1, int(self.runtime.wall() * 1e6))

    def connected(self, node: str) -> bool:
        return node in self._links

    def is_loading(self, node: str) -> bool:
        return self.disconnect_reason(node) == LOADING_REASON

    def congested(self, node: str) -> bool:
        """Return whether ``node`` is connected and the connection's send buffer is full."""
        link = self._links.get(node)
        return link is not None and link.congested

    def disconnect_reason(self, node: str) -> str | None:
        """Return the reason why ``node`` is not connected, or None if it is."""
        if node in self._links:
            return None
        return self._failure_reasons.get(node, NOT_CONNECTED_REASON)

    def host_of(self, node: str) -> str:
        """Return the IP address of ``node``, which must be connected."""
        return self._links[node].host

    def disconnected_s(self, node: str) -> float:
        """Return how long ``node`` has been disconnected from this process, or 0."""
        now = self.runtime.now()
        return 0.0 if node in self._links else now - self._disconnected_since.get(node, now)

    def unreachable_nodes(self) -> set[str]:
        """Return the nodes whose last connection attempt has failed or is overdue."""
        timeout_s = HANDSHAKE_TIMEOUT_S + self.slack_s
        silent = (x for x in self._addresses if self.disconnected_s(x) > timeout_s)
        return {*self._failure_reasons, *silent}

    def incarnation_of(self, node: str) -> int:
        """Return the incarnation of ``node``, or 0 if it is not connected."""
        link = self._links.get(node)
        return 0 if link is None else link.incarnation

    def live_incarnation(self, node: str) -> int:
        """Return the incarnation of ``node`` if it has sent a frame recently, otherwise 0."""
        recent = self.silence_s(node) < LIVENESS_WINDOW_S + self.slack_s
        return self._links[node].incarnation if recent else 0

    def silence_s(self, node: str) -> float:
        """Return the time since data from ``node`` arrived, or infinity if disconnected."""
        link = self._links.get(node)
        return float("inf") if link is None else self.runtime.now() - link.last_received

    def join_cluster(self, cluster_id: str, member_list: MemberList) -> None:
        """Adopt a cluster ID and list, and pass them on, as peers may not reach group 0."""
        was_uninitialized = not self.membership.cluster_id
        if self.membership.join(cluster_id, member_list):
            self._addresses.set_member_list(self.membership.member_list)
            self.broadcast_cluster_info()
            self.events.on_member_list()
            self.dial_missing()
            if was_uninitialized:
                self.when_stored(self._on_id_stored)

    def _on_id_stored(self) -> None:
        self.id_stored = True
        self.events.on_id_stored()

    def confirm_list(self) -> None:
        """Set ``Membership.confirmed`` and notify the connected peers."""
        if self.membership.confirm():
            self.broadcast_cluster_info()

    def broadcast_cluster_info(self) -> None:
        """Send the cluster ID and the membership list to all connected peers."""
        for node in self._links:
            self._send_cluster_info(node)

    def _send_cluster_info(self, node: str) -> None:
        membership = self.membership
        if membership.cluster_id:
            self.send(
                node,
                wire.ClusterInfo(
                    membership.cluster_id,
                    membership.member_list,
                    membership.confirmed,
                    self._addresses.moved(self._links),
                ),
            )

    def on_cluster_info(self, node: str, info: wire.ClusterInfo) -> None:
        """Handle ``ClusterInfo``. The IDs can differ if both nodes connected while blank."""
        if info.id == self.membership.cluster_id:
            self.events.check_list(info.member_list)
        self.join_cluster(info.id, info.member_list)
        if info.id != self.membership.cluster_id:
            raise WireError(f"peer belongs to another cluster with the same name (ID {info.id})")
        self._addresses.add_relayed(info.moved)
        if info.confirmed:
            self.membership.confirmed_peers.add(node)
        else:
            self.membership.confirmed_peers.discard(node)

    def send(self, node: str, message: Message) -> bool:
        """Queue a message for the end of this tick. Return False if ``node`` is disconnected.

        Messages arrive in order. If the connection is lost, the most recent ones may be dropped.
        """
        if node not in self._links:
            return False
        queue = self._queues.get(node)
        if queue is None:
            self._queues[node] = [message]
            self.runtime.tick.schedule(SEND, self._flush)
        else:
            queue.append(message)
        return True

    def _send_now(self, node: str, message: Message) -> None:
        """Send the queued messages and then ``message``, which saves a tick."""
        if (link := self._links.get(node)) is not None:
            link.write_messages([*self._queues.pop(node, ()), message])

    def _flush(self) -> None:
        queues, self._queues = self._queues, {}
        for node, queue in queues.items():
            link = self._links.get(node)
            if link is not None:
                link.write_messages(queue)

    # -- connections

    def dial_missing(self) -> None:
        if self._listener is not None:
            for node in self._addresses:
                self._disconnected_since.setdefault(node, self.runtime.now())
                self.dial_now(node)
                self._redial(node)

    def dial_now(self, node: str) -> None:
        """Dial ``node`` now if this node has the smaller ID and no attempt is pending."""
        if self.node < node and node not in self._dialing and node not in self._links:
            self._dialing.add(node)
            self._dial(node)

    def _redial(self, node: str) -> None:
        """Schedule a connection attempt or dial-back request, with exponential backoff."""
        if self._stopped or node in self._dialing or node in self._links:
            return
        self._dialing.add(node)
        first_s = DIAL_BACKOFF_MIN_S if self.node < node else DIAL_BACK_BACKOFF_MIN_S
        delay = self._backoff.get(node, first_s)
        self._backoff[node] = min(2 * delay, DIAL_BACKOFF_MAX_S)
        self.runtime.call_later(delay * (0.5 + self.runtime.random.random()), self._dial, node)

    def _dial(self, node: str) -> None:
        if self._stopped or node in self._links or node not in self._addresses:
            self._dialing.discard(node)
        else:
            address = self._addresses.next_address(node)
            self.runtime.spawn(self._connect(node, *address), f"dial {node}")

    async def _connect(self, node: str, host: str, port: int) -> None:
        try:
            await self.runtime.connect(host, port, lambda: PeerLink(self, node))
        except OSError as error:
            self._failure_reasons[node] = describe_address_error(error, host, port)
            if node in self.other_members and self.disconnected_s(node) >= UNREACHABLE_LOG_DELAY_S:
                self._warn("peer unreachable", node, self._failure_reasons[node])
            self._dialing.discard(node)
            self._redial(node)

    def register(self, link: PeerLink) -> None:
        """Register a new, unauthenticated connection and enforce ``MAX_HANDSHAKES``."""
        self._open_links[link] = None
        if link.inbound and len(self._open_links) > MAX_HANDSHAKES:
            unauthenticated = [
                each for each in self._open_links if each.inbound and not each.authenticated
            ]
            if len(unauthenticated) > MAX_HANDSHAKES:
                hosts = Counter(each.host for each in unauthenticated)
                max_count = max(hosts.values())
                candidates = [each for each in unauthenticated if hosts[each.host] == max_count]
                self.runtime.random.choice(candidates).abort()
        if self._stopped:
            link.abort()

    def abort_links(self) -> None:
        """Close all connections, including those that are not live yet."""
        for link in list(self._open_links):
            link.abort()

    def on_rejected(self, link: PeerLink, error: WireError) -> None:
        """Log, with rate limiting, that a connection was rejected."""
        auth_failed = isinstance(error, PeerAuthError)
        now = self.runtime.now()
        if link.node is not None and (
            link.authenticated or link.live or (auth_failed and not link.inbound)
        ):
            self._failure_reasons[link.node] = link.reason
            self._warn("peer connection rejected", link.node, link.reason)
            return
        kind = error.kind if isinstance(error, PeerAuthError) else ""
        if (
            now - self._unauthenticated_logged_at.get(kind, -REJECTION_LOG_INTERVAL_S)
            >= REJECTION_LOG_INTERVAL_S
        ):
            self._unauthenticated_logged_at[kind] = now
            _logger.warning("peer connection rejected", address=link.host, reason=link.reason)

    def _warn(self, event: str, node: str, reason: str) -> None:
        now = self.runtime.now()
        logged = self._logged_failures.get(node, {})
        recent = {x: at for x, at in logged.items() if now - at < REJECTION_LOG_INTERVAL_S}
        if reason not in recent:
            self._logged_failures[node] = {**recent, reason: now}
            _logger.warning(event, peer=node, reason=reason)

    def on_link_live(self, link: PeerLink) -> None:
        """Make ``link`` the active connection to its peer after a successful handshake."""
        node = link.node
        assert node is not None
        self._close_older(link)
        self.membership.on_handshake(node, link.incarnation)
        self._backoff.pop(node, None)
        self._links[node] = link
        self._queues.pop(node, None)
        self._send_cluster_info(node)  # the membership list may have changed during the handshake
        self.events.on_up(node)
        self._unacked_peers.discard(node)
        self._check_incarnation_acked()

    def _check_incarnation_acked(self) -> None:
        if not self._has_unacked_peers():
            self._finish_incarnation_wait()

    def _has_unacked_peers(self) -> bool:
        return len(self._unacked_peers) > 0

    def _finish_incarnation_wait(self) -> None:
        if not self.incarnation_acked and not self._stopped:
            self.incarnation_acked = True
            self.events.on_incarnation_acked()

    def _close_older(self, link: PeerLink) -> None:
        """Close connections to the same node that were opened before ``link``."""
        for old in list(self._open_links):
            if old is link:
                break
            if old.node == link.node:
                if old.live:
                    mark("older connection to same peer closed")
                old.abort()

    def on_link_closed(self, link: PeerLink, was_live: bool) -> None:
        """Clean up after a closed connection and schedule a reconnect."""
        self._open_links.pop(link, None)
        node = link.node
        if node is None:
            return
        if was_live and self._links.get(node) is link:
            del self._links[node]
            self.membership.confirmed_peers.discard(node)
            self._queues.pop(node, None)
            self._failure_reasons.pop(node, None)
            self._disconnected_since[node] = self.runtime.now()
            self.events.on_down(node)
        elif not (was_live or link.inbound):
            self._failure_reasons[node] = link.reason
        if not link.inbound:
            self._dialing.discard(node)
        if was_live or not link.inbound:
            self._redial(node)

    def _close_unresponsive(self, link: PeerLink) -> None:
        node = link.node
        identified = link.live or not link.inbound
        link.abort()
        if node is not None and identified:
            self._failure_reasons[node] = "peer is not responding"

    def _on_timer(self) -> None:
        self._timer = self.runtime.call_later(PING_INTERVAL_S, self._on_timer)
        now = self.runtime.now()
        for link in list(self._open_links):
            if link.timed_out:
                self._close_unresponsive(link)
            elif not link.live:
                continue
            elif now - link.last_received > READ_TIMEOUT_S + self.slack_s:
                _logger.warning("closing connection to unresponsive peer", peer=link.node)
                self._close_unresponsive(link)
            elif buggify("connection lost"):
                link.abort()
            elif buggify("connection congested"):
                link.pause_writing()
                self.runtime.call_later(PING_INTERVAL_S / 2, link.resume_writing)
            elif now - link.last_sent >= PING_INTERVAL_S:
                link.write_frame(wire.encode_body([]))
            if link.live:
                self._check_credentials(link)
        self._expire_guests(now)

    def _check_credentials(self, link: PeerLink) -> None:
        """Reauthenticate the peer if its TLS session needs renewal."""
        try:
            if link.stream.needs_renewal or buggify("peer TLS session renewed early"):
                link.stream.renew()
        except WireError as error:
            link.reject(error)

    def _expire_guests(self, now: float) -> None:
        self._addresses.expire(now, self._links)
        for node in [*self.incarnations, *self._disconnected_since, *self._failure_reasons]:
            if node not in self._addresses and node not in self._links:
                self.membership.forget(node)
                for each in (
                    self._backoff,
                    self._logged_failures,
                    self._failure_reasons,
                    self._disconnected_since,
                ):
                    each.pop(node, None)
