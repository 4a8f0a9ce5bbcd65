"""Fail-stop handling for replicas whose state machine cannot be trusted.

A *stopped* replica applies no entries, serves no reads and takes no snapshots. Its log, term and
vote are intact, so it still acknowledges entries and votes, and no acknowledged write depends on
its repair. It can also win an election, because it may have the longest log. It then rejects
proposals and transfers leadership as soon as a follower has caught up. A running leader repairs a
stopped follower with a snapshot.

A replica stops for one of four causes (``messages.StopCause``):

- The state machine raised an exception. With a data directory, the process exits instead and
  rebuilds the state on restart. In in-memory mode, exiting would lose the node's other replicas.
- The process crashed repeatedly while applying the same entry (see ``apply_record``).
- The replica's state differs from that of the majority (see ``state_check``).
- The node lacks the memory for both the replica's state and a snapshot that it is receiving. This
  is not an error. A majority has a newer state than such a replica (see ``snapshot_transfer``).

If all replicas stop, none can repair the others. An operator then has the leader append a ``Skip``
entry. Because the decision is in the log, every replica follows it, including during replay. A
replica that has already applied the skipped entry stops when it reaches the ``Skip``, and is
repaired.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import structlog

from raftcache.raft.apply_record import APPLYING, DIVERGED
from raftcache.raft.log_entries import NO_OP, Skip
from raftcache.raft.messages import ReplicaStop, StopCause
from raftcache.raft.progress import REPLICATE, SNAPSHOT, Progress
from raftcache.runtime.buggify import buggify, mark

if TYPE_CHECKING:
    from raftcache.raft.group import RaftGroup

_REASONS: Final = {
    StopCause.DIVERGED: "its state differs from that of the other replicas",
    StopCause.FAILED: "applying the entry failed",
    StopCause.CRASHED: "applying the entry crashes the process",
    StopCause.DISCARDED: "it is waiting for a snapshot, and has discarded its old state",
}
_WRONG_STATE: Final = (StopCause.DIVERGED, StopCause.DISCARDED)
"""The fail-stop causes after which a replica's state does not match its applied log entries."""

_logger = structlog.get_logger()


def describe_stop(group: int, stop: ReplicaStop) -> str:
    """Describe for operators at which log entry a replica has stopped applying, and why."""
    return f"group {group} is stopped at entry {stop.index}: {_REASONS[stop.cause]}"


def _rank(stop: ReplicaStop | None) -> tuple[bool, bool, int]:
    """Return a sort key that ranks replicas by how usable their state is.

    A replica that still applies log entries (``stop`` is None) ranks highest. One whose state has
    diverged or was discarded ranks lowest. Otherwise, a replica that stopped applying at a later
    entry ranks higher.
    """
    if stop is None:
        return True, True, 0
    return (
        False,
        stop.cause not in _WRONG_STATE,
        stop.index * (stop.cause is not StopCause.DISCARDED),
    )


class FailStop:
    """Handler that stops a replica from applying log entries when its state cannot be trusted."""

    def __init__(self, group: RaftGroup) -> None:
        self._group = group
        self._log = group.log
        self._machine = group.machine
        self._record = group.log.apply_record
        self._slots = self._record.slots
        self.stop: ReplicaStop | None = None
        """The log index at which this replica stopped applying entries, and the cause. None if the
        replica has not stopped.
        """
        self.stops = 0
        """Number of times that the replica has stopped applying log entries after an error."""
        self.crash_index = 0
        """Index of an entry that has repeatedly crashed the process, or 0.

        The replica stops at that entry instead of applying it again.
        """
        self._last_skip_index = 0
        """Log index of the last ``Skip`` entry that this replica has executed.

        A ``Skip`` entry records an operator's decision not to apply an earlier entry.
        """
        self._proposed_skip = (0, 0)
        """Index and term of the last ``Skip`` entry that this replica appended as leader.

        A ``Skip`` entry records an operator's decision not to apply an earlier entry.
        """
        self._read_record()

    def _read_record(self) -> None:
        group = self._group
        index, crashes = self._record.take_crash()
        if index:
            _logger.error(
                "previous process terminated while applying a log entry",
                group=group.id,
                index=index,
                crashes=crashes,
            )
        if crashes >= group.options.max_apply_attempts:
            self.crash_index = index
        if self._slots[DIVERGED] > group.applied_index:
            self._enter(ReplicaStop(self._slots[DIVERGED], StopCause.DIVERGED))

    # -- applying

    def apply(self, index: int, payload: bytes | memoryview, decoded: Any) -> Any:
        """Apply a committed command and return its result.

        This is the only caller of ``StateMachine.apply``. If the state machine raises an exception,
        ``stop`` is set and the result is None.
        """
        self._slots[APPLYING] = index
        try:
            result = self._machine.apply(index, payload, decoded)
        except Exception as error:
            self._fail("failed to apply log entry", index, error)
            return None
        self._slots[APPLYING] = 0
        return result

    def advance(self, index: int, payload: bytes | memoryview, decoded: Any) -> bool:
        """Apply the next step of an expensive log entry, and return whether ``apply`` can now
        complete it.

        If the state machine raises an exception, ``stop`` is set.
        """
        self._slots[APPLYING] = index
        try:
            complete = self._machine.advance(payload, decoded)
        except Exception as error:
            self._fail("failed to apply log entry", index, error)
            return False
        self._slots[APPLYING] = 0
        return complete

    def install(self, restored: Any, index: int) -> bool:
        """Replace the state with a snapshot up to ``index``. Return False on failure."""
        self._group.state_check.cancel()
        try:
            self._machine.install(restored)
        except Exception as error:
            # The state is now undefined, so any other replica's state is preferable.
            self._fail("failed to install snapshot", index, error, StopCause.DIVERGED)
            return False
        return True

    def _fail(
        self, event: str, index: int, error: Exception, cause: StopCause = StopCause.FAILED
    ) -> None:
        group = self._group
        if self._log.on_disk:
            group.runtime.abort(event, error, group=group.id, index=index)
        else:
            _logger.critical(event, group=group.id, index=index, exc_info=error)
        group.applied_index = min(group.applied_index, index - 1)
        self._stop(ReplicaStop(index, cause))

    # -- stopping

    def on_diverged(self) -> None:
        """Stop the replica because its state differs from that of the group."""
        self._slots[DIVERGED] = index = self._group.applied_index + 1
        self._stop(ReplicaStop(index, StopCause.DIVERGED))

    @property
    def discarded(self) -> bool:
        """Whether the replica has discarded its state to free memory, and is waiting for a
        snapshot.
        """
        return self.stop is not None and self.stop.cause is StopCause.DISCARDED

    def discard_state(self) -> None:
        """Stop the replica and free its state, so that a snapshot fits into memory."""
        mark("replica state discarded to free memory for an incoming snapshot")
        index = self._group.applied_index + 1 if self.stop is None else self.stop.index
        self._stop(ReplicaStop(index, StopCause.DISCARDED))
        self._machine.discard()

    def _enter(self, stop: ReplicaStop) -> None:
        self.stop = stop
        if self.discarded:
            _logger.info("discarding replica state to receive a snapshot", group=self._group.id)
            return
        mark("replica stopped applying entries")
        self.stops += 1
        reason = _REASONS[stop.cause]
        _logger.error("replica stopped", group=self._group.id, index=stop.index, reason=reason)

    def _stop(self, stop: ReplicaStop) -> None:
        group = self._group
        self._enter(stop)
        group.state_check.cancel()
        group.snapshots.stop_all()
        self._machine.on_leadership()
        group.proposals.complete_all()

    # -- repair

    def needs_snapshot(self, index: int) -> bool:
        """Return whether a snapshot up to ``index`` would repair this replica.

        Only a replica that has stopped applying log entries needs repair.
        """
        return self.stop is not None and index >= self.stop.index

    def on_installed(self, index: int) -> None:
        """Resume applying entries if the installed snapshot covers the entry that stopped this
        replica.

        ``index`` is the last log index that the snapshot covers.
        """
        if self.needs_snapshot(index):
            mark("replica repaired")
            self._resume("replica repaired from a snapshot")

    def _resume(self, event: str) -> None:
        if not self.discarded:
            _logger.warning(event, group=self._group.id, index=self._group.applied_index)
        self.stop, self.crash_index = None, 0
        self._machine.on_leadership()
        self._group.schedule()

    def on_timer(self) -> None:
        """Repair or resume replicas that have stopped applying log entries.

        A leader sends a snapshot to each stopped follower. If this replica is stopped itself, it
        tries to resume. Call every half heartbeat interval.
        """
        group, log = self._group, self._log
        self._record.reset_crashes(group.applied_index)
        if self.crash_index <= group.applied_index:
            self.crash_index = 0
        if log.skips:
            log.skips = {
                skip_index: skip
                for skip_index, skip in log.skips.items()
                if skip_index >= log.first_index
            }
        if self.stop is not None:
            self._resume_if_skipped(self.stop)
        if not group.is_leader:
            return
        if self.stop is not None:
            self._transfer_leadership()
        elif group.leader_ready:
            for follower in [*group.followers.values()]:
                if follower.stop is not None and follower.state is REPLICATE:
                    self._repair(follower, follower.stop)

    def _repair(self, follower: Progress, stop: ReplicaStop) -> None:
        group = self._group
        if buggify("repair delayed"):
            return
        if group.applied_index >= stop.index:
            follower.state = SNAPSHOT
            group.snapshots.start(follower.node)
        elif self._log.last_index < stop.index and group.accepts_proposals:
            # The snapshot must be newer than any that the follower has stored itself.
            self._append(NO_OP)

    def _transfer_leadership(self) -> None:
        best = max(self._up_to_date_followers(), key=lambda each: _rank(each.stop), default=None)
        if best is not None and _rank(best.stop) > _rank(self.stop):
            mark("stopped leader transfers leadership")
            self._group.transfers.begin(best.node)

    def _up_to_date_followers(self) -> list[Progress]:
        """Return the responsive voters that have acknowledged the entire log and could lead."""
        group, last = self._group, self._log.last_index
        return [
            each
            for each in group.followers.voters
            if group.is_responsive(each.node) and each.match == last and (each.healthy or each.stop)
        ]

    def _append(self, command: bytes) -> int:
        index = self._group.engine.append(command)
        self._group.replication.send_new()
        self._group.schedule()
        return index

    # -- skipping an entry

    def propose_skip(self, index: int, *, keep_partial: bool, force: bool) -> None:
        """Propose skipping the log entry that this leader cannot apply, on an operator's request.

        Args:
            index: Index of the entry to skip.
            keep_partial: Allow the group to continue with this replica's state, even if the entry
                has partly modified that state or the state has diverged from the other replicas.
            force: Proceed if a majority of the voters is known to have stopped applying entries.
                By default, all voters must have stopped.

        Raises:
            ValueError: A precondition does not hold. The message names the precondition.
        """
        group, stop = self._group, self.stop
        if not group.is_leader:
            raise ValueError(f"{group.node} is not the leader of group {group.id}")
        if stop is None:
            raise ValueError(
                f"the leader of group {group.id} has not stopped applying log entries, so there"
                " is no entry to skip"
            )
        if stop.index != index:
            raise ValueError(f"group {group.id} is stopped at entry {stop.index}, not {index}")
        if self.discarded and self._log.on_disk:
            raise ValueError(
                f"cannot skip the entry: {group.node} has discarded its state of group {group.id}."
                f" Restart {group.node} to rebuild that state from its data directory"
            )
        self._check_voters(force)
        partial = stop.cause is not StopCause.CRASHED
        if partial and not keep_partial:
            raise ValueError(
                f"{describe_stop(group.id, stop)}, and its earlier state cannot be rebuilt. Pass"
                f" --keep-partial to continue with the state that {group.node} has now"
            )
        if self._proposed_skip[1] == self._log.term and self._proposed_skip[0] > group.commit_index:
            return  # retry of a pending skip
        # A diverged replica has no entry to skip: the decision takes effect at its own index.
        target = self._log.last_index + 1 if stop.cause in _WRONG_STATE else index
        self._proposed_skip = self._append(Skip(target, partial).encode()), self._log.term
        _logger.warning("proposed skipping log entry", group=group.id, index=index)

    def _check_voters(self, force: bool) -> None:
        group, current = self._group, self._up_to_date_followers()
        for follower in current:
            if _rank(follower.stop) > _rank(self.stop):
                raise ValueError(
                    f"{follower.node} has a newer state of group {group.id} and is becoming"
                    " leader; check `raftcache status` again"
                )
        missing = sorted({*group.other_voters} - {follower.node for follower in current})
        if len(group.voters) - len(missing) < group.majority:
            raise ValueError(
                "cannot skip the entry: fewer than a majority of the replicas of group"
                f" {group.id} are known to have stopped applying entries. Start the missing"
                " replicas and retry"
            )
        if missing and not force:
            raise ValueError(
                f"{', '.join(missing)} may have applied the entry. Start all replicas of group"
                f" {group.id}, or pass --force to discard what only the missing ones have applied"
            )

    def _find_skip(self, index: int) -> int:
        """Return the log index of the last decision to skip the entry at ``index``, or 0.

        An operator makes the decision, and a ``Skip`` entry records it in the log.
        """
        return max(
            (skip_index for skip_index, skip in self._log.skips.items() if skip.index == index),
            default=0,
        )

    def _was_proposed_here(self, skip_index: int) -> bool:
        return (skip_index, self._log.term_at(skip_index)) == self._proposed_skip

    def _resume_if_skipped(self, stop: ReplicaStop) -> None:
        group = self._group
        skip_index = (
            self._proposed_skip[0] if stop.cause in _WRONG_STATE else self._find_skip(stop.index)
        )
        if (
            not group.applied_index < skip_index <= group.commit_index
            or skip_index not in self._log.skips
        ):
            return
        if self._was_proposed_here(skip_index) or (
            stop.cause is StopCause.CRASHED and not self._log.skips[skip_index].partial
        ):
            self._slots[DIVERGED] = 0
            self._resume("replica resumed by operator request")

    def admit(self, index: int) -> bool | None:
        """Decide whether to apply the next committed entry, which is at ``index``.

        The check is needed only if an entry has repeatedly crashed the process (``crash_index``) or
        the log contains an operator's decision to skip an entry (``Skip``).

        Returns:
            True to apply the entry, False to skip it, or None if the replica must not advance yet.
        """
        group, skips = self._group, self._log.skips
        if skip_index := self._find_skip(index):
            if skip_index > group.commit_index:
                return None
            if skips[skip_index].partial and not self._was_proposed_here(skip_index):
                self._stop(
                    ReplicaStop(index, StopCause.CRASHED)
                )  # only the proposer has the chosen state
                return None
            if skips[skip_index].partial:
                self._log.request_snapshot()  # replaying the log cannot rebuild the chosen state
            self._last_skip_index = skip_index
            _logger.warning("log entry skipped", group=group.id, index=index)
            # Entries other than commands do not reach the state machine, and always take effect.
            return False
        if index == self.crash_index:
            self._stop(ReplicaStop(index, StopCause.CRASHED))
            return None
        if index in skips and self._find_skip(skips[index].index) == index != self._last_skip_index:
            self.on_diverged()  # this replica applied the entry before the decision arrived
            return None
        return True

    @property
    def may_snapshot(self) -> bool:
        """Whether a snapshot may be taken.

        False while the replica has stopped applying entries or is in the middle of one. Also False
        if the replica has passed an entry that an operator chose to skip, but has not reached the
        ``Skip`` entry that records this decision. A snapshot taken there would not show whether the
        skipped entry was applied.
        """
        applied = self._group.applied_index
        skip_pending = any(
            skip.index <= applied < skip_index for skip_index, skip in self._log.skips.items()
        )
        return self.stop is None and not skip_pending and not self._machine.applying

    def commit_for(self, last_sent: int) -> int:
        """Return the commit index to send to a follower that has been sent the log up to
        ``last_sent``.

        This is normally the leader's commit index. However, an operator can append a ``Skip`` entry
        to make all replicas skip an earlier entry that they cannot apply. Until the follower has
        been sent the ``Skip``, the result stays below the skipped entry, so that the follower does
        not apply it.
        """
        limits = (
            skip.index - 1 for skip_index, skip in self._log.skips.items() if skip_index > last_sent
        )
        return min([self._group.commit_index, *limits])
