"""AppendEntries between the engine and the network (Raft section 5.3).

The engine builds and handles the messages (see ``pysyncobj``). This module decides when each
follower is sent one, validates incoming messages, and adds these guarantees:

- An acknowledgment counts only on the current connection and in the current term.
- A follower acknowledges only durable entries, and never overwrites a committed entry.
- A follower with a conflicting log replies with the first index of the conflicting term, so the
  leader does not backtrack one entry at a time.
"""

from bisect import bisect_left
from collections.abc import Sequence
from typing import Final

from msgspec.structs import astuple

from raftcache.raft import messages as wire
from raftcache.raft.log.configuration import decode_configuration
from raftcache.raft.log.log_entries import COMMAND, CONFIGURATION, NO_OP, SKIP, Entry, decode_skip
from raftcache.raft.replication.lag import CommitHistory
from raftcache.raft.replication.link_delay import LinkDelay
from raftcache.raft.replication.progress import NEVER, PROBE, REPLICATE, SNAPSHOT, Progress
from raftcache.raft.replication.thrifty import Thrifty
from raftcache.runtime.buggify import buggify, mark
lazy from raftcache.raft.group import RaftGroup

CHECK_QUORUM_TIMEOUTS: Final = 2.0
"""Election timeouts without replies from a quorum after which a leader steps down."""
MAX_BACKLOG_BYTES: Final = 16 * 1024 * 1024
"""Unwritten bytes above which a follower drops new entries. The leader resends them."""
MAX_BURST_BYTES: Final = 1024 * 1024
"""Bytes sent to a follower per tick, so that backpressure can limit the send buffer."""
_FORCED_RECOVERY_HINT: Final = (
    "; if this node was excluded from a forced recovery, restart it without its data"
)


class Replication:
    """AppendEntries sender and receiver of one replica."""

    def __init__(self, group: RaftGroup) -> None:
        self._group = group
        self._id = group.id
        self._engine = group.engine
        self._log = group.log
        self._election = group.election
        self._leases = group.leases
        self._clock = group.machine.clock
        self._send = group.network.send
        self._now = group.runtime.now
        self._heartbeat_s = group.options.heartbeat_s
        self._max_append_bytes = group.options.max_append_bytes
        # Leader state.
        self._followers = group.followers
        self._commits = CommitHistory(0, group.network.slack_s)
        self._thrifty = Thrifty(group.followers, group.runtime, self._send_missing)
        self.link_delay = LinkDelay(group.runtime)
        self._elected_at = NEVER
        self._handled_index = 0
        """The log's last index when ``send_new`` last ran or the term began."""
        self._highest_ack = 0
        """Highest index that any follower has acknowledged in this term."""
        self._resumed = False
        """Whether replication to a follower has resumed, so that ``send_new`` must run."""
        # Follower state.
        self.leader_commit: int | None = None
        """Commit index in the last message from a leader, or None if there has been none."""
        self._last_ack: tuple[str, int, int] | None = None
        """Last acknowledgment sent, as (leader, term, next index)."""
        self._last_ack_at = 0.0
        self._pending_ack: tuple[str, int, int] | None = None
        """Acknowledgment waiting for the disk. A new term invalidates it, so one suffices."""

    # -- followers and their connections

    def reconfigure(self, learner: str | None) -> None:
        """Update the set of followers after the voters or the learner have changed."""
        group = self._group
        old_followers = [*self._followers]
        self._engine.reconfigure(group.voters, learner)
        self._followers.reconfigure(group.other_voters, learner)
        self._thrifty.reconfigure(group.network.batching.ranking_for(group.other_voters))
        for node in old_followers:
            if node not in self._followers:
                group.snapshots.stop(node)
        for node, follower in self._followers.items():
            if node not in old_followers and group.network.connected(node):
                self._probe(follower, self._log.last_index)

    def on_up(self, node: str) -> None:
        self.on_down(node)
        if (follower := self._followers.get(node)) is not None:
            self._probe(follower, follower.sent)

    def on_down(self, node: str) -> None:
        """Reset the state for ``node`` after a disconnect, which loses in-flight messages."""
        if node in self._followers:
            self._followers[node].disconnect()
        self._thrifty.flush()
        if self._last_ack is not None and self._last_ack[0] == node:
            self._last_ack = None
        if self._pending_ack is not None and self._pending_ack[0] == node:
            self._pending_ack = None

    def on_congested(self, node: str, congested: bool) -> None:
        follower = self._followers.get(node)
        if follower is None:
            return
        follower.congested = congested
        if congested:
            self._thrifty.flush()
        else:
            follower.sent_at = NEVER
            self._resumed = True

    def on_snapshot_ended(self, node: str) -> None:
        """Probe ``node`` after a snapshot transfer. Its reply shows whether it needs another."""
        follower = self._followers.get(node)
        if follower is not None and follower.state in (SNAPSHOT, REPLICATE):
            self._probe(follower, follower.sent)

    def _probe(self, follower: Progress, index: int) -> None:
        follower.probe(index)
        self._resumed = True

    # -- leader: sending

    def begin_term(self) -> None:
        """Initialize the leader state after winning an election."""
        self._followers.match_all = position = self._followers.assumed_position
        for follower in self._followers.values():
            follower.begin_term(position)
        self.link_delay = LinkDelay(self._group.runtime)
        self._commits = CommitHistory(self._log.last_index, self._group.network.slack_s)
        self._elected_at = self._now()
        self._highest_ack = 0
        self._handled_index = self._log.last_index
        self._resumed = True

    @property
    def has_work(self) -> bool:
        """Whether ``send_new`` needs to run."""
        return self._group.is_leader and (
            self._resumed or self._log.last_index != self._handled_index
        )

    def send_new(self) -> None:
        """Send new entries to the preferred followers, and defer them for the others."""
        if not self.has_work:
            return
        last = self._log.last_index
        handled_index = self._handled_index
        self._handled_index = last
        self._resumed = False
        if self._log.durable_index == last or not self._followers.voters:
            self.advance_commit()  # a log in memory does not call ``on_durable``
        preferred: Sequence[str] = ()
        if last > handled_index:
            size = 0
            for entry in self._log.entries_after(handled_index):
                size += len(entry[0])
            preferred = self._thrifty.select_preferred(last, size, self.link_delay.seconds)
            if self._leases.promises:
                preferred = [*preferred, *filter(self._leases.may_hold, self._followers)]
        for node in self._thrifty.ranking.nodes:
            follower = self._followers[node]
            if follower.sent_at == NEVER or (node in preferred and follower.can_pipeline):
                self._send_missing(follower)
            elif follower.can_pipeline and follower.sent < last:
                self._thrifty.defer(follower, last)

    def flush_deferred(self) -> None:
        """Send the entries that ``thrifty`` has deferred."""
        self._thrifty.flush()

    def _send_missing(self, follower: Progress) -> None:
        """Send unsent entries to ``follower``, or a heartbeat if there are none.

        In ``PROBE``, it receives one message with entries, and only heartbeats until it replies.
        """
        follower.deferred = False
        probing = follower.state is PROBE
        if not (probing or follower.state is REPLICATE) or follower.congested:
            return
        if not self._group.is_leader:
            return
        last = self._log.last_index
        if follower.sent < self._log.first_index:
            # The entry was trimmed before the follower replied. Probe at the end of the log; the
            # follower rejects the probe if it lacks entries.
            follower.probe(last)
        max_bytes = 1 if buggify("append of one entry") else self._max_append_bytes
        if probing and (follower.sent_at != NEVER or buggify("probe without entries")):
            max_bytes = 0
        remaining = MAX_BURST_BYTES
        while self._send_next(follower, max_bytes) < last and not probing:
            if self._log.is_paged_out(follower.sent + 1):
                self._group.log_reader.read_unsent(follower)
                return
            remaining -= max_bytes
            if remaining <= 0 or buggify("appends sent in several iterations"):
                follower.sent_at = NEVER
                self._resumed = True
                self._group.runtime.call_soon(self._group.schedule)
                return

    def send_page(self, node: str, page: list[Entry]) -> None:
        """Send entries that were read from disk, unless ``node`` no longer expects them."""
        follower = self._followers.get(node)
        if follower is None or not (self._group.is_leader and follower.can_pipeline):
            return
        while page and page[0][1] <= follower.sent + 1 <= page[-1][1]:
            mark("paged-out entries sent")
            self._send_next(follower, self._max_append_bytes, page)
        self._send_missing(follower)

    def _send_next(
        self, follower: Progress, max_bytes: int, page: list[Entry] | None = None
    ) -> int:
        """Send the engine's next AppendEntries to ``follower``, and return the last index sent."""
        group = self._group
        node = follower.node
        prev_index, prev_term, commit, entries = self._engine.next_append(node, max_bytes, page)
        now = self._now()
        sent = prev_index + len(entries)
        if self._log.skips:
            commit = group.fail_stop.commit_for(sent)
        follower.sent_at = now
        follower.commit_sent = commit
        clock_ms = self._clock.at_ms(now)
        match_all = self._followers.match_all
        term = self._log.term
        pairs = [(entry[0], entry[2]) for entry in entries]
        message = wire.Append(
            self._id, term, prev_index, prev_term, commit, pairs, clock_ms, match_all
        )
        # Writes prolong neither state, so this cannot exempt an endless stream of entries.
        if not group.leader_ready or (follower.stop and group.applied_index < follower.stop.index):
            message.essential = True
        self._send(node, message)
        return sent

    def send_commit(self, node: str) -> None:
        """Send a new commit index to ``node`` immediately, because it is waiting for it."""
        follower = self._followers.get(node)
        if follower is None:
            return
        if follower.deferred or follower.commit_sent < self._group.commit_index:
            self._send_missing(follower)

    def on_timer(self) -> None:
        """Send heartbeats and deferred entries, and step down without a responsive quorum."""
        now = self._now()
        commit = self._group.commit_index
        self._commits.record(now, commit)
        timeout_s = self._quorum_timeout_s()
        for follower in self._followers.values():
            heartbeat_due = now - follower.sent_at > 0.7 * self._heartbeat_s
            if heartbeat_due or follower.commit_sent < commit:
                self._send_missing(follower)
        responsive = 1 + sum(
            now - each.last_reply_at < timeout_s for each in self._followers.voters
        )
        if responsive < self._group.majority and now - self._elected_at >= timeout_s:
            self._engine.resign()

    def lags(self, node: str) -> bool:
        """Return whether the follower ``node`` is too far behind (see ``lag``)."""
        return self._followers[node].match < self._commits.due_index(self._now())

    def _quorum_timeout_s(self) -> float:
        return CHECK_QUORUM_TIMEOUTS * self._group.options.election_timeout_s

    def advance_commit(self) -> None:
        """Advance the commit index if a quorum may have stored an uncommitted entry."""
        group = self._group
        if not group.is_leader:
            return
        limit = self._highest_ack if self._followers.voters else self._log.durable_index
        if limit > group.commit_index:
            held = self._leases.commit_limit() if self._leases.promises else limit
            self._engine.advance_commit(held)
        self.link_delay.update(self._log.durable_index, group.commit_index)

    # -- leader: handling replies

    def on_append_reply(self, node: str, message: wire.AppendReply) -> None:
        _, term, next_index, success, reset, writable, healthy, stop, applied = astuple(message)
        follower = self._followers.get(node)
        if follower is None:
            mark("append reply from non-member ignored")
            return
        if not self._group.is_leader or not self._is_current(term):
            self._election.on_higher_term(term)
            return
        follower.last_reply_at = self._now()
        follower.disk_writable = writable
        follower.healthy = healthy
        follower.stop = stop
        follower.applied = applied
        follower.awaits_repair = stop is not None
        index = next_index - 1
        if not 0 <= index <= self._log.last_index:
            return
        if success:
            self._engine.acknowledge(node, index)
            follower.acknowledged = max(follower.acknowledged, index)
            if index > follower.position:
                follower.position = index
            self._highest_ack = max(self._highest_ack, index)
            self.advance_commit()
            self._thrifty.on_ack(node, index)
            if follower.state is PROBE:
                follower.state = REPLICATE
                if follower.sent < self._log.last_index:
                    self._send_missing(follower)
            elif self._log.paged_entries:
                self._group.log_reader.read_unsent(follower)
        elif reset:
            if not healthy:  # earlier acknowledgments may come from a since-deleted replica
                self._engine.forget(node, index)
            self._rewind(follower, index)

    def _is_current(self, term: int) -> bool:
        """Reject acknowledgments from other terms, whose entries may have been replaced."""
        if term != self._log.term:
            mark("append reply from another term ignored")
            return False
        return True

    def record_reply(self, node: str) -> None:
        if node in self._followers:
            self._followers[node].last_reply_at = self._now()

    def _rewind(self, follower: Progress, index: int) -> None:
        """Resend the entries after ``index`` to ``follower``, which has rejected an AppendEntries.

        The follower will also reject the messages already in flight. Further rejections are
        therefore ignored for half a heartbeat interval, unless they request earlier entries.
        """
        now = self._now()
        if index < follower.rewound_to or now - follower.rewound_at >= 0.5 * self._heartbeat_s:
            follower.rewound_to = index
            follower.rewound_at = now
            if self._log.term_at(index) is None or buggify("snapshot instead of entries"):
                follower.state = SNAPSHOT
                self._group.snapshots.start(follower.node)
            else:
                follower.probe(index)
                follower.position = index
                self._send_missing(follower)

    def on_snapshot_installed(self, node: str, index: int) -> None:
        """Record that ``node`` has installed a snapshot, not necessarily durably."""
        self._engine.resume_after(node, max(self._followers[node].sent, index))

    # -- follower: receiving entries

    def on_append(self, node: str, message: wire.Append) -> None:
        """Validate AppendEntries from ``node``, pass it to the engine, and reply."""
        _, term, prev_index, prev_term, commit, pairs, clock_ms, match_all, essential = astuple(
            message
        )
        group = self._group
        log = self._log
        if term < log.term:
            self._send(node, wire.TermNotice(self._id, log.term))
            return
        self._election.reset_timer()
        self.leader_commit = commit
        self._followers.match_all = max(self._followers.match_all, match_all)
        check_commands(pairs)
        throttled = group.throttled and not (essential and self._may_exceed_limits())
        if log.backlog > MAX_BACKLOG_BYTES or throttled or buggify("append dropped"):
            # Drop the entries. The next append will leave a gap, and its rejection carries the
            # index from which to resume.
            self.follow(node, term)
            self._reply(node, 1, success=False)
            return
        entries = [(pair[0], index, pair[1]) for index, pair in enumerate(pairs, prev_index + 1)]
        if prev_index < log.first_index:
            # A local snapshot covers these entries, so they are committed and must match. The
            # engine would reject the message because it cannot find the previous entry.
            covered = log.first_index - prev_index
            if entries:
                _, prev_index, prev_term = entries[:covered][-1]
                del entries[:covered]
            self.check_covered(prev_term, log.first_index)
            if prev_index < log.first_index:
                self.on_verified(node, term, prev_index)
                return
        if prev_index <= group.commit_index:
            self._check_committed(prev_index, prev_term, entries)
        next_index, matches = self._engine.on_append(
            node, term, prev_index, prev_term, commit, entries
        )
        if not matches:
            self._reject(node, self._skip_conflicting_term(next_index))
            return
        self._acknowledge(node, term, next_index)
        applied = group.applied_index
        if not clock_ms and any(x[:1] == COMMAND and index > applied for x, index, _ in entries):
            self._clock.rewind()
        if log.last_index < next_index:
            self._clock.sync(term, clock_ms)
        else:
            mark("append contained only entries already in log")
            if commit >= next_index:
                mark("follower capped commit index at last matching entry")

    def _may_exceed_limits(self) -> bool:
        """Return False for a running replica whose WAL would leave no space for its snapshots."""
        return self._group.fail_stop.stop is not None or not self._log.wal_too_large

    def _check_committed(self, prev_index: int, prev_term: int, entries: list[Entry]) -> None:
        """Raise ``WireError`` on a conflict with a committed entry (Raft section 5.4.3)."""
        committed = entries[: self._group.commit_index - prev_index]
        for _, index, term in ((b"", prev_index, prev_term), *committed):
            if self._log.term_at(index) != term:
                mark("append overwriting committed entry rejected")
                raise wire.WireError(
                    f"append would overwrite committed entry {index}{_FORCED_RECOVERY_HINT}"
                )

    def check_covered(self, term: int, committed: int) -> None:
        """Raise ``WireError`` if the leader's log cannot contain the entry at ``committed``.

        ``term`` belongs to a leader's entry at or before that index, and terms never decrease.
        """
        if term > (self._log.term_at(committed) or 0):
            raise wire.WireError(
                "locally committed entries are missing from the leader's"
                f" log{_FORCED_RECOVERY_HINT}"
            )

    def _skip_conflicting_term(self, next_index: int) -> int:
        """Back up over the uncommitted entries of a conflicting term (Raft section 5.3).

        After a restart, the whole log counts as uncommitted. The first attempt therefore stops at
        ``match_all``, because the leader would send a snapshot in place of earlier entries.
        """
        log = self._log
        match_all = self._followers.match_all
        term = self._log.term_at(next_index)
        if term is None:
            return next_index
        floor = max(self._group.commit_index, match_all if match_all < next_index else 0)
        term_start = log.first_index + bisect_left(log.entries, term, key=lambda entry: entry[2])
        index = min(next_index, max(term_start, floor + 1))
        if index < next_index:
            mark("follower backtracked over a conflicting term")
        return index

    def follow(self, node: str, term: int) -> None:
        if not self._group.follows(node, term):
            self._engine.follow(node, term)

    def on_verified(self, node: str, term: int, index: int) -> None:
        """Commit and acknowledge up to ``index``, which a snapshot has shown to be committed."""
        self._engine.follow(node, term, index)
        self._acknowledge(node, self._log.term, index + 1)

    # -- follower: replying

    def _reject(self, node: str, next_index: int) -> None:
        """Reject an append, requesting entries from ``next_index`` onward."""
        self._last_ack = None  # ensures that the next acknowledgment is not suppressed
        # A snapshot that is being installed may close the gap, so do not request another.
        self._reply(node, next_index, success=False, reset=not self._group.snapshots.installing)

    def _acknowledge(self, node: str, term: int, next_index: int) -> None:
        """Acknowledge the durable entries below ``next_index``, suppressing rapid repeats."""
        recovery = self._group.recovery
        if recovery.active and recovery.ignores_messages:
            return  # the entries arrived before the recovery, perhaps from a deposed leader
        durable = self._durable_next(node, term, next_index)
        if durable is None:
            return
        if buggify("acknowledgment deferred to next heartbeat"):
            return
        now = self._now()
        ack = (node, term, durable)
        if ack != self._last_ack or now - self._last_ack_at >= 0.5 * self._heartbeat_s:
            self._last_ack = ack
            self._last_ack_at = now
            self._reply(node, durable, success=True)

    def _durable_next(self, node: str, term: int, next_index: int) -> int | None:
        """Return the next index to acknowledge now, if any. ``on_durable`` sends the rest."""
        will_remember = self._group.hard_state_durable
        durable_index = self._log.durable_index
        if will_remember and durable_index >= next_index - 1:
            return next_index
        self._pending_ack = (node, term, next_index)
        return durable_index + 1 if will_remember else None

    def on_durable(self) -> None:
        """Advance the commit index and send the pending acknowledgment after a disk write."""
        self.advance_commit()
        if self._pending_ack is not None:
            (node, term, next_index), self._pending_ack = self._pending_ack, None
            if self._same_term(term):
                next_index = min(next_index, self._log.last_index + 1)
                self._acknowledge(node, self._log.term, next_index)

    def _same_term(self, term: int) -> bool:
        """Return whether the term is unchanged. A new leader may have replaced the entries."""
        if term != self._log.term:
            mark("pending acknowledgment dropped after term change")
            return False
        return True

    def _reply(self, node: str, next_index: int, *, success: bool, reset: bool = False) -> None:
        term = self._log.term
        stop = self._group.fail_stop.stop
        healthy = stop is None and self._group.may_vote and self._group.gate.has_state
        state = self._log.disk_writable, healthy, stop, self._group.applied_index
        self._send(node, wire.AppendReply(self._id, term, next_index, success, reset, *state))


def check_commands(entries: list[tuple[bytes, int]]) -> None:
    """Raise ``WireError`` if an entry is malformed or has an unknown type."""
    for command, _ in entries:
        if command[:1] != COMMAND and command != NO_OP:
            (_check_skip if command[:1] == SKIP else check_configuration)(command)


def _check_skip(command: bytes) -> None:
    try:
        decode_skip(command)
    except ValueError as error:
        raise wire.WireError(f"malformed Skip log entry: {error}") from None


def check_configuration(command: bytes) -> None:
    """Raise ``WireError`` unless ``command`` is a well-formed Raft configuration entry."""
    if command[:1] != CONFIGURATION:
        raise wire.WireError(f"unexpected entry type {command[:1]!r}")
    try:
        decode_configuration(command)
    except ValueError as error:
        raise wire.WireError(f"malformed configuration: {error}") from None
