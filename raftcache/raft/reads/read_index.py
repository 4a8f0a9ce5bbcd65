"""Linearizable reads on the leader, using ReadIndex or a lease instead of log entries.

ReadIndex (Raft dissertation, section 6.4) records the commit index, confirms leadership with a
quorum, waits until that index is applied, and then reads. All reads pending at the start of a round
share it. The leader must first commit an entry in its own term. Until then, its commit index may be
lower than what earlier leaders have acknowledged.

A round initially contacts only the fastest replicas that are needed for a quorum (see ``thrifty``).
If they are slow to reply, it contacts the rest.

A lease is a quorum's promise not to vote for ``lease_s`` seconds. A round requests one only if
lease reads are pending. The lease starts when the round starts, and is shortened by the maximum
clock drift. It ends when the configuration changes. Before a leadership transfer, the leader
releases the lease for the rest of the term.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from raftcache.raft import messages as wire
from raftcache.raft.replication.batching import BatchLimits, InFlight
from raftcache.runtime.buggify import buggify, mark
from raftcache.runtime.callbacks import for_each

if TYPE_CHECKING:
    from raftcache.raft.group import RaftGroup

HEDGE_DELAY_S: Final = 0.005
"""Delay before a ReadIndex round contacts all replicas."""

ReadCallback = Callable[[bool], None]
"""Callback that receives True when the state machine may be read, or False on failure."""


class _Round:
    """One ReadIndex round. ``index`` is the commit index at its start."""

    def __init__(
        self, number: int, term: int, index: int, started: float, waiting: list[ReadCallback]
    ) -> None:
        self.number = number
        self.term = term
        self.index = index
        self.started = started
        self.waiting = waiting
        self.contacted: set[str] = set()
        self.voters: set[str] = set()
        """Replicas that have confirmed the leadership."""
        self.race = False
        """Whether the round was sent to all replicas at once, to find the fastest."""
        self.lease = False
        """Whether replies also grant a lease."""


class LeaderReads:
    """ReadIndex and lease reads on the leader of one group."""

    def __init__(self, group: RaftGroup) -> None:
        self._group = group
        self._log = group.log
        self._runtime = group.runtime
        self._options = group.options
        self._send = group.network.send
        self.idle = True
        """Whether no reads are pending, in which case ``advance`` is a no-op."""
        self._waiting: list[ReadCallback] = []
        """Reads waiting for the next ReadIndex round to start."""
        self._rounds: deque[_Round] = deque()
        """ReadIndex rounds that a quorum has not confirmed yet, oldest first."""
        self._applying: deque[tuple[int, list[ReadCallback]]] = deque()
        """Confirmed reads, with the read index that has yet to be applied."""
        window = group.network.batching.reads
        self._in_flight = InFlight(window, group.schedule, BatchLimits())
        self._ranking = window.ranking_for(())
        self._hedge_timer_armed = False
        self._number = 0
        self._lease_requested = False
        self._lease = (0, -1e18)
        """Term of the last leader lease, and its expiration time on the monotonic clock."""
        self._lease_released_term = -1
        """Last term in which the lease was released. That term must not get another."""
        self.rounds = 0

    def reconfigure(self) -> None:
        """Drop the lease, because the new quorum may not have granted it."""
        self._ranking = self._group.network.batching.reads.ranking_for(self._group.other_voters)
        self._lease = (0, -1e18)

    # -- read requests

    def confirm(self, callback: ReadCallback) -> None:
        """Confirm a read with the next round, or with the lease if ``lease_reads`` is set."""
        if self._options.lease_reads:
            self.confirm_by_lease(callback)
        else:
            self._wait(callback)

    def confirm_by_lease(self, callback: ReadCallback) -> None:
        """Confirm a read with the lease, or with ReadIndex if the lease has expired.

        The commit index must still be applied first, because followers may have applied it already.
        """
        if self.lease_valid():
            self._confirm_applied(callback)
        else:
            self._lease_requested = True
            self._wait(callback)

    def confirm_by_follower(self, node: str, callback: ReadCallback) -> bool:
        """Confirm a follower's read without a round, or return False without calling back.

        With a quorum of two, another leader needs a vote from this node or that follower, and
        neither was in a later term when the request was sent or handled.
        """
        group = self._group
        if group.majority > 2 or node not in group.other_voters or not self._may_confirm():
            return False
        self._confirm_applied(callback)
        return True

    def _confirm_applied(self, callback: ReadCallback) -> None:
        if self._group.applied_index >= self._group.commit_index:
            callback(True)
            return
        self.idle = False
        self._applying.append((self._group.commit_index, [callback]))

    def lease_valid(self) -> bool:
        term, expires_at = self._lease
        valid = (
            self._group.is_leader and term == self._log.term and self._runtime.now() < expires_at
        )
        return valid and not buggify("lease not trusted")

    def release_lease(self) -> None:
        """Give up the leader lease for the rest of the term, before a leadership transfer."""
        if self._runtime.now() < self._lease[1]:
            mark("leader lease released for leadership transfer")
        self._lease_released_term = self._log.term
        self._lease = (0, -1e18)

    def _own_term_committed(self) -> bool:
        if self._log.term_at(self._group.commit_index) != self._log.term:
            mark("read waits for commit in leader's term")
            return False
        return True

    def _may_confirm(self) -> bool:
        return self._own_term_committed() and not self._group.machine.clock.unverified

    # -- rounds

    def _wait(self, callback: ReadCallback) -> None:
        self.idle = False
        self._waiting.append(callback)

    def advance(self) -> None:
        """Start a round for waiting reads, and complete those whose read index is applied."""
        self._advance()
        self.idle = not (self._waiting or self._rounds or self._applying)

    def _advance(self) -> None:
        if not self._group.is_leader:
            if self._waiting or self._rounds or self._applying:
                self._fail_all()
            return
        self._finish_applied()
        term = self._log.term
        while self._rounds and self._rounds[0].term != term:
            self._reject(self._pop_round().waiting)
        if not self._waiting or not self._may_confirm() or not self._in_flight.may_dispatch():
            return
        self._start(term)
        # In a single-replica group, the round is already confirmed.
        self._finish_applied()

    def _pop_round(self) -> _Round:
        self._in_flight.end()
        return self._rounds.popleft()

    def _finish_applied(self) -> None:
        while self._applying and self._applying[0][0] <= self._group.applied_index:
            for_each(self._applying.popleft()[1], lambda callback: callback(True))

    def _start(self, term: int) -> None:
        self._number += 1
        self.rounds += 1
        waiting, self._waiting = self._waiting, []
        index, now = self._group.commit_index, self._runtime.now()
        round_ = _Round(self._number, term, index, now, waiting)
        round_.lease = self._lease_requested and self._lease_released_term != term
        self._lease_requested = False
        self._rounds.append(round_)
        self._in_flight.dispatch()
        round_.race = self._ranking.start_race_if_due(now)
        if round_.race:
            self._send_checks(round_, len(self._ranking.nodes))
        else:
            self._send_checks(
                round_,
                0 if buggify("leadership check for reads sent late") else self._group.majority - 1,
            )
            self._arm_hedge_timer(HEDGE_DELAY_S)
        self._check_quorum(round_)

    def _send_checks(self, round_: _Round, count: int) -> None:
        """Send ``LeaderCheck`` to the ``count`` fastest replicas not yet contacted."""
        for node in self._ranking.nodes:
            if count <= 0:
                return
            if node not in round_.contacted and self._send_check(node, round_):
                count -= 1

    def _send_check(self, node: str, round_: _Round) -> bool:
        """Send ``LeaderCheck`` to ``node``. Return False if it is not connected."""
        lease_ms = math.ceil(self._options.lease_s * 1000) if round_.lease else 0
        sent = self._send(
            node, wire.LeaderCheck(self._group.id, round_.term, round_.number, lease_ms)
        )
        if sent:
            round_.contacted.add(node)
        return sent

    def _arm_hedge_timer(self, delay_s: float) -> None:
        if not self._hedge_timer_armed:
            self._hedge_timer_armed = True
            self._runtime.call_later(delay_s, self._hedge)

    def _hedge(self) -> None:
        """Contact all replicas for overdue rounds, and demote those that have not replied."""
        self._hedge_timer_armed = False
        now, term = self._runtime.now(), self._log.term
        for round_ in self._rounds:
            if round_.race or round_.term != term:
                continue
            remaining_s = round_.started + HEDGE_DELAY_S - now
            if remaining_s > 0:
                self._arm_hedge_timer(remaining_s)
                return
            slow = round_.contacted - round_.voters
            self._ranking.demote(slow)
            self._send_checks(round_, len(self._ranking.nodes))

    def resend_to(self, node: str) -> None:
        """Resend unanswered ``LeaderCheck`` messages to ``node``, which has just reconnected."""
        for round_ in self._rounds:
            missing = node in self._group.other_voters and node not in round_.voters
            if missing and round_.term == self._log.term:
                self._send_check(node, round_)

    def resend_checks(self) -> None:
        """Resend overdue checks, which a recovering replica may have ignored."""
        cutoff = self._runtime.now() - self._options.heartbeat_s
        for round_ in self._rounds:
            if round_.started <= cutoff and round_.term == self._log.term:
                for node in self._group.other_voters:
                    if node not in round_.voters:
                        self._send_check(node, round_)
        if self._rounds:  # existing replies may form a quorum after a configuration change
            self._check_quorum(self._rounds[0])

    def on_leader_check(self, node: str, message: wire.LeaderCheck) -> None:
        """Confirm that ``node`` is still the leader, and grant a lease if requested."""
        if message.term < self._log.term:
            self._send(node, wire.TermNotice(self._group.id, self._log.term))
            return
        if self._group.restart_check.waiting:
            return
        election = self._group.election
        self._group.replication.follow(node, message.term)
        election.reset_timer()
        if message.lease_ms > 0:
            election.promise(message.lease_ms / 1000.0)
        self._send(node, wire.LeaderCheckReply(self._group.id, message.term, message.round))

    def on_leader_check_reply(self, node: str, message: wire.LeaderCheckReply) -> None:
        """Record that ``node`` still followed this leader after the ReadIndex round started."""
        group = self._group
        if message.term != self._log.term or not group.is_leader or node not in group.other_voters:
            return
        group.replication.record_reply(node)
        for round_ in self._rounds:
            if round_.number == message.round and round_.term == message.term:
                if round_.race and not round_.voters:
                    self._ranking.promote(node)
                round_.voters.add(node)
                self._check_quorum(round_)
                return

    def _check_quorum(self, round_: _Round) -> None:
        """If a quorum has confirmed ``round_``, complete it and all earlier rounds.

        They can use its read index, because their reads started before it did.
        """
        if len(round_.voters.intersection(self._group.other_voters)) + 1 < self._group.majority:
            return
        if round_.lease and self._lease_released_term != round_.term:
            self._lease = (round_.term, round_.started + self._lease_duration_s())
        if self._log.term != round_.term or not self._group.is_leader:
            return
        while self._rounds:
            completed = self._pop_round()
            self._applying.append((round_.index, completed.waiting))
            if completed is round_:
                break
        self._finish_applied()

    def _lease_duration_s(self) -> float:
        """Return ``lease_s`` less the drift, because the followers' clocks may run faster."""
        return self._options.lease_s * (1.0 - self._options.max_clock_drift)

    def _fail_all(self) -> None:
        callbacks: list[ReadCallback] = []
        while self._rounds:
            callbacks += self._pop_round().waiting
        applying, self._applying = self._applying, deque()
        waiting, self._waiting = self._waiting, []
        callbacks += [callback for _, each in applying for callback in each]
        self._reject([*callbacks, *waiting])

    def _reject(self, waiting: list[ReadCallback]) -> None:
        for_each(waiting, lambda callback: callback(False))
