"""Fail-stop handling for replicas whose state machine cannot be trusted.

A *stopped* replica applies no entries, serves no reads and takes no snapshots. Its log, term and
vote are intact, so it still acknowledges entries and votes, and no acknowledged write depends on
its repair. It can also win an election, because it may have the longest log. It then rejects
proposals and transfers leadership as soon as a follower has caught up. A running leader repairs a
stopped follower with a snapshot, and keeps sending it entries, because a quorum may need it.
The follower drops them beyond a limit (see ``cluster.replica.reserve``).

A replica stops for one of five causes (``messages.StopCause``):

- The state machine raised an exception. With a data directory, the process exits instead and
  rebuilds the state on restart. In in-memory mode, exiting would lose the node's other replicas.
- The process crashed repeatedly while applying the same entry (see ``apply_record``).
- The replica's state differs from that of the majority (see ``state_check``).
- The node lacks the memory for both the replica's state and a snapshot that it is receiving. This
  is not an error. A majority has a newer state than such a replica (see ``snapshot_transfer``).
- It lacks the handoff of a split (see ``cluster.replica.split``). This is no error either.

If all replicas stop, none can repair the others. An operator then has the leader append a ``Skip``
entry. Because the decision is in the log, every replica follows it, including during replay. A
replica that has already applied the skipped entry stops when it reaches the ``Skip``, and is
repaired.
"""

from typing import Any, Final

import structlog

from raftcache.raft.log.apply_record import APPLYING, DIVERGED
from raftcache.raft.log.log_entries import NO_OP, Skip
from raftcache.raft.messages import ReplicaStop, StopCause
from raftcache.raft.replication.progress import Progress
from raftcache.runtime.buggify import buggify, mark
lazy from raftcache.raft.group import RaftGroup

_REASONS: Final = {
    StopCause.DIVERGED: "its state differs from that of the other replicas",
    StopCause.FAILED: "applying the entry failed",
    StopCause.CRASHED: "applying the entry crashes the process",
    StopCause.DISCARDED: "it is waiting for a snapshot, and has discarded its old state",
    StopCause.WAITING: "it is waiting for its keys from the group that it was split from",
}
_INTACT_STATE: Final = (StopCause.CRASHED, StopCause.WAITING)
_WRONG_STATE: Final = (StopCause.DIVERGED, StopCause.DISCARDED)
"""The fail-stop causes after which a replica's state does not match its applied log entries."""

_logger = structlog.get_logger()


def describe_stop(group: int, stop: ReplicaStop) -> str:
    """Describe for operators at which log entry a replica has stopped applying, and why."""
    return f"group {group} is stopped at entry {stop.index}: {_REASONS[stop.cause]}"


def _rank(stop: ReplicaStop | None) -> tuple[bool, bool, int]:
    """Return a sort key that is higher for replicas with a more usable state."""
    if stop is None:
        return True, True, 0
    return (
        False,
        stop.cause not in _WRONG_STATE,
        stop.index * (stop.cause is not StopCause.DISCARDED),
    )


class FailStop:
    """Stopping and repair of one replica."""

    def __init__(self, group: RaftGroup) -> None:
        self._group = group
        self._log = group.log
        self._machine = group.machine
        self._record = group.log.apply_record
        self._slots = self._record.slots
        self.stop: ReplicaStop | None = None
        """Where and why this replica stopped, or None if it is running."""
        self.stops = 0
        self.crash_index = 0
        """Index at which to stop because the entry keeps crashing the process, or 0."""
        self._last_skip_index = 0
        """Index of the last ``Skip`` that this replica executed."""
        self._proposed_skip = (0, 0)
        """Index and term of the last ``Skip`` that this replica proposed."""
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
        """The only caller of ``StateMachine.apply``. On error, sets ``stop``."""
        self._slots[APPLYING] = index
        try:
            result = self._machine.apply(index, payload, decoded)
        except Exception as error:
            self._fail("failed to apply log entry", index, error)
            return None
        self._slots[APPLYING] = 0
        return result

    def advance(self, index: int, payload: bytes | memoryview, decoded: Any) -> bool:
        """Call ``StateMachine.advance``. On error, set ``stop`` and return False."""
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
        self._slots[DIVERGED] = index = self._group.applied_index + 1
        self._stop(ReplicaStop(index, StopCause.DIVERGED))

    @property
    def discarded(self) -> bool:
        return self.stop is not None and self.stop.cause is StopCause.DISCARDED

    @property
    def waiting(self) -> bool:
        return self.stop is not None and self.stop.cause is StopCause.WAITING

    @property
    def routine(self) -> bool:
        """Whether the replica has stopped without an error."""
        return self.discarded or self.waiting

    def begin_wait(self) -> None:
        """Stop at an entry that ``StateGate.may_apply`` rejects, so as to receive a snapshot."""
        if self.stop is None:
            mark("split: replica without the handoff needs a snapshot")
            self._stop(ReplicaStop(self._group.applied_index + 1, StopCause.WAITING))

    def end_wait(self) -> None:
        if self.waiting:
            self._resume("handoff arrived")
        self._group.schedule()

    def discard_state(self) -> None:
        """Stop the replica and free its state, so that a snapshot fits into memory."""
        mark("replica state discarded to free memory for an incoming snapshot")
        index = self._group.applied_index + 1 if self.stop is None else self.stop.index
        self._stop(ReplicaStop(index, StopCause.DISCARDED))
        self._machine.discard()

    def _enter(self, stop: ReplicaStop) -> None:
        self.stop = stop
        if self.waiting:
            return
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
        """Return whether a snapshot up to ``index`` would repair this replica."""
        return self.stop is not None and index >= self.stop.index

    def on_installed(self, index: int) -> None:
        if self.needs_snapshot(index):
            mark("replica repaired")
            self._resume("replica repaired from a snapshot")

    def _resume(self, event: str) -> None:
        if not self.routine:
            _logger.warning(event, group=self._group.id, index=self._group.applied_index)
        self.stop = None
        self.crash_index = 0
        self._machine.on_leadership()
        self._group.schedule()

    def on_timer(self) -> None:
        """Repair stopped followers, try to resume, or give way to a better leader."""
        group = self._group
        log = self._log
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
        if not group.leader_ready:
            self._transfer_leadership()
        else:
            for follower in [*group.followers.values()]:
                if follower.stop is not None and follower.awaits_repair:
                    follower.awaits_repair = False
                    self._repair(follower, follower.stop)

    def _repair(self, follower: Progress, stop: ReplicaStop) -> None:
        group = self._group
        if buggify("repair delayed"):
            return
        if group.applied_index >= stop.index:
            group.snapshots.start(follower.node)
        elif self._log.last_index < stop.index and group.accepts_proposals:
            # The snapshot must be newer than any that the follower has stored itself.
            self._append(NO_OP)

    def _transfer_leadership(self) -> None:
        """Give way to a better replica, because this leader is stopped or replaying its log."""
        group = self._group

        def rank(stop: ReplicaStop | None, applied_index: int) -> tuple[int, ...]:
            return *_rank(stop), applied_index >= group.term_start_index

        ranks = {x.node: rank(x.stop, x.applied) for x in self._up_to_date_followers()}
        best = max(ranks, key=ranks.__getitem__, default=None)
        if best is not None and ranks[best] > rank(self.stop, group.applied_index):
            if self.stop is None:
                mark("replaying leader transfers leadership")
            else:
                mark("stopped leader transfers leadership")
            group.transfers.begin(best)

    def _up_to_date_followers(self) -> list[Progress]:
        """Return the responsive voters that have acknowledged the entire log and could lead."""
        group = self._group
        last = self._log.last_index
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
        """Propose skipping the entry that this leader cannot apply.

        Args:
            keep_partial: Continue with this replica's state even if it is partial or diverged.
            force: Require only a majority of the voters to have stopped, instead of all.

        Raises:
            ValueError: A precondition, named in the message, does not hold.
        """
        group = self._group
        stop = self.stop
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
        partial = stop.cause not in _INTACT_STATE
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
        group = self._group
        current = self._up_to_date_followers()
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
        """Return the index of the last ``Skip`` for the entry at ``index``, or 0."""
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
            stop.cause in _INTACT_STATE and not self._log.skips[skip_index].partial
        ):
            self._slots[DIVERGED] = 0
            self._resume("replica resumed by operator request")

    def admit(self, index: int) -> bool | None:
        """Return True to apply the entry at ``index``, False to skip it, or None to wait.

        Needed only if ``crash_index`` is set or the log contains a ``Skip``.
        """
        group = self._group
        skips = self._log.skips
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

        A snapshot between a skipped entry and its ``Skip`` would not show whether it was applied.
        """
        applied = self._group.applied_index
        skip_pending = any(
            skip.index <= applied < skip_index for skip_index, skip in self._log.skips.items()
        )
        return self.stop is None and not skip_pending and not self._machine.applying

    def commit_for(self, last_sent: int) -> int:
        """Return the commit index for a follower that was sent the log up to ``last_sent``.

        It stays below a skipped entry until the ``Skip`` is sent, or the follower would apply it.
        """
        limits = (
            skip.index - 1 for skip_index, skip in self._log.skips.items() if skip_index > last_sent
        )
        return min([self._group.commit_index, *limits])
