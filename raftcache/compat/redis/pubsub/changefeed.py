"""Change feeds for client-side caching and keyspace notifications.

A node receives the key changes of a group from a *source*. The source is the node's own replica,
leader or not, as that replica applies the log. A node without a replica subscribes to a node that
has one, and is called a *follower* of the feed; this is unrelated to the Raft role.

Either way, the node receives each change once and in order until the source is replaced or installs
a snapshot. That is a *gap*: subscribers are disconnected, and clients that use ``CLIENT TRACKING``
must invalidate all keys. Those clients also invalidate all keys when a source cannot confirm that
it is up to date. Nothing is collected or sent while no client is listening.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache, partial
from typing import Final, Protocol

from raftcache.cache.databases import database_of, name_of
from raftcache.cache.keyspace.notifications import Event, is_event_enabled, notifications_enabled
from raftcache.cache.ops import Result, Status
from raftcache.cluster.batches import FinishCallback
from raftcache.cluster.control.reports import Reports
from raftcache.cluster.dispatch import NodeEvent, handles
from raftcache.cluster.messages import Changes, FeedRequest, Interest, Publication, payload
from raftcache.cluster.replica.manager import ReplicaOwner
from raftcache.cluster.replica.replica import Replica
from raftcache.compat.redis.pubsub.subscriptions import Subscriptions
from raftcache.config import Settings
from raftcache.runtime.buggify import buggify, mark

RENEW_INTERVAL_S: Final = 0.2
"""Maximum interval between renewals of a node's change feed subscriptions.

A change feed reports the key changes of one Raft group. Each renewal also checks that the replica
serving the feed is up to date.
"""
SILENCE_TIMEOUT_S: Final = 2.0
"""Time without a message from the other node after which either end drops a change feed
subscription.
"""
MAX_CHANGES_BYTES: Final = 768 * 1024
"""Maximum size of one ``Changes`` message, in bytes.

If the changes of a log entry are larger, the subscription is dropped. The subscribing node then
disconnects its keyspace notification subscribers and invalidates all client-side caches.
"""
MULTIPLE_VERSIONS: Final = -1
"""Special version value for a key that one log entry changed more than once."""
_NO_INTEREST: Final = Interest(0)


class KeyListener(Protocol):
    """Receiver of key invalidations for client-side caching (``CLIENT TRACKING``).

    See ``compat.redis.server.commands.tracking``.
    """

    def on_keys(self, keys: Sequence[bytes], version_of: Callable[[bytes], int]) -> None:
        """Handle changes to ``keys``.

        Args:
            version_of: Returns the new version of a key, 0 if it was removed, or
                ``MULTIPLE_VERSIONS``.
        """
        ...

    def on_all_keys(self) -> None:
        """Invalidate all keys, because the keyspace was flushed or changes may have been missed."""
        ...


@dataclass(slots=True)
class _Feed:
    """The stream of one group's key changes, from a local replica or another node."""

    id: int
    source: Replica | str
    received_at: float
    fresh_at: float
    """Monotonic time up to which all committed changes are known to have been delivered to local
    clients.
    """
    granted: Interest = _NO_INTEREST
    """The kinds of changes (key invalidations, keyspace notifications) that ``source``, a local
    replica or a remote node, has agreed to send on this feed.
    """
    flags: str = ""
    """The ``notify_keyspace_events`` value that ``source`` last reported."""


@dataclass(slots=True)
class _Follower:
    """A remote node that subscribes to the changes of a local replica. This is unrelated to the
    Raft follower role.
    """

    request: FeedRequest
    requested_at: float


class ChangeFeeds:
    """The change feeds (per-group streams of key changes) that a node consumes, and those that it
    serves to other nodes.
    """

    def __init__(
        self, host: ReplicaOwner, reports: Reports, subscriptions: Subscriptions, settings: Settings
    ) -> None:
        self._now, self._peers, self._topology = host.runtime.now, host.peers, host.topology
        self._replicas, self._reports, self._subscriptions = host.replicas, reports, subscriptions
        heartbeat_s = settings.heartbeat_interval
        self._staleness_s = max(settings.readonly_staleness, 4 * heartbeat_s) - heartbeat_s
        """Seconds after which a change feed (a group's stream of key changes) counts as stale, so
        that clients must invalidate their caches.

        Staleness is only checked periodically, so the limit is one heartbeat interval less than the
        allowed staleness.
        """
        self._random_bits = host.runtime.random.getrandbits
        self.key_listeners: dict[KeyListener, None] = {}
        self._reserved: list[Interest] = []
        """The kinds of key changes to keep receiving for clients that are about to subscribe.

        There is one item per active ``reserve`` block.
        """
        self._waiting: list[tuple[Interest, float, FinishCallback]] = []
        self._feeds: dict[int, _Feed] = {}
        self._followers: dict[Replica, dict[str, _Follower]] = {}
        """The local replicas whose changes are being collected, each with the remote nodes that
        subscribe to those changes.
        """
        self._congested: dict[str, None] = {}
        self._requested = _NO_INTEREST
        self._requested_at = 0.0

    def flags(self, group: int) -> str:
        """Return the last known ``notify_keyspace_events`` value of ``group``."""
        replica = self._replicas.get(group)
        known = self._reports.last(group) if replica is None else replica.machine.settings
        return "" if known is None else known.events

    # -- consuming feeds

    @contextmanager
    def reserve(self, interest: Interest) -> Iterator[Callable[[float, FinishCallback], None]]:
        """Keep the change feeds (per-group streams of key changes) open for a client that is about
        to subscribe.

        Register the client's listener in the same event-loop callback that leaves the ``with``
        block. Otherwise a timer can close the unused feeds in between. Changes may be missed while
        a feed is closed, so reopening it would invalidate the client's cache.

        Args:
            interest: The kinds of changes that the client needs.

        Yields:
            A function that takes a deadline and a callback. It invokes the callback once the feeds
            of all groups deliver those kinds of changes.
        """
        self._reserved.append(interest)
        try:
            yield partial(self._wait, interest)
        finally:
            self._reserved.remove(interest)

    def _wait(self, interest: Interest, deadline: float, finish: FinishCallback) -> None:
        """Subscribe to the kinds of key changes in ``interest``, in all groups.

        ``finish`` is called with ``OK`` once the subscription is active in every group, or with
        ``UNAVAILABLE`` at ``deadline``.
        """
        self._waiting.append((interest, deadline, finish))
        self._update()

    @property
    def _interest(self) -> Interest:
        interest = Interest.KEYS if self.key_listeners else _NO_INTEREST
        if self._subscriptions.keyspace_subscribers:
            interest |= Interest.EVENTS
        for reserved in self._reserved:
            interest |= reserved
        # Never narrow an active interest: a source's old and new replies would be
        # indistinguishable.
        return interest and interest | self._requested

    def _update(self) -> None:
        """Update this node's subscriptions to each group's stream of key changes.

        Subscriptions are opened, replaced or closed to match the needs of local clients. Open
        subscriptions are renewed periodically.
        """
        interest, now = self._interest, self._now()
        due = interest != self._requested or now - self._requested_at >= min(
            RENEW_INTERVAL_S, self._staleness_s / 4
        )
        if Interest.KEYS in interest & ~self._requested:
            self._invalidate_all()
        if due:
            self._requested, self._requested_at = interest, now
        for group in range(self._topology.groups):
            feed = self._feeds.get(group)
            if feed is not None and not (interest and self._is_healthy(group, feed)):
                del self._feeds[group]
                self._on_gap(group, feed.flags)
            if interest and (due or group not in self._feeds):
                self._subscribe(group)
        for replica in [*self._followers]:
            self._collect(replica)
        self._complete_waiters()

    def _is_healthy(self, group: int, feed: _Feed) -> bool:
        if not isinstance(feed.source, str):
            return feed.source is self._replicas.get(group)
        return (
            self._peers.connected(feed.source)
            and self._now() - feed.received_at < SILENCE_TIMEOUT_S
        )

    def _subscribe(self, group: int) -> None:
        now, leader = self._now(), self._topology.leaders[group]
        if group not in self._feeds:
            nodes = (leader or "", *self._topology.placement[group])
            source = self._replicas.get(group) or next(filter(self._peers.connected, nodes), None)
            if source is None:
                return
            self._feeds[group] = _Feed(self._random_bits(63), source, now, now)
            if not isinstance(source, str):
                self._on_gap(group)
        feed = self._feeds[group]
        if isinstance(feed.source, str):
            self._peers.send(
                feed.source, payload(FeedRequest(group, feed.id, self._requested, now))
            )
            return
        feed.granted = self._requested
        self._followers.setdefault(feed.source, {})
        if Interest.KEYS in self._requested:
            feed.source.raft.confirm_local_read(partial(self._on_fresh, feed, now))
        self._request_prompt_commits(feed.source, self._requested)

    def _request_prompt_commits(self, replica: Replica, interest: Interest) -> None:
        """Request that the group's leader send each new commit index to this node immediately.

        Otherwise the local replica would learn of commits only with the next heartbeat, which would
        delay key invalidations and keyspace notifications.
        """
        leader = replica.raft.leader
        if leader is not None and (
            Interest.KEYS in interest or notifications_enabled(self.flags(replica.id))
        ):
            self._peers.send(leader, payload(FeedRequest(replica.id, 0, _NO_INTEREST, 0.0)))

    def _on_fresh(self, feed: _Feed, requested_at: float, fresh: bool) -> None:
        if fresh:
            feed.fresh_at = max(feed.fresh_at, requested_at)

    def _complete_waiters(self) -> None:
        granted = Interest.KEYS | Interest.EVENTS
        for group in range(self._topology.groups):
            granted &= self._feeds[group].granted if group in self._feeds else _NO_INTEREST
        for waiting in [*self._waiting]:
            interest, deadline, finish = waiting
            if interest in granted or deadline <= self._now():
                self._waiting.remove(waiting)
                finish([Result(Status.OK if interest in granted else Status.UNAVAILABLE)])

    @handles(Changes)
    def on_remote_changes(self, node: str, changes: Changes) -> None:
        """Deliver key changes from ``node`` to local clients, unless they belong to an outdated
        subscription.
        """
        feed = self._feeds.get(changes.group)
        if feed is None or (feed.source, feed.id) != (node, changes.feed):
            return
        feed.received_at, feed.granted = self._now(), changes.interest
        if changes.gap:
            self._on_gap(changes.group, feed.flags + changes.flags)
        feed.flags = changes.flags
        self._deliver(changes, dict(zip(changes.keys, changes.versions, strict=False)).__getitem__)
        self._on_fresh(feed, changes.fresh_at, True)
        if self._waiting:
            self._complete_waiters()

    def _deliver(self, changes: Changes, version_of: Callable[[bytes], int]) -> None:
        """Deliver ``changes`` to local clients."""
        mark("key changes about to be delivered")
        for listener in [*self.key_listeners]:
            if changes.cleared:
                listener.on_all_keys()
            elif changes.keys:
                listener.on_keys(changes.keys, version_of)
        if changes.events and self._subscriptions.keyspace_subscribers:
            self._subscriptions.notify(_as_messages(changes.events, changes.flags))

    def _on_gap(self, group: int, source_flags: str = "") -> None:
        """Handle missed key changes: invalidate client-side caches and disconnect the subscribers
        to keyspace notifications.

        Subscribers are disconnected only if notifications are enabled, either in the group's last
        known settings or in ``source_flags``, the source's flags before and after the gap.
        """
        if self.key_listeners or self._subscriptions.keyspace_subscribers:
            mark("node missed key changes from a group")
        self._invalidate_all()
        if notifications_enabled(self.flags(group) + source_flags):
            for subscriber in [*self._subscriptions.keyspace_subscribers]:
                subscriber.disconnect()

    def _invalidate_all(self) -> None:
        for feed in self._feeds.values():
            feed.fresh_at = self._now()  # clients no longer cache anything older
        for listener in [*self.key_listeners]:
            listener.on_all_keys()

    # -- local replicas (``replica.ChangeListener``)

    def _is_source(self, replica: Replica) -> bool:
        return replica.id in self._feeds and self._feeds[replica.id].source is replica

    def _collect(self, replica: Replica) -> None:
        """Start or stop collecting the key changes of ``replica``, depending on whether any local
        client or remote node subscribes to them.

        Notifications that were already collected are kept, because the replica may have partly
        applied a log entry.
        """
        interest, flags = _NO_INTEREST, replica.machine.settings.events
        if self._is_source(replica):
            interest, self._feeds[replica.id].flags = self._requested, flags
        for follower in self._followers[replica].values():
            interest |= follower.request.interest
        collect_events = Interest.EVENTS in interest and notifications_enabled(flags)
        table = replica.machine.cache.table
        table.events = (table.events or []) if collect_events else None
        if interest or self._followers[replica]:
            replica.listen(self)
        else:
            replica.unlisten(self)
            del self._followers[replica]

    def on_changes(self, replica: Replica, index: int, keys: list[bytes], cleared: bool) -> None:
        """Deliver the key changes of a log entry to local clients and to subscribed remote
        nodes.
        """
        table, flags = replica.machine.cache.table, replica.machine.settings.events
        events = [each for each in table.events or () if is_event_enabled(each[0], flags)]
        table.events = None
        self._collect(replica)
        counts = cache(lambda: Counter(keys))

        def version_of(key: bytes) -> int:
            entry = table.find(key)
            return MULTIPLE_VERSIONS if counts()[key] > 1 else 0 if entry is None else entry.version

        if self._is_source(replica):
            self._deliver(
                Changes(replica.id, 0, _NO_INTEREST, keys, [], events, flags, cleared), version_of
            )
        for node, follower in [*self._followers.get(replica, {}).items()]:
            interest = follower.request.interest
            if not interest:
                if replica.raft.is_leader:
                    replica.raft.replication.send_commit(node)
                continue
            changes = Changes(
                replica.id, follower.request.feed, interest, flags=flags, cleared=cleared
            )
            if Interest.KEYS in interest:
                changes.keys, changes.versions = keys, [*map(version_of, keys)]
            if Interest.EVENTS in interest:
                changes.events = events
            if changes.keys or changes.events or cleared:
                self._send(replica, node, changes)

    def on_gap(self, replica: Replica) -> None:
        """Handle a gap in the stream of key changes from ``replica``.

        If ``replica`` is this node's source of changes, invalidate client-side caches and
        disconnect keyspace notification subscribers. In any case, drop other nodes' subscriptions
        to ``replica``; those nodes detect the gap when they renew.
        """
        if self._is_source(replica):
            self._on_gap(replica.id, self._feeds[replica.id].flags)
        self._followers[replica] = {}  # followers learn of the gap when they renew
        replica.machine.cache.table.events = None
        self._collect(replica)

    # -- serving followers

    def _send(self, replica: Replica, node: str, changes: Changes) -> None:
        encoded = payload(changes)
        too_large = len(encoded.data) > MAX_CHANGES_BYTES or buggify("changes too large to send")
        if node in self._congested or too_large:
            del self._followers[replica][node]
        else:
            self._peers.send(node, encoded)

    @handles(FeedRequest)
    def on_feed_request(self, node: str, request: FeedRequest) -> None:
        """Create or renew the subscription of ``node`` to a group's changes."""
        mark("change feed requested by a peer")
        replica = self._replicas.get(request.group)
        if replica is None:
            return
        followers = self._followers.setdefault(replica, {})
        before = followers.get(node)
        is_new = before is None or before.request.feed != request.feed
        follower = _Follower(request, self._now()) if before is None or is_new else before
        follower.request, follower.requested_at, followers[node] = request, self._now(), follower
        self._collect(replica)
        if not request.interest:
            return
        self._request_prompt_commits(replica, request.interest)
        flags = replica.machine.settings.events
        granted = Changes(request.group, request.feed, request.interest, flags=flags, gap=is_new)
        self._peers.send(node, payload(granted))

        def confirmed(fresh: bool) -> None:
            if fresh and self._followers.get(replica, {}).get(node) is follower:
                changes = Changes(request.group, request.feed, follower.request.interest)
                changes.flags, changes.fresh_at = replica.machine.settings.events, request.sent
                self._peers.send(node, payload(changes))

        if Interest.KEYS in request.interest:
            replica.raft.confirm_local_read(confirmed)

    # -- connections and timers

    @handles(NodeEvent.PEER_DOWN)
    def on_down(self, node: str) -> None:
        """Drop the subscriptions of the disconnected peer ``node``.

        If this node was receiving a group's changes from that peer, subscribe to another replica of
        the group.
        """
        self._congested.pop(node, None)
        for followers in self._followers.values():
            followers.pop(node, None)
        self._update()

    @handles(NodeEvent.CONGESTION)
    def on_congested(self, node: str, congested: bool) -> None:
        """Record whether the connection to ``node`` is congested (its send buffer is full)."""
        if congested:
            self._congested[node] = None
        else:
            self._congested.pop(node, None)

    @handles(NodeEvent.TIMER)
    def on_timer(self) -> None:
        """Renew this node's subscriptions to key changes, and drop the expired subscriptions of
        remote nodes.

        If the stream of key changes from any group is stale or missing, invalidate the client-side
        caches of all local clients.
        """
        if not (self._feeds or self._followers or self._interest):
            return
        now = self._now()
        for replica, followers in self._followers.items():
            for node, follower in [*followers.items()]:
                if now - follower.requested_at > SILENCE_TIMEOUT_S or not replica.serves:
                    del followers[node]
        self._update()
        stale = any(now - feed.fresh_at > self._staleness_s for feed in self._feeds.values())
        if self.key_listeners and (stale or len(self._feeds) < self._topology.groups):
            mark("stale change feed invalidated client-side caches")
            self._invalidate_all()


def _as_messages(events: Sequence[Event], flags: str) -> list[Publication]:
    messages = []
    for event, key in events:
        database, name = database_of(key), name_of(key)
        if "K" in flags:
            messages.append(Publication(b"__keyspace@%d__:%b" % (database, name), event.encode()))
        if "E" in flags:
            messages.append(Publication(b"__keyevent@%d__:%b" % (database, event.encode()), name))
    return messages
