"""Recording of the key changes that a node's watchers and its feed need.

While any node has watchers of a group, and for ``watch_retention`` afterward, every replica of the
group records a history as it applies the log. A watcher whose node fails can therefore resume on
another node.

A node that has watchers but no replica copies the history of another node, one page per request.
It does the same to bridge entries that its own replica has not applied one by one, for example
because the replica is new or has installed a snapshot. Each request names the position at which
the copy ends, so any replica can serve the next one. If no replica has the changes that follow that
position, the history is *restarted*, and its watchers must resynchronize.

A history is also restarted at a forced recovery and at the bootstrap of a group, even if it ends
before the entries that the group has lost. Its watchers may have read the values of those entries.

A node adopts the slot map of a split before the parent's history passes ``Detach``, so a confirmed
history never hides that keys have left the group. The child's history begins after ``Adopt``.

A *feed* receives the changes of all groups as they are recorded, and never resumes. It therefore
needs a history only for groups without a local replica. Keyspace notifications are collected only
while a feed needs them, because they disable the C apply path. Without watchers or feeds, nothing
is collected or sent.
"""

import math
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Final, Protocol

from raftcache.cache.keyspace.notifications import is_event_enabled, notifications_enabled
from raftcache.cluster.dispatch import NodeEvent, handles
from raftcache.cluster.messages import (
    ChangeRecord,
    HistoryPage,
    HistoryRequest,
    Interest,
    LogPosition,
    WatchedGroups,
    broadcast,
    payload,
)
from raftcache.cluster.replica.manager import ReplicaOwner
from raftcache.cluster.replica.replica import MAX_REPORTED_BYTES, Replica
from raftcache.cluster.watch.history import (
    MULTIPLE_VERSIONS,
    ChangeHistory,
    Versions,
    decode_versions,
    encode,
)
from raftcache.config import Settings
from raftcache.config.memory import FEATURE_DIVISOR
from raftcache.raft.log.log_entries import CONFIGURATION, NO_OP
from raftcache.raft.repair.recovery import SKIPPED_TERMS
from raftcache.runtime.buggify import buggify, mark
from raftcache.runtime.tick import DISPATCH

CONFIRM_INTERVAL_S: Final = 0.25
"""Interval at which a node with watchers confirms that its change histories are up to date."""
ANNOUNCE_INTERVAL_S: Final = 1.0
"""Interval at which a node reports the groups that its clients watch to all other nodes."""
PEER_TIMEOUT_S: Final = 2.0
"""Time after which another node's list of watched groups, or its request for changes, expires."""
SOURCE_TIMEOUT_S: Final = 1.0
"""Time after which a node whose copy is still out of date tries another source."""
PAGE_BYTES: Final = 256 * 1024
"""Approximate size of a page. It has at least one record, however large."""
BACKLOG_BYTES: Final = 16 * 1024 * 1024
"""Memory for the changes that other nodes' feeds copy, divided equally among all groups.

It is at most 1/12 of ``max_memory_clients``.
"""


class HistoryListener(Protocol):
    """An observer of the change histories that a ``Recorder`` maintains."""

    def on_record(self, group: int, versions: Versions, cleared: bool) -> None:
        """Handle the key changes of a log entry that was just added to a group's history."""
        ...

    def on_restart(self, group: int) -> None:
        """Handle a gap: a group's change history was replaced, and changes may have been missed."""
        ...

    def on_fresh(self, group: int) -> None:
        """Handle a new confirmation that a group's change history is up to date."""
        ...


class Feed(Protocol):
    """Receives each change of every group once and in order, except at a reported gap."""

    def on_record(self, group: int, record: ChangeRecord) -> None: ...

    def on_missed(self, group: int, missed: Interest) -> None:
        """Handle a gap in the group's ``KEYS``, ``EVENTS`` or both."""
        ...

    def on_progress(self) -> None:
        """Handle a possible change of ``Recorder.delivers``."""
        ...


@dataclass(slots=True)
class _Reader:
    """Another node that copies a change history from this node."""

    request: HistoryRequest
    requested_at: float
    answered: bool = False
    fresh_at: float = -math.inf
    """Send time of the latest request for which the replica was confirmed to be current."""


@dataclass(slots=True, eq=False)
class _Recording:
    """The change history of one group, with its source and its consumers."""

    group: int
    history: ChangeHistory | None = None
    fresh_at: float = -math.inf
    watchers: int = 0
    """Number of this node's clients that watch keys of the group."""
    local_until: float = -math.inf
    """Time until which the history is kept after a local watcher has closed, so that it can resume.
    """
    remote_until: float = -math.inf
    """Time until which the local replica records the change history for watchers on other nodes."""
    replica: Replica | None = None
    """The local source of the changes, or None while they are copied from another node."""
    in_step: bool = False
    """Whether ``replica`` has reached the end of the history, so that it reports all changes."""
    collects_events: bool = False
    """Whether ``replica`` reports all enabled keyspace notifications of its next entry."""
    notifies: bool = False
    """Whether keyspace notifications have been enabled at any time during the recording."""
    source: str = ""
    source_deadline: float = math.inf
    attempts: int = 0
    """Number of timeouts while copying, which selects the next node to try."""
    behind_since: float = math.inf
    """Time since which the history has lagged behind the local replica, or infinity."""
    confirmed_at: float = -math.inf
    """Time of the last check that the change history is up to date."""
    watching_nodes: dict[str, tuple[float, Interest]] = field(default_factory=dict)
    """The time and content of each other node's last ``WatchedGroups`` report."""
    remote_feeds: Interest = Interest.NONE
    """What the feeds of ``watching_nodes`` need."""
    readers: dict[str, _Reader] = field(default_factory=dict)


class Recorder:
    """The change histories of one node. All times are on the monotonic clock, in seconds."""

    def __init__(self, host: ReplicaOwner, settings: Settings, listener: HistoryListener) -> None:
        self._now = host.runtime.now
        self._tick = host.runtime.tick
        self._peers = host.peers
        self._topology = host.topology
        self._replicas = host.replicas
        self._max_bytes = settings.max_watch_history
        self._retention_s = settings.watch_retention
        self._backlog_bytes = min(BACKLOG_BYTES, settings.max_memory_clients // FEATURE_DIVISOR)
        self._listener = listener
        self._source_timeout_s = SOURCE_TIMEOUT_S + host.peers.slack_s
        self._recordings: dict[int, _Recording] = {}
        self._share_bytes = self._max_bytes
        self._feed: Feed | None = None
        self._interest = Interest.NONE
        self._confirm_interval_s = CONFIRM_INTERVAL_S
        self._announced: dict[int, Interest] = {}
        self._announced_at = -math.inf

    # -- the local feed

    def set_feed(self, feed: Feed, interest: Interest, confirm_interval_s: float) -> None:
        """Deliver the changes of all groups to ``feed``, or stop if ``interest`` is ``NONE``.

        Args:
            confirm_interval_s: Maximum interval at which ``fresh_at`` is renewed for ``KEYS``.
        """
        self._feed = feed if interest else None
        self._interest = interest
        self._confirm_interval_s = CONFIRM_INTERVAL_S
        if Interest.KEYS in interest:
            self._confirm_interval_s = min(CONFIRM_INTERVAL_S, confirm_interval_s)
        for group in range(self._topology.slots.groups):
            if (recording := self._recording(group)).replica is None:
                recording.confirmed_at = -math.inf
        self._tick.schedule(DISPATCH, self.on_timer)

    @handles(NodeEvent.SLOTS)
    def on_slots(self, _previous: object) -> None:
        """Extend the feed to the new groups."""
        if self._feed is not None:
            self.set_feed(self._feed, self._interest, self._confirm_interval_s)

    def delivers(self, interest: Interest, since: float) -> bool:
        """Return whether all groups deliver ``interest``, which ``set_feed`` received at ``since``.

        A copied history must have caught up, so that old changes are not replayed to a new client.
        That requires a leader. ``KEYS`` waits only briefly, because replayed keys are harmless.
        """
        keys_only = Interest.EVENTS not in interest
        overdue = keys_only and self._now() - since > CONFIRM_INTERVAL_S + self._peers.slack_s
        return all(
            each.fresh_at >= since or (overdue and each.source)
            if each.replica is None
            else each.collects_events or keys_only
            for each in self._recordings.values()
        )

    def notifies(self, group: int) -> bool:
        """Return whether the feed's source for ``group`` has had keyspace notifications enabled."""
        return self._recordings[group].notifies

    def _report_missed(self, recording: _Recording, missed: Interest) -> None:
        if self._feed is not None:
            self._feed.on_missed(recording.group, missed)

    # -- local watchers

    def acquire(self, groups: Iterable[int]) -> None:
        """Register a watcher of ``groups``, so that their histories are kept up to date."""
        for group in groups:
            recording = self._recording(group)
            if not recording.watchers:
                self._announced_at = -math.inf
            recording.watchers += 1
            recording.confirmed_at = -math.inf
        self._tick.schedule(DISPATCH, self.on_timer)

    def release(self, groups: Iterable[int]) -> None:
        """Unregister a watcher of ``groups``. Their histories are kept for ``watch_retention``."""
        until = self._now() + self._retention_s
        for group in groups:
            self._recordings[group].watchers -= 1
            self._recordings[group].local_until = until

    def fresh_at(self, group: int) -> float:
        """Return the time as of which the group's change history is known to be complete.

        Every log entry that was committed before that time is in the history. The caller must have
        registered a feed or a watcher of the group.
        """
        return self._recordings[group].fresh_at

    def history(self, group: int) -> ChangeHistory:
        """Return a watched group's history, which must have been confirmed at least once."""
        history = self._recordings[group].history
        assert history is not None
        return history

    def used_bytes(self) -> int:
        """Return the memory that all change histories use, in bytes."""
        return sum(each.history.bytes for each in self._recordings.values() if each.history)

    def _recording(self, group: int) -> _Recording:
        if group not in self._recordings:
            self._recordings[group] = _Recording(group)
        return self._recordings[group]

    def on_timer(self) -> None:
        """Start, stop and confirm recordings, and report the watched groups to other nodes."""
        if not self._recordings:
            return
        now = self._now()
        # The report goes first, so that other replicas record from the first cursor onward.
        groups = self._watched_groups()
        due = now - self._announced_at >= ANNOUNCE_INTERVAL_S
        if groups and (due or groups != self._announced):
            self._announced_at = now
            broadcast(self._peers, WatchedGroups(groups))
        self._announced = groups
        sharing = sum(map(self._keeps_history, self._recordings.values()))
        self._share_bytes = self._max_bytes // max(1, sharing)
        for recording in [*self._recordings.values()]:
            remote = recording.watching_nodes and recording.group in self._replicas
            if self._interest or remote or self._is_watched(recording):
                self._maintain(recording, now)
            else:
                self._detach(recording)
                del self._recordings[recording.group]
        if self._feed is not None:
            self._feed.on_progress()

    def _is_watched(self, recording: _Recording) -> bool:
        """Return whether a watcher on any node needs the history, or may resume from it."""
        now = self._now()
        remote = now < recording.remote_until and recording.group in self._replicas
        return bool(recording.watchers) or remote or now < recording.local_until

    def _keeps_history(self, recording: _Recording) -> bool:
        # A copy cannot be extended backward when a watcher resumes here.
        return recording.replica is None or self._is_watched(recording)

    def _watched_groups(self) -> dict[int, Interest]:
        groups = {}
        for group, recording in self._recordings.items():
            interest = Interest.HISTORY if recording.watchers else Interest.NONE
            if (replica := self._replicas.get(group)) is None or replica.split.empty:
                interest |= self._interest
            forwards = replica and recording.readers and not replica.raft.is_leader
            feeds = Interest.KEYS in self._interest or (self._interest and recording.notifies)
            if interest or forwards or feeds:
                groups[group] = interest
        return groups

    def _maintain(self, recording: _Recording, now: float) -> None:
        recording.remote_feeds = Interest.NONE
        for node, (reported_at, interest) in [*recording.watching_nodes.items()]:
            if now - reported_at > PEER_TIMEOUT_S:
                del recording.watching_nodes[node]
            else:
                recording.remote_feeds |= interest & ~Interest.HISTORY
        self._choose_source(recording)
        self._trim(recording)
        for node, reader in [*recording.readers.items()]:
            if now - reader.requested_at > PEER_TIMEOUT_S:
                del recording.readers[node]
        if now - recording.confirmed_at < self._confirm_interval_s:
            return
        recording.confirmed_at = now
        if (replica := recording.replica) is None:
            self._select_peer(recording)
            self._request_page(recording)
        elif recording.watchers or Interest.KEYS in self._interest:
            replica.raft.confirm_local_read(partial(self._on_confirmed, recording, replica, now))

    def _append(
        self, recording: _Recording, record: ChangeRecord, versions: Versions | None = None
    ) -> None:
        """Append ``record``. ``versions`` is its decoded content, if already available."""
        assert recording.history is not None
        recording.history.append(record)
        if recording.watchers and (record.versions or record.cleared):
            versions = versions or (decode_versions(record.versions) if record.versions else {})
            self._listener.on_record(recording.group, versions, record.cleared)
        if self._feed is not None and record.has_changes:
            self._feed.on_record(recording.group, record)

    def _trim(self, recording: _Recording) -> None:
        if recording.history is not None:
            share = self._share_bytes if self._keeps_history(recording) else 0
            backlog = self._backlog_bytes // self._topology.groups if recording.remote_feeds else 0
            recording.history.trim(max(share, backlog))

    def _restart(
        self,
        recording: _Recording,
        start: LogPosition,
        missed: Interest = Interest.KEYS | Interest.EVENTS,
    ) -> None:
        """Replace a change history with an empty one, so that its watchers resynchronize."""
        before, recording.history = recording.history, ChangeHistory(start)
        if before is not None:
            mark("change history restarted")
            self._listener.on_restart(recording.group)
        # Clients can be older than the first history: after a split, and see ``delivers``.
        self._report_missed(recording, missed)

    def _set_fresh(self, recording: _Recording, fresh_at: float) -> None:
        if fresh_at >= recording.fresh_at:
            recording.fresh_at = fresh_at
            self._listener.on_fresh(recording.group)
            if self._feed is not None:
                self._feed.on_progress()

    # -- recording from a local replica (``replica.ChangeListener``)

    def _choose_source(self, recording: _Recording) -> None:
        """Record changes from the local replica, if there is one and that leaves no gap."""
        replica = self._replicas.get(recording.group)
        now = self._now()
        if replica is None or replica.raft.fail_stop.stop is not None or replica.split.empty:
            self._detach(recording)
            recording.behind_since = math.inf
            return
        if recording.replica is not replica:
            self._detach(recording)
        applied = replica.raft.applied_index
        if not self._follow(recording, replica, applied):
            self._detach(recording)
            recording.behind_since = min(recording.behind_since, now)
            may_bridge = recording.history is not None and self._connected_replicas(recording.group)
            in_time = now - recording.behind_since < self._source_timeout_s
            if may_bridge and in_time and self._is_watched(recording):
                return
            self._restart(recording, _position(replica, applied))
        if recording.replica is None:
            recording.replica = replica
            recording.source = ""
            recording.behind_since = math.inf
            replica.listen(self)
        recording.in_step = self.history(replica.id).end.index == applied
        self._collect_events(recording)

    def _collect_events(self, recording: _Recording) -> None:
        """Start or stop collecting keyspace notifications, but never in the middle of an entry."""
        if (replica := recording.replica) is None or replica.applying:
            return
        enabled = notifications_enabled(replica.machine.settings.events)
        recording.notifies |= enabled
        recording.collects_events = Interest.EVENTS in self._interest | recording.remote_feeds
        replica.machine.cache.table.events = [] if enabled and recording.collects_events else None

    def _detach(self, recording: _Recording) -> None:
        if recording.replica is not None:
            recording.replica.unlisten(self)
            recording.replica.machine.cache.table.events = None
            recording.replica = None
            recording.confirmed_at = -math.inf
            recording.in_step = recording.collects_events = False
            recording.readers.clear()
            self._report_missed(recording, Interest.KEYS | Interest.EVENTS)

    def _follow(self, recording: _Recording, replica: Replica, index: int) -> bool:
        """Like ``_advance``, but restart the history if detaching would lose the feed's events."""
        if self._advance(recording, replica, index):
            return True
        if not (recording.in_step and Interest.EVENTS in self._interest):
            return False
        last_version = self.history(replica.id).end.last_version
        start = LogPosition(index, _position(replica, index).term, last_version)
        self._restart(recording, start, missed=Interest.KEYS)
        return True

    def _advance(self, recording: _Recording, replica: Replica, index: int) -> bool:
        """Extend a history up to ``index`` over no-op and configuration entries.

        Return False if that fails, the log differs, or a forced recovery or bootstrap intervenes.
        """
        history = recording.history
        log = replica.raft.log
        if history is None:
            return False
        if index < history.end.index:
            return True  # the history was copied from a replica that is further ahead
        if log.term_at(history.end.index) != history.end.term:
            return False
        while history.end.index < index:
            entry = log.entry_at(history.end.index + 1)
            if entry is None or entry[0][:1] not in (NO_OP, CONFIGURATION):
                return False
            if entry[2] - history.end.term >= SKIPPED_TERMS:
                return False
            history.append(ChangeRecord(entry[1], entry[2], history.end.last_version))
        return True

    def on_changes(self, replica: Replica, index: int, keys: list[bytes], cleared: bool) -> None:
        """Record the changes of a log entry, and pass them on to watchers and other nodes."""
        recording = self._recordings[replica.id]
        dropped = not recording.collects_events and buggify("change not recorded")
        if dropped or not self._follow(recording, replica, index - 1):
            self._detach(recording)
            return
        events = _encode_events(replica, recording.collects_events)
        self._collect_events(recording)
        if index <= self.history(replica.id).end.index:
            return
        versions = replica.machine.cache.table.versions(keys)
        encoded = encode(versions) if versions else b""
        repeated = _encode_repeated(keys) if len(versions) < len(keys) else b""
        position = _position(replica, index)
        record = ChangeRecord(
            index, position.term, position.last_version, encoded, cleared, repeated, events
        )
        self._append(recording, record, versions)
        if record.has_changes:
            for node in recording.readers:
                self._send_page(recording, node)
            if replica.raft.is_leader:
                # Otherwise a follower would apply the entry only after the next heartbeat.
                for node in recording.watching_nodes:
                    replica.raft.replication.send_commit(node)
        self._trim(recording)

    def on_gap(self, replica: Replica) -> None:
        """Stop recording from ``replica`` until the gap has been copied from another node."""
        self._detach(self._recordings[replica.id])

    def _synchronize(self, recording: _Recording, replica: Replica, fresh: bool) -> bool:
        """Return whether a history is up to date, given the ReadIndex result ``fresh``."""
        if not fresh or recording.replica is not replica:
            return False
        self._choose_source(recording)
        if recording.replica is not replica:
            return False
        if (applied := replica.raft.applied_index) < self.history(replica.id).end.index:
            # The replica has applied every committed entry, so the group has lost the others.
            self._restart(recording, _position(replica, applied))
        return True

    def _on_confirmed(
        self, recording: _Recording, replica: Replica, requested_at: float, fresh: bool
    ) -> None:
        if self._synchronize(recording, replica, fresh):
            self._set_fresh(recording, requested_at)

    # -- copying from another node

    def _connected_replicas(self, group: int) -> list[str]:
        """Return the connected nodes with a replica of ``group``, starting with its leader."""
        nodes = (self._topology.leaders[group] or "", *self._topology.placement[group])
        return [*filter(self._peers.connected, dict.fromkeys(nodes))]

    def _select_peer(self, recording: _Recording) -> None:
        """Choose the node to copy from: the leader, unless it has failed to respond."""
        nodes = self._connected_replicas(recording.group)
        now = self._now()
        if recording.source in nodes and now > recording.source_deadline:
            recording.attempts += 1
        if not nodes:
            self._report_missed(recording, Interest.EVENTS)
        source = nodes[recording.attempts % len(nodes)] if nodes else ""
        if source != recording.source or now > recording.source_deadline:
            recording.source = source
            recording.source_deadline = now + self._source_timeout_s

    def _request_page(self, recording: _Recording) -> None:
        after = None if recording.history is None else recording.history.end
        request = HistoryRequest(recording.group, after, recording.confirmed_at)
        if recording.source and math.isfinite(request.sent):
            self._peers.send(recording.source, payload(request))

    @handles(HistoryPage)
    def on_page(self, node: str, page: HistoryPage) -> None:
        """Append a page of changes from ``node`` to the history, and request the next page."""
        self._topology.advance_slots(page.groups)
        recording = self._recordings.get(page.group)
        if recording is None or recording.source != node:
            return
        if page.after != (None if recording.history is None else recording.history.end):
            return  # a second reply to a repeated request
        recording.notifies |= page.notifies
        if page.start != page.after:
            self._restart(recording, page.start)
        for record in page.records:
            self._append(recording, record)
        self._trim(recording)
        if page.records or page.fresh_at > recording.fresh_at:
            recording.source_deadline = self._now() + self._source_timeout_s
        self._set_fresh(recording, page.fresh_at)
        self._choose_source(recording)
        self._request_page(recording)

    # -- serving other nodes

    @handles(WatchedGroups)
    def on_watched_groups(self, node: str, report: WatchedGroups) -> None:
        """Start recording key changes in the local replicas of the groups that ``node`` watches."""
        for group, interest in report.groups.items():
            replica = self._replicas.get(group)
            if replica is not None and (interest or replica.raft.is_leader):
                watched = Interest.HISTORY in interest
                duration_s = self._retention_s + PEER_TIMEOUT_S if watched else 0.0
                recording = self._record_for_peer(group, duration_s)
                recording.watching_nodes[node] = self._now(), interest
                recording.remote_feeds |= interest & ~Interest.HISTORY
                self._collect_events(recording)

    def _record_for_peer(self, group: int, duration_s: float) -> _Recording:
        recording = self._recording(group)
        recording.remote_until = max(recording.remote_until, self._now() + duration_s)
        if recording.history is None:
            self._choose_source(recording)
        return recording

    @handles(HistoryRequest)
    def on_request(self, node: str, request: HistoryRequest) -> None:
        """Handle a request for a page, replying as soon as there is anything to report."""
        if request.group not in self._replicas:
            return
        reported = node in self._recording(request.group).watching_nodes
        recording = self._record_for_peer(request.group, 0.0 if reported else PEER_TIMEOUT_S)
        if (replica := recording.replica) is None:
            return
        before = recording.readers.get(node)
        is_renewal = before is None or before.request.sent != request.sent
        reader = recording.readers[node] = before or _Reader(request, 0.0)
        reader.request = request
        reader.requested_at = self._now()
        reader.answered = False
        self._send_page(recording, node)
        if is_renewal:
            confirmed = partial(self._on_reader_confirmed, recording, node, reader, request)
            replica.raft.confirm_local_read(confirmed)

    def _on_reader_confirmed(
        self,
        recording: _Recording,
        node: str,
        reader: _Reader,
        request: HistoryRequest,
        fresh: bool,
    ) -> None:
        replica = recording.replica
        if replica is None or recording.readers.get(node) is not reader:
            return
        # Synchronizing drops all readers if it has to restart the history.
        if self._synchronize(recording, replica, fresh) and node in recording.readers:
            reader.fresh_at = max(reader.fresh_at, request.sent)
            self._send_page(recording, node, confirmed=request)

    def _send_page(
        self, recording: _Recording, node: str, confirmed: HistoryRequest | None = None
    ) -> None:
        """Reply to ``node`` if there are new changes or its request was just ``confirmed``.

        Only a confirmation makes it certain that a position outside the history will never be in
        it.
        """
        reader = recording.readers[node]
        history = self.history(recording.group)
        after = start = reader.request.after
        congested = self._peers.congested(node) or buggify("history page delayed")
        if reader.answered or congested:
            return
        if start is None or start not in history:
            if confirmed is None or confirmed.after != after:
                return
            start = history.start
        records = history.page(start.index, PAGE_BYTES)
        if records or confirmed is not None:
            complete = not records or records[-1].index == history.end.index
            fresh_at = reader.fresh_at if complete else -math.inf
            reader.answered = True
            group = recording.group
            groups = self._topology.slots.groups
            page = HistoryPage(group, after, start, records, fresh_at, recording.notifies, groups)
            self._peers.send(node, payload(page))
            if buggify("history request answered twice"):  # as when it was renewed meanwhile
                self._peers.send(node, payload(page))

    # -- connections

    @handles(NodeEvent.PEER_UP)
    def on_up(self, node: str) -> None:
        """Report the watched groups to a newly connected node."""
        if groups := self._watched_groups():
            self._peers.send(node, payload(WatchedGroups(groups)))

    @handles(NodeEvent.PEER_DOWN)
    def on_down(self, node: str) -> None:
        """Drop the requests of a disconnected node, and stop copying change histories from it."""
        for recording in self._recordings.values():
            recording.readers.pop(node, None)
            if recording.source == node:
                recording.source = ""
                recording.confirmed_at = -math.inf


def _encode_repeated(keys: list[bytes]) -> bytes:
    return encode({key: MULTIPLE_VERSIONS for key, count in Counter(keys).items() if count > 1})


def _encode_events(replica: Replica, collected: bool) -> bytes | None:
    """Return ``ChangeRecord.events`` for the entry that ``replica`` has just applied."""
    table = replica.machine.cache.table
    flags = replica.machine.settings.events
    if not collected and notifications_enabled(flags):
        return None
    events = [each for each in table.events or () if is_event_enabled(each[0], flags)]
    if sum(len(key) for _, key in events) > MAX_REPORTED_BYTES:  # one key can have many events
        return None
    return encode((flags, events)) if events else b""


def _position(replica: Replica, index: int) -> LogPosition:
    """Return the log position of the replica's last applied entry, whose index is ``index``."""
    term = replica.raft.log.term_at(index)
    assert term is not None
    return LogPosition(index, term, replica.machine.cache.table.version)
