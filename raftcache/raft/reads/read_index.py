"""One replica's part in the ReadIndex rounds of its node (Raft dissertation, section 6.4).

A read joins the next round, obtains a read index, and waits until that index is applied:

- The leader uses its commit index, once a quorum has replied to its *check*. It checks only the
  fastest voters that form a quorum (see ``thrifty``).
- A follower sends the leader a *request*. With a quorum of two, the follower's term in the request
  replaces a check, and the leader replies at once. Otherwise the request joins the leader's round.

A round also completes the group's earlier rounds, whose reads began before it. Nothing is therefore
resent: if replies are late, the group joins another round, in which a leader checks all voters.

Checks also carry the leader's promises, so a round makes them known to a quorum (see ``leases``).
Times are on the ``boottime`` clock, because a replica's staleness includes a suspend.

A read is linearizable if its read index covers every entry that was committed before the read
began. For the leader of term T, that follows from three conditions, none of which involves a clock:

1. The leader has committed an entry in T, and takes its commit index after the read began. That
   covers all terms up to T.
2. Each member of a quorum was still in T at some time after the read began. A later leader needs
   the vote of one of them, so none had been elected. A read thus never joins a round that has
   started, and a reply counts only for its own group and term, and for its own round and earlier
   ones. A change of term or leader fails all pending reads.
3. The serving replica has applied the read index.

The conditions also hold in these situations:

- **Membership changes.** Only the leader counts a quorum. It uses its latest configuration at the
  time of counting, so learners and removed voters do not count, and a follower's outdated
  configuration is irrelevant. The first later leader is elected in that configuration or the
  previous one, and their quorums overlap.
- **Splits.** A round confirms a group's log, not its keys, so the arc is checked again at the
  lookup. The child accepts writes only after ``Detach`` is committed. If such a write precedes the
  read, the parent's read index includes ``Detach``, and the read is rerouted. The child needs a
  confirmation of its own.
- **Restarts.** Condition 2 requires that a voter's term never decreases. A replica in recovery or
  in the restart wait may have forgotten a term, so it confirms no check and sends its requests
  without a term. A restarted node reuses round IDs, so a reply is sent only on the connection of
  its request. A recreated replica cannot reuse an ID, because the node assigns them.
- **Forced recoveries.** A peer that has not reported the group's recovery term confirms nothing and
  receives no read index.

The mutants in ``jepsen_like/mutants/patches/reads/`` remove these conditions one at a time.
"""

import math
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from itertools import takewhile
from typing import Final

import msgspec

from raftcache.raft import messages as wire
from raftcache.raft.replication.progress import NEVER
from raftcache.raft.replication.thrifty import PeerRanking
from raftcache.runtime.buggify import buggify, mark
from raftcache.runtime.callbacks import for_each
lazy from raftcache.raft.group import RaftGroup

HEDGE_DELAY_S: Final = 0.005
"""Time without a quorum's replies after which a leader checks all voters."""
MAX_ROUNDS: Final = 256
"""Unconfirmed rounds at which new reads wait for a reply or a retry, so a lost group is cheap."""
STALL_TIMEOUTS: Final = 10
"""Election timeouts without progress after which reads fail, which frees the abandoned ones."""

ReadCallback = Callable[[bool], None]
"""Callback that receives True when the state machine may be read, or False on failure."""


class _Round(msgspec.Struct):
    """A group's reads in one round. Only a leader uses the fields with defaults."""

    id: int
    started: float
    reads: list[ReadCallback]
    index: int = 0
    race: bool = False
    """Whether all voters were checked, which shows the fastest."""
    confirmed_by: tuple[str, ...] = ()


class GroupReads:
    """The linearizable and bounded-staleness reads of one replica."""

    def __init__(self, group: RaftGroup) -> None:
        self._group = group
        self._log = group.log
        self._runtime = group.runtime
        self._options = group.options
        self._network = group.network
        self._node_rounds = group.network.read_rounds
        self._term, self._leader = 0, group.leader
        """The leadership under which all pending reads began."""
        self.waiting: list[ReadCallback] = []
        """Reads for the next round."""
        self._rounds: deque[_Round] = deque()
        """Unconfirmed rounds, oldest first."""
        self._applying: deque[tuple[int, float, list[ReadCallback]]] = deque()
        """The arguments of ``_finish_when_applied`` for the reads that wait there."""
        self._failed: list[ReadCallback] = []
        self._fresh_at = NEVER
        """This replica has applied every entry committed before this time."""
        self._progress, self._stalled_at = (0, NEVER), math.inf
        """The applied index and ``_fresh_at``, and since when reads have waited for a change."""
        self._voters: frozenset[str] = frozenset()
        self._ranking = PeerRanking(())
        self._retrying = False
        self._disconnects: dict[str, int] = {}
        """Number of closed connections per node, to recognize requests from earlier ones."""
        self.rounds = 0
        """Number of rounds that this replica has joined as the leader."""

    @property
    def idle(self) -> bool:
        return not (self.waiting or self._rounds or self._applying or self._failed)

    def reconfigure(self) -> None:
        self._voters = frozenset(self._group.other_voters)
        self._ranking = self._network.batching.ranking_for(self._group.other_voters, reads=True)

    # -- reads

    def confirm(self, callback: ReadCallback) -> None:
        """Confirm a read with the next round."""
        self._check_leadership()
        self.waiting.append(callback)
        self._node_rounds.join(self)

    def confirm_bounded(self, max_staleness_s: float, callback: ReadCallback) -> None:
        if self.is_fresh(max_staleness_s) and not buggify("fresh replica requests read index"):
            callback(True)
        else:
            self.confirm(callback)

    def is_fresh(self, max_staleness_s: float) -> bool:
        return self._runtime.boottime() - self._fresh_at <= max_staleness_s

    def wait_for_index(self, index: int, callback: ReadCallback) -> None:
        """Complete a read at ``index``, which does not show that this replica is fresh."""
        self._check_leadership()
        self._finish_when_applied(index, NEVER, [callback])

    def _finish_when_applied(self, index: int, fresh_at: float, reads: list[ReadCallback]) -> None:
        """Complete ``reads`` at ``index``, which covers all commits before ``fresh_at``."""
        if self._group.applied_index < index:
            self._applying.append((index, fresh_at, reads))
            return
        self._fresh_at = max(self._fresh_at, fresh_at)
        for callback in reads:
            callback(True)

    def advance(self) -> None:
        """Resume the reads that have waited for the log, and report failures."""
        self._check_leadership()
        while self._applying and self._applying[0][0] <= self._group.applied_index:
            self._finish_when_applied(*self._applying.popleft())
        if self.waiting:
            self._node_rounds.join(self)
        if self._failed:
            failed, self._failed = self._failed, []
            for_each(failed, lambda callback: callback(False))

    def _check_leadership(self) -> None:
        """Fail the pending reads if the term or the leader has changed."""
        if self._term != self._log.term or self._leader != self._group.leader:
            self._term = self._log.term
            self._leader = self._group.leader
            self._fail_all()

    def _fail_all(self) -> None:
        self._failed += [each for _, _, reads in self._applying for each in reads]
        self._failed += [each for round_ in self._rounds for each in round_.reads] + self.waiting
        self.waiting = []
        self._rounds = deque()
        self._applying = deque()
        self._retrying = False
        if self._failed:
            self._group.schedule()

    def close(self) -> None:
        del self._node_rounds.groups[self._group.id]
        self._fail_all()
        self.advance()

    # -- this node's rounds

    def begin_round(self, round_id: int, now: float, messages: dict[str, wire.ReadRound]) -> None:
        """Move the waiting reads into a round, and add this group to its ``messages``."""
        self._check_leadership()
        group = self._group
        leader = self._leader
        retrying = self._retrying
        self._retrying = False
        if not (self.waiting or self._rounds) or (group.is_leader and not self._may_confirm()):
            return
        if len(self._rounds) >= MAX_ROUNDS and not retrying:
            return
        round_ = _Round(round_id, now, self.waiting)
        self.waiting = []
        self._rounds.append(round_)
        if group.is_leader:
            round_.race = retrying or self._ranking.start_race_if_due(now)
            self._add_checks(round_, messages)
        elif leader is not None and self._network.connected(leader):
            if leader not in messages:
                messages[leader] = wire.ReadRound(round_id, [], [])
            messages[leader].requests.append((group.id, self._term if group.may_vote else -1))
        else:
            self._fail_all()
            self.advance()

    def _may_confirm(self) -> bool:
        return self._own_term_committed() and not self._group.machine.clock.unverified

    def _own_term_committed(self) -> bool:
        if self._group.commit_index < self._group.term_start_index:
            mark("read waits for commit in leader's term")
            return False
        return True

    def _add_checks(self, round_: _Round, messages: dict[str, wire.ReadRound]) -> None:
        group = self._group
        self.rounds += 1
        round_.index = group.commit_index
        if not self._voters:
            self._on_quorum(round_)
            return
        check = group.id, self._term, group.leases.remaining_ms() if group.leases.promises else {}
        for node in self._ranking.nodes if round_.race else self._preferred():
            if node not in messages:
                messages[node] = wire.ReadRound(round_.id, [], [])
            messages[node].checks.append(check)
        if not round_.race:
            self._node_rounds.hedge_later(self)

    def _preferred(self) -> Sequence[str]:
        """Return the fastest healthy voters that complete a quorum, or else all voters."""
        if buggify("leadership check for reads sent late"):
            return ()
        followers = self._group.followers
        needed = self._group.majority - 1
        healthy = [node for node in self._ranking.nodes if followers[node].healthy]
        return healthy[:needed] if len(healthy) >= needed else self._ranking.nodes

    def on_confirmed(self, node: str, round_id: int, term: int) -> None:
        """Record that ``node`` was still in ``term`` after the round started."""
        group = self._group
        round_ = self._round_for_reply(node, round_id)
        if round_ is None or not group.is_leader or term != self._term:
            return
        group.replication.record_reply(node)
        round_.confirmed_by += (node,)
        if len(self._voters.intersection(round_.confirmed_by)) + 1 >= group.majority:
            self._on_quorum(round_)

    def _on_quorum(self, round_: _Round) -> None:
        if round_.race:
            self._ranking.demote(self._voters.difference(round_.confirmed_by))
        self._finish_when_applied(round_.index, round_.started, self._pop_through(round_))

    def on_index(self, node: str, round_id: int, index: int) -> None:
        """Handle the leader's reply to a request."""
        round_ = self._round_for_reply(node, round_id)
        if round_ is None or node != self._leader:
            return
        if index > 0:
            self._finish_when_applied(index, round_.started, self._pop_through(round_))
        else:
            self._failed += self._pop_through(round_)
            self.advance()

    def _round_for_reply(self, node: str, round_id: int) -> _Round | None:
        self._check_leadership()
        for round_ in self._rounds:
            if round_.id >= round_id:
                return round_ if round_.id == round_id and not self._ignores(node) else None
        return None

    def _pop_through(self, last: _Round) -> list[ReadCallback]:
        """Remove the rounds up to and including ``last``, and return their reads."""
        reads: list[ReadCallback] = []
        while self._rounds and self._rounds[0].id <= last.id:
            reads += self._rounds.popleft().reads
        if self.waiting:
            self._node_rounds.join(self)
        return reads

    # -- late replies

    def hedge(self, now: float) -> float:
        """Retry if the preferred voters are late. Return the time until they will be, or 0."""
        unraced = [*takewhile(lambda each: not each.race, reversed(self._rounds))]
        if unraced and self._group.is_leader:
            if (remaining_s := unraced[-1].started + HEDGE_DELAY_S - now) > 0:
                return remaining_s
            self._retry()
        return 0.0

    def on_timer(self) -> None:
        """Retry if the last round is overdue, because a recovering replica may have ignored it."""
        now = self._runtime.boottime()
        self._fail_if_stalled(now)
        if self._rounds and now - self._rounds[-1].started >= self._options.heartbeat_s:
            self._retry()

    def _fail_if_stalled(self, now: float) -> None:
        progress = self._group.applied_index, self._fresh_at
        if self.idle or progress != self._progress or self._group.machine.applying:
            self._progress = progress
            self._stalled_at = math.inf
        elif now - self._stalled_at < STALL_TIMEOUTS * self._options.election_timeout_s:
            self._stalled_at = min(self._stalled_at, now)
        else:
            self._stalled_at = math.inf
            self._fail_all()

    def on_up(self, node: str) -> None:
        if node in self._voters and self._group.is_leader:
            self._retry()

    def on_down(self, node: str) -> None:
        self._disconnects[node] = self._disconnects.get(node, 0) + 1
        if node == self._leader:
            self._fail_all()

    def _retry(self) -> None:
        if any(each.reads for each in self._rounds):
            self._retrying = True
            self._node_rounds.join(self)
        else:
            self._rounds.clear()

    # -- the rounds of peers

    def _ignores(self, node: str) -> bool:
        recovery = self._group.recovery
        return node in self._group.ignored_peers or (recovery.active and recovery.ignores_messages)

    def on_check(self, node: str, term: int, promises_ms: dict[str, int]) -> bool:
        """Return whether this replica confirms ``node`` as leader, and adopts its promises."""
        group = self._group
        if self._ignores(node):
            return False
        if term < self._log.term:
            self._network.send(node, wire.TermNotice(group.id, self._log.term))
            return False
        if not group.may_vote:
            return False
        if not group.follows(node, term):
            group.replication.follow(node, term)
            group.schedule()
        group.election.reset_timer()
        if promises_ms:
            group.leases.promise(promises_ms)
        return True

    def forms_quorum(self, node: str, term: int) -> bool:
        """Return whether a request that ``node`` has sent in ``term`` replaces a round."""
        is_quorum = self._group.majority == 2 and node in self._voters and term == self._log.term
        return is_quorum and self._may_confirm() and not buggify("follower's term unused")

    def on_request(self, node: str, round_id: int, term: int) -> int | None:
        """Return the read index for a follower, 0 to reject it, or None to reply separately."""
        group = self._group
        if not group.is_leader or self._ignores(node) or buggify("read index rejected"):
            return 0
        confirmed = self.forms_quorum(node, term)
        if confirmed and group.applied_index >= group.commit_index:
            group.replication.send_commit(node)
            return group.applied_index
        reply = partial(self._reply, node, round_id, self._disconnects.get(node, 0))
        if confirmed:
            self.wait_for_index(group.commit_index, reply)  # the request may have been delayed
        else:
            mark("read index request waits for quorum check")
            self.confirm(reply)
        return None

    def _reply(self, node: str, round_id: int, disconnects: int, ok: bool) -> None:
        """Reply on the request's connection only, because a restarted node reuses round IDs."""
        if buggify("read index reply delayed"):
            self._runtime.call_later(0.2, self._reply_late, node, round_id, disconnects, ok)
            return
        if self._disconnects.get(node, 0) != disconnects:
            mark("read index reply dropped after reconnect")
            return
        group = self._group
        if ok:
            group.replication.send_commit(node)
        index = group.applied_index if ok else 0
        self._network.send(node, wire.ReadRoundReply(round_id, [], [(group.id, index)]))

    def _reply_late(self, node: str, round_id: int, disconnects: int, ok: bool) -> None:
        if not self._group.closed:  # a closed group is not notified of disconnects
            self._reply(node, round_id, disconnects, ok)
