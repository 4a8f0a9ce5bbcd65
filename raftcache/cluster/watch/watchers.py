"""The clients on this node that watch a key or a key prefix.

A watcher receives a stream of events, each with a cursor. After a ``resync`` event, or after
resuming from a cursor, it receives every committed change once and in the log order of its group,
until the next ``resync``.

Watchers of the same keys share a *topic*, which queues each event once. A changed key is looked up
in an index of the topics, so its cost does not depend on the number of watchers. A watcher that
resumes first replays the histories up to the point at which it joined its topic.

If a split changes the groups of a watcher, it leaves its topic and starts again. A cursor is
decoded only after all groups are confirmed, so the node's slot map is then at least as new as it.
"""

import asyncio
import enum
import math
from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing
from dataclasses import dataclass, field
from typing import Final, Literal, NamedTuple

from raftcache.cache.databases import database_of
from raftcache.cache.ops import Result
from raftcache.cluster.dispatch import NodeEvent, handles
from raftcache.cluster.messages import LogPosition
from raftcache.cluster.prefixes import PrefixIndex
from raftcache.cluster.replica.manager import ReplicaOwner
from raftcache.cluster.watch.cursors import (
    context_of,
    decode_cursor,
    encode_cursor,
    encode_positions,
    parse_cursor,
)
from raftcache.cluster.watch.history import Versions, decode_versions
from raftcache.cluster.watch.recorder import Recorder
from raftcache.config import Settings
from raftcache.runtime.buggify import buggify, mark
from raftcache.runtime.callbacks import set_result_if_pending
from raftcache.runtime.counters import WatchCounters

PROGRESS_INTERVAL_S: Final = 1.0
"""Interval between ``progress`` events. Each requires a confirmation within this time."""
MIN_STALE_S: Final = 2.0
STALE_ELECTION_TIMEOUTS: Final = 6
"""A stream ends once one of its groups has not been confirmed to be up to date for this many
election timeouts, or for ``MIN_STALE_S`` if that is longer. A normal failover takes less.
"""
TAKE_BYTES: Final = 64 * 1024
"""Approximate limit on the bytes of events that one call of ``Watcher.take`` returns or scans."""
EVENT_BYTES: Final = 200
CHANGE_BYTES: Final = 120
"""Memory overhead of a queued event and of each of its changes, excluding the cursor and keys."""
MAX_EXTRA_MATCHES: Final = 16_384
"""Prefix matches per log entry, beyond one per key, after which watchers get a ``resync``.

Many nested prefixes would otherwise block the event loop for seconds.
"""
WAKEUPS_PER_TICK: Final = 64
WAKEUP_BUDGET_S: Final = 0.002
"""Limits on the watchers per tick, because thousands of them would delay Raft's heartbeats."""


class ResyncReason(enum.StrEnum):
    """The reason why a watcher must read its keys again."""

    START = "start"
    """The watcher started without a cursor."""
    INVALID_CURSOR = "invalid-cursor"
    """The cursor is damaged, belongs to a different stream, or refers to lost log entries."""
    TOO_OLD = "too-old"
    """The node does not have all changes that follow the watcher's last cursor."""
    FLUSH = "flush"
    """All keys of a group were deleted."""
    SPLIT = "split"
    """A split has moved watched keys to a new group."""
    SLOW = "slow"
    """The watcher's unsent events exceeded ``max_watch_buffer``, or a log entry exceeded
    ``MAX_EXTRA_MATCHES``.
    """


class WatchEvent(NamedTuple):
    """An event of a stream, with the cursor from which the stream continues after it."""

    kind: Literal["resync", "change", "progress"]
    cursor: str
    changes: Sequence[tuple[bytes, int]] = ()
    """The watched keys that one log entry changed, each with its new version, or 0 if removed."""
    reason: ResyncReason | None = None


class Scope(NamedTuple):
    """The keys that a watcher watches."""

    name: bytes
    """A key or a key prefix, in stored form. A prefix matches only keys of its own database."""
    is_prefix: bool = False


class TooManyWatchersError(Exception):
    """The node has reached ``max_watchers``."""


@dataclass(slots=True)
class _Queued:
    event: WatchEvent
    size: int
    readers: int
    """Number of watchers that have yet to receive the event."""


@dataclass(slots=True, eq=False)
class _Topic:
    """The watchers of the same key or prefix, and their shared queue of undelivered events."""

    scope: Scope
    groups: range
    context: bytes
    watchers: int = 0
    idle: dict[Watcher, None] = field(default_factory=dict)
    """The watchers that have received all queued events and are waiting for the next one."""
    queue: list[_Queued] = field(default_factory=list)
    first: int = 0
    """Sequence number of the oldest event in ``queue``."""
    queued_bytes: int = 0
    gap: ResyncReason = ResyncReason.SLOW
    """The reason to report to a watcher that has missed discarded events."""

    @property
    def end(self) -> int:
        """Sequence number that the next queued event will get."""
        return self.first + len(self.queue)


def _size_of(event: WatchEvent) -> int:
    """Return the memory that ``event`` uses."""
    changes = sum(CHANGE_BYTES + len(key) for key, _ in event.changes)
    return EVENT_BYTES + len(event.cursor) + changes


def _includes(topic: _Topic, key: bytes) -> bool:
    name, is_prefix = topic.scope
    if not is_prefix:
        return key == name
    return key.startswith(name) and database_of(key) == database_of(name)


class Watcher:
    """One client's stream of events. Call ``wait`` and ``take`` alternately, then ``close``."""

    def __init__(
        self,
        owner: Watches,
        scope: Scope,
        cursor: bytes | None,
        *,
        is_stream: bool,
    ) -> None:
        self._owner = owner
        self.scope = scope
        self.is_stream = is_stream
        self.groups = owner.groups_of(scope)
        self.opened_at = owner.now()
        self.started = False
        """Whether this node has ever been confirmed to be up to date on all watched groups."""
        self.ended = False
        """Whether the stream has ended, because the node cannot reach a watched group."""
        self._cursor = cursor
        self._topic: _Topic | None = None
        self._next = 0
        """Sequence number of the watcher's next event in the shared queue of its topic."""
        self._resync: ResyncReason | None = ResyncReason.START
        self._positions: list[LogPosition] = []
        """The position in each group up to which changes have been replayed."""
        self._replay: list[tuple[int, LogPosition]] = []
        """The groups that remain to be replayed, each with the position at which to stop."""
        self._progress_due = False
        self._checked_at = self.opened_at
        self._wakeup: asyncio.Future[None] | None = None

    def start(self, topic: _Topic) -> None:
        """Subscribe to ``topic``, and prepare a replay from the cursor or a ``resync``."""
        self._topic = topic
        self._next = topic.end
        self.started = True
        topic.watchers += 1
        if self._cursor is not None:
            self._resync = self._resume(topic, self._cursor)
            self._cursor = None

    def _resume(self, topic: _Topic, data: bytes) -> ResyncReason | None:
        """Prepare to replay from the cursor ``data``, or return the reason for a ``resync``."""
        cursor = decode_cursor(topic.context, data, len(self.groups))
        if cursor is None:
            return ResyncReason.INVALID_CURSOR
        positions = []
        replay = []
        for group, index in zip(self.groups, cursor.indexes, strict=True):
            history = self._owner.recorder.history(group)
            if index > history.end.index:  # the history has every committed entry
                return ResyncReason.INVALID_CURSOR
            if (position := history.position_at(index)) is None:
                return ResyncReason.TOO_OLD
            positions.append(position)
            if index < history.end.index:
                replay.append((group, history.end))
        if not cursor.matches(positions):
            return ResyncReason.INVALID_CURSOR
        self._positions = positions
        self._replay = replay
        self._progress_due = True
        self._owner.counters.resumptions += 1
        return None

    def close(self) -> None:
        """Release the watcher. Call this exactly once."""
        self.ended = True
        self._unregister()

    def regroup(self, groups: range) -> None:
        """Unregister, and prepare to start again on ``groups``."""
        self._unregister()
        self.groups = groups
        self.opened_at = self._owner.now()
        self._topic = None
        self._resync = self._resync or ResyncReason.SPLIT

    def _unregister(self) -> None:
        if self._topic is not None:
            self._skip_queue(self._topic)
        self._owner.remove(self, self._topic)

    # -- waiting

    @property
    def _has_work(self) -> bool:
        if self._topic is None:
            return self.ended
        queued = self._next < self._topic.end
        pending = self._resync or self._replay or self._progress_due
        return bool(queued or pending or self.ended)

    async def wait(self) -> None:
        """Wait until there may be events, or the stream has ended."""
        owner = self._owner
        self._wakeup = owner.runtime.future()
        if self._has_work:
            owner.schedule(self)
        elif self._topic is not None:
            self._topic.idle[self] = None
        try:
            await self._wakeup
            while owner.budget_exhausted():
                self._wakeup = owner.runtime.future()
                owner.schedule(self, first=True)
                await self._wakeup
        finally:
            self._wakeup = None
            if self._topic is not None:
                self._topic.idle.pop(self, None)

    def poll(self) -> None:
        """Wake the watcher if it has events, and end it if this node is too stale."""
        owner = self._owner
        if self._checked_at < owner.checked_at and not self.ended:
            self._checked_at = owner.checked_at
            fresh_at = min(map(owner.recorder.fresh_at, self.groups))
            stale_s = owner.now() - max(fresh_at, self.opened_at)
            self._progress_due = self.is_stream and self.started and stale_s <= PROGRESS_INTERVAL_S
            # The caller decides how long to wait for the start of a stream.
            if stale_s > owner.max_stale_s and (self.started or not self.is_stream):
                mark("stale watch stream ended")
                self.ended = True
        if self._wakeup is None:
            return
        if self._has_work:
            set_result_if_pending(self._wakeup, None)
        elif self._topic is not None:
            self._topic.idle[self] = None

    # -- taking events

    def take(self) -> list[WatchEvent]:
        """Return the next events, if any. The work per call is bounded by ``TAKE_BYTES``."""
        topic = self._topic
        if topic is None or self.ended:
            return []
        events: list[WatchEvent] = []
        if self._resync is None:
            events = self._take_replayed(topic) if self._replay else self._take_queued(topic)
        if self._resync is not None:
            self._skip_queue(topic)
            events.append(WatchEvent("resync", self._owner.cursor_of(topic), reason=self._resync))
            self._resync = None
            self._replay = []
        elif self._progress_due and not self._replay and self._next == topic.end:
            self._progress_due = False
            events.append(WatchEvent("progress", self._owner.cursor_of(topic)))
        for event in events if self.is_stream else ():
            self._owner.counters.count(event.kind, event.reason)
        return events

    def _take_replayed(self, topic: _Topic) -> list[WatchEvent]:
        group, last = self._replay[-1]
        positions = self._positions
        offset = group - self.groups.start
        history = self._owner.recorder.history(group)
        events = list[WatchEvent]()
        if positions[offset] not in history or last not in history:
            self._resync = ResyncReason.TOO_OLD
            return events
        size = 0
        for record in history.page(positions[offset].index, TAKE_BYTES):
            if size >= TAKE_BYTES:
                break
            if record.index > last.index:
                positions[offset] = last
                break
            if record.cleared:
                self._resync = ResyncReason.FLUSH
                break
            positions[offset] = record.position
            # Most records do not contain the name at all, and need not be decoded.
            if record.versions and self.scope.name in record.versions:
                versions = decode_versions(record.versions).items()
                if changes := [each for each in versions if _includes(topic, each[0])]:
                    mark("watcher replayed a change")
                    cursor = encode_cursor(topic.context, encode_positions(positions))
                    event = WatchEvent("change", cursor, changes)
                    if _size_of(event) > self._owner.max_event_bytes:
                        self._resync = ResyncReason.SLOW
                        break
                    events.append(event)
                    size += _size_of(event)
        if positions[offset] == last:
            self._replay.pop()
        return events

    def _take_queued(self, topic: _Topic) -> list[WatchEvent]:
        events = list[WatchEvent]()
        size = 0
        if self._next < topic.first:
            self._resync = topic.gap
            return events
        while self._next < topic.end and size < TAKE_BYTES:
            queued = topic.queue[self._next - topic.first]
            queued.readers -= 1
            events.append(queued.event)
            self._next += 1
            size += queued.size
        self._owner.trim(topic)
        return events

    def _skip_queue(self, topic: _Topic) -> None:
        for queued in topic.queue[max(0, self._next - topic.first) :]:
            queued.readers -= 1
        self._next = topic.end
        self._owner.trim(topic)


class Watches:
    """The watchers of one node. Implements ``recorder.HistoryListener``."""

    def __init__(self, host: ReplicaOwner, settings: Settings) -> None:
        self.runtime = host.runtime
        self.now = host.runtime.now
        self._topology = host.topology
        self._peers = host.peers
        self._settings = settings
        self.recorder = Recorder(host, settings, self)
        self.counters = WatchCounters(self.recorder.used_bytes)
        self.max_stale_s = max(MIN_STALE_S, STALE_ELECTION_TIMEOUTS * settings.election_timeout)
        self.max_event_bytes = settings.max_watch_buffer
        self.checked_at = -math.inf
        """Monotonic time of the last periodic staleness check of all watch streams."""
        self.queued_bytes = 0
        """Memory used by the queued events of all watch streams, in bytes."""
        self._watchers: dict[Watcher, None] = {}
        self._starting: dict[int, dict[Watcher, None]] = {}
        """The watchers that have not started, by the group that they wait for."""
        self._topics: dict[tuple[bytes, bool], _Topic] = {}
        self._prefixes: PrefixIndex[_Topic] = PrefixIndex()
        self._scheduled: OrderedDict[Watcher, None] = OrderedDict()
        self._polling = False
        self._budget_ends: float | None = None

    # -- clients

    def open(self, scope: Scope, cursor: str | None = None) -> Watcher:
        """Open a stream of the changes to the keys in ``scope``.

        Args:
            cursor: The cursor of the last event that the client received, from any node.

        Raises:
            MalformedCursorError: ``cursor`` does not have the syntax of a cursor.
            TooManyWatchersError: The node has reached ``max_watchers``.
        """
        parsed = None if cursor is None else parse_cursor(cursor)
        return self._add(Watcher(self, scope, parsed, is_stream=True))

    async def read_when_changed(
        self,
        key: bytes,
        read: Callable[[], Awaitable[Result]],
        is_unchanged: Callable[[Result], bool],
    ) -> Result:
        """Wait for ``key`` to change: read it after every event, and return the first changed
        result.

        A watcher only triggers the reads, so a gap in its events costs one extra read. Its first
        event is a ``resync``, whose read covers the time before the watcher started.

        Args:
            read: Performs a linearizable read of ``key``.
            is_unchanged: Returns whether to keep waiting after a read with this result.

        Raises:
            TooManyWatchersError: The node has reached ``max_watchers``.
        """
        while True:
            watcher = self._add(Watcher(self, Scope(key), None, is_stream=False))
            with closing(watcher):
                while not watcher.ended:
                    await watcher.wait()
                    watcher.take()
                    if not is_unchanged(result := await read()):
                        return result

    def groups_of(self, scope: Scope) -> range:
        """Return the groups that can store keys of ``scope``."""
        if scope.is_prefix:
            return range(self._topology.slots.groups)
        group = self._topology.slots.group_of(scope.name)
        return range(group, group + 1)

    @handles(NodeEvent.SLOTS)
    def on_slots(self, _previous: object) -> None:
        for watcher in [*self._watchers]:
            if (groups := self.groups_of(watcher.scope)) != watcher.groups:
                mark("watcher restarted by a split")
                watcher.regroup(groups)
                self._add(watcher)

    def _add(self, watcher: Watcher) -> Watcher:
        if len(self._watchers) >= self._settings.max_watchers:
            self.counters.rejections += 1
            raise TooManyWatchersError
        self._watchers[watcher] = None
        self.counters.watchers["stream" if watcher.is_stream else "read"] += 1
        self.recorder.acquire(watcher.groups)
        self._starting.setdefault(watcher.groups.start, {})[watcher] = None
        return watcher

    def remove(self, watcher: Watcher, topic: _Topic | None) -> None:
        """Unregister a watcher. ``topic`` is None if it is waiting to start."""
        del self._watchers[watcher]
        self._scheduled.pop(watcher, None)
        self.counters.watchers["stream" if watcher.is_stream else "read"] -= 1
        self.recorder.release(watcher.groups)
        if topic is None:
            for group, starting in [*self._starting.items()]:
                starting.pop(watcher, None)
                if not starting:
                    del self._starting[group]
            return
        topic.watchers -= 1
        if not topic.watchers:
            del self._topics[topic.scope]
            if topic.scope.is_prefix:
                self._prefixes.remove(topic.scope.name, topic)

    # -- histories

    def on_fresh(self, group: int) -> None:
        """Start each pending watch stream if this node is now up to date on all of its groups."""
        for watcher in self._starting.pop(group, ()):
            for each in range(group, watcher.groups.stop):
                if self.recorder.fresh_at(each) < watcher.opened_at:
                    self._starting.setdefault(each, {})[watcher] = None
                    break
            else:
                watcher.start(self._topic_of(watcher))
                self.schedule(watcher)

    def _topic_of(self, watcher: Watcher) -> _Topic:
        scope = watcher.scope
        if scope not in self._topics:
            context = context_of(self._peers.membership.cluster_id, *scope, watcher.groups.start)
            self._topics[scope] = _Topic(scope, watcher.groups, context)
            if scope.is_prefix:
                self._prefixes.add(scope.name, self._topics[scope])
        return self._topics[scope]

    def on_record(self, group: int, versions: Versions, cleared: bool) -> None:
        """Queue an event for the watchers of each key or prefix that a log entry has changed."""
        if cleared:
            self._resync_all(group, ResyncReason.FLUSH)
            return
        topics = self._topics
        matched = self._match_prefixes(versions) if self._prefixes else {}
        for key, version in versions.items():
            # A plain tuple equals the ``Scope`` of the key, and is much faster to create.
            topic = topics.get((key, False))
            if topic is not None and group in topic.groups:  # a parent may lag behind its child
                matched[topic] = [(key, version)]
        bodies: dict[range, bytes] = {}
        for topic, changes in matched.items():
            if topic.groups not in bodies:
                bodies[topic.groups] = self._cursor_body(topic.groups)
            cursor = encode_cursor(topic.context, bodies[topic.groups])
            self._queue(topic, WatchEvent("change", cursor, changes))

    def _match_prefixes(self, versions: Versions) -> dict[_Topic, list[tuple[bytes, int]]]:
        """Return the changes by prefix topic, or resynchronize if there are too many matches."""
        prefixes = self._prefixes
        remaining = len(versions) + MAX_EXTRA_MATCHES
        matched: dict[_Topic, list[tuple[bytes, int]]] = {}
        for key, version in versions.items():
            for prefix in prefixes.prefixes_of(key):
                for topic in prefixes[prefix]:
                    remaining -= 1
                    if _includes(topic, key):
                        matched.setdefault(topic, []).append((key, version))
            if remaining < 0:
                self._resync_prefixes(sorted(versions))
                return {}
        return matched

    def _resync_prefixes(self, sorted_keys: list[bytes]) -> None:
        for (name, is_prefix), topic in self._topics.items():
            first = bisect_left(sorted_keys, name)
            if is_prefix and first < len(sorted_keys) and sorted_keys[first].startswith(name):
                self._resync(topic, ResyncReason.SLOW)

    def on_restart(self, group: int) -> None:
        """Make the watchers of ``group`` resynchronize."""
        self._resync_all(group, ResyncReason.TOO_OLD)

    def _resync_all(self, group: int, reason: ResyncReason) -> None:
        for topic in self._topics.values():
            if group in topic.groups:
                self._resync(topic, reason)

    def _resync(self, topic: _Topic, reason: ResyncReason) -> None:
        """Discard the queue, so that each watcher gets a ``resync`` event.

        Queuing that event instead would take one cursor per topic and group for a flush.
        """
        self.queued_bytes -= topic.queued_bytes
        topic.first = topic.end + 1
        topic.queued_bytes = 0
        topic.gap = reason
        topic.queue.clear()
        self._wake(topic)

    def cursor_of(self, topic: _Topic) -> str:
        """Return the cursor that resumes a stream after the last queued event of ``topic``."""
        return encode_cursor(topic.context, self._cursor_body(topic.groups))

    def _cursor_body(self, groups: range) -> bytes:
        history = self.recorder.history
        return encode_positions([history(group).end for group in groups])

    # -- queues

    def _queue(self, topic: _Topic, event: WatchEvent) -> None:
        size = _size_of(event)
        topic.queue.append(_Queued(event, size, topic.watchers))
        topic.queued_bytes += size
        self.queued_bytes += size
        self.trim(topic)
        self._wake(topic)

    def _wake(self, topic: _Topic) -> None:
        if topic.idle:
            self._scheduled.update(topic.idle)
            topic.idle.clear()
            self._poll_soon()

    def trim(self, topic: _Topic) -> None:
        """Discard the events that all watchers have taken, and the oldest beyond the limit."""
        limit = self._settings.max_watch_buffer
        total = self._settings.max_memory_clients // 8
        if self.queued_bytes > total:
            limit = min(limit, total // len(self._topics))
        if topic.queue and buggify("watch queue overflowed"):
            limit = 0
        count = 0
        for queued in topic.queue:
            if queued.readers and topic.queued_bytes <= limit:
                break
            if queued.readers:
                mark("slow watcher lost events")
                topic.gap = ResyncReason.SLOW
            topic.queued_bytes -= queued.size
            self.queued_bytes -= queued.size
            count += 1
        del topic.queue[:count]
        topic.first += count

    # -- scheduling

    @handles(NodeEvent.TIMER)
    def on_timer(self) -> None:
        """Maintain the histories, and periodically make all watchers check for staleness."""
        self.recorder.on_timer()
        if self._watchers and self.now() - self.checked_at >= PROGRESS_INTERVAL_S:
            self.checked_at = self.now()
            self._scheduled.update(self._watchers)
            self._poll_soon()

    def schedule(self, watcher: Watcher, *, first: bool = False) -> None:
        """Poll ``watcher`` in a later event-loop iteration, before all others if ``first``."""
        self._scheduled[watcher] = None
        if first:
            self._scheduled.move_to_end(watcher, last=False)
        self._poll_soon()

    def _poll_soon(self) -> None:
        if not self._polling:
            self._polling = True
            self.runtime.call_soon(self._poll)

    def _poll(self) -> None:
        self._polling = False
        self._budget_ends = None
        for _ in range(min(WAKEUPS_PER_TICK, len(self._scheduled))):
            self._scheduled.popitem(last=False)[0].poll()
        if self._scheduled:
            self._poll_soon()

    def budget_exhausted(self) -> bool:
        """Return whether this tick's watchers have used up their time. The first always runs."""
        if self._budget_ends is None:
            self._budget_ends = self.now() + WAKEUP_BUDGET_S
            return False
        return self.now() > self._budget_ends
