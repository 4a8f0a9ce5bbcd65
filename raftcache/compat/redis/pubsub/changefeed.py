"""Change feeds for client-side caching and keyspace notifications.

The changes come from ``cluster.watch.recorder``. If it may have missed some, subscribers are
disconnected, and clients that use ``CLIENT TRACKING`` must invalidate all keys. Those clients also
invalidate all keys when the recorder cannot confirm that it is up to date.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Protocol

from raftcache.cache.databases import database_of, name_of
from raftcache.cache.keyspace.notifications import Event, notifications_enabled
from raftcache.cache.ops import Result, Status
from raftcache.cluster.batches import FinishCallback
from raftcache.cluster.control.reports import Reports
from raftcache.cluster.dispatch import NodeEvent, handles
from raftcache.cluster.messages import ChangeRecord, Interest, Publication
from raftcache.cluster.replica.manager import ReplicaOwner
from raftcache.cluster.watch.history import Versions, decode_events, decode_versions
from raftcache.cluster.watch.recorder import Recorder
from raftcache.compat.redis.pubsub.subscriptions import Subscriptions
from raftcache.config import Settings
from raftcache.runtime.buggify import mark


class KeyListener(Protocol):
    """Receiver of key invalidations for ``CLIENT TRACKING``."""

    def on_keys(self, versions: Versions) -> None:
        """Handle the changes of a log entry. A version may be ``MULTIPLE_VERSIONS``."""
        ...

    def on_all_keys(self) -> None:
        """Invalidate all keys, because the keyspace was flushed or changes may have been missed."""
        ...


@dataclass(slots=True, eq=False)
class _Waiter:
    """A client that waits until all groups deliver ``interest``."""

    interest: Interest
    since: float
    deadline: float
    finish: FinishCallback


class ChangeFeeds:
    """Delivers the changes of all groups to this node's clients. Implements ``recorder.Feed``."""

    def __init__(
        self,
        host: ReplicaOwner,
        recorder: Recorder,
        reports: Reports,
        subscriptions: Subscriptions,
        settings: Settings,
    ) -> None:
        self._now = host.runtime.now
        self._recorder = recorder
        self._topology = host.topology
        self._replicas = host.replicas
        self._reports = reports
        self._subscriptions = subscriptions
        heartbeat_s = settings.heartbeat_interval
        self._staleness_s = max(settings.readonly_staleness, 4 * heartbeat_s) - heartbeat_s
        """The allowed staleness, less one heartbeat because it is only checked periodically."""
        self.key_listeners: dict[KeyListener, None] = {}
        self._reserved: Counter[Interest] = Counter()
        """Number of active ``reserve`` blocks."""
        self._waiting: dict[_Waiter, None] = {}
        self._requested = Interest.NONE
        self._empty_at = self._now()
        """The last time at which no client cached anything."""

    def flags(self, group: int) -> str:
        """Return the last known ``notify_keyspace_events`` value of ``group``."""
        replica = self._replicas.get(group)
        known = self._reports.last(group) if replica is None else replica.machine.settings
        return "" if known is None else known.events

    @contextmanager
    def reserve(self, interest: Interest) -> Iterator[Callable[[float, FinishCallback], None]]:
        """Keep the feeds open for a client that is about to subscribe, and yield ``_wait``.

        Register the listener in the callback that leaves the ``with`` block. Otherwise a timer can
        close the feeds in between, and reopening them invalidates the client's cache.
        """
        self._reserved[interest] += 1
        try:
            yield partial(self._wait, interest)
        finally:
            self._reserved[interest] -= 1

    def _wait(self, interest: Interest, deadline: float, finish: FinishCallback) -> None:
        """Call ``finish`` once all groups deliver ``interest``, or fail at ``deadline``."""
        waiter = _Waiter(interest, self._now(), deadline, finish)
        self._waiting[waiter] = None
        self._request()
        self._finish_if_due(waiter)

    @property
    def _interest(self) -> Interest:
        interest = Interest.KEYS if self.key_listeners else Interest.NONE
        if self._subscriptions.keyspace_subscribers:
            interest |= Interest.EVENTS
        for reserved, count in self._reserved.items():
            if count:
                interest |= reserved
        return interest

    def _request(self) -> None:
        if Interest.KEYS in self._interest & ~self._requested:
            self._invalidate_all()
        self._requested = self._interest
        self._recorder.set_feed(self, self._requested, self._staleness_s / 4)

    def on_progress(self) -> None:
        for waiter in [*self._waiting]:
            self._finish_if_due(waiter)

    def _finish_if_due(self, waiter: _Waiter) -> None:
        ready = self._recorder.delivers(waiter.interest, waiter.since)
        if ready or waiter.deadline <= self._now():
            del self._waiting[waiter]
            waiter.finish([Result(Status.OK if ready else Status.UNAVAILABLE)])

    def on_record(self, group: int, record: ChangeRecord) -> None:
        mark("key changes about to be delivered")
        for listener in [*self.key_listeners]:
            if record.cleared:
                listener.on_all_keys()
            elif record.versions:
                repeated = decode_versions(record.repeated) if record.repeated else {}
                listener.on_keys(decode_versions(record.versions) | repeated)
        if record.events is None:
            self._disconnect_subscribers()
        elif record.events and self._subscriptions.keyspace_subscribers:
            flags, events = decode_events(record.events)
            if {*self._topology.slots.groups_of([key for _, key in events])} == {group}:
                self._subscriptions.notify(_as_messages(flags, events))
            else:  # the child may have delivered later events of the same keys
                self._disconnect_subscribers()

    def on_missed(self, group: int, missed: Interest) -> None:
        if self.key_listeners or self._subscriptions.keyspace_subscribers:
            mark("node missed key changes from a group")
        if Interest.KEYS in missed:
            self._invalidate_all()
        notifies = self._recorder.notifies(group) or notifications_enabled(self.flags(group))
        if Interest.EVENTS in missed and notifies:
            self._disconnect_subscribers()

    def _disconnect_subscribers(self) -> None:
        for subscriber in [*self._subscriptions.keyspace_subscribers]:
            subscriber.disconnect()

    def _invalidate_all(self) -> None:
        self._empty_at = self._now()
        for listener in [*self.key_listeners]:
            listener.on_all_keys()

    @handles(NodeEvent.TIMER)
    def on_timer(self) -> None:
        """Follow the clients' needs, and invalidate their caches if any group is stale."""
        if self._interest != self._requested:
            self._request()
        self.on_progress()
        if not self.key_listeners:
            return
        fresh_at = min(map(self._recorder.fresh_at, range(self._topology.slots.groups)))
        if self._now() - max(fresh_at, self._empty_at) > self._staleness_s:
            mark("stale change feed invalidated client-side caches")
            self._invalidate_all()


def _as_messages(flags: str, events: Sequence[Event]) -> list[Publication]:
    messages = []
    for event, key in events:
        database = database_of(key)
        name = name_of(key)
        if "K" in flags:
            messages.append(Publication(b"__keyspace@%d__:%b" % (database, name), event.encode()))
        if "E" in flags:
            messages.append(Publication(b"__keyevent@%d__:%b" % (database, event.encode()), name))
    return messages
