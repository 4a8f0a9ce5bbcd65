"""``LeaderReads``: linearizable reads at the leader without log entries, by ReadIndex or by a
lease.

ReadIndex (Raft dissertation, section 6.4): note the commit index, confirm with a majority that this
node still leads, wait until that index is applied, read. All reads that wait when such a round
starts share it. The leader must have committed an entry of its own term first: until then, its
commit index may be lower than what earlier leaders have acknowledged.

A round first asks only as many replicas as a majority needs, the fastest ones (``thrifty``). If
they take long, it asks the others as well.

A lease is the promise of a majority to vote for nobody else for ``lease_s``. A round asks for one
only if lease reads are waiting. It counts from the start of the round, shortened by the possible
clock drift. It ends when the voters change. Before a leadership transfer, the leader gives it up
for the rest of the term.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from raftcache.raft import messages as wire
from raftcache.raft.batching import BatchLimits, InFlight
from raftcache.runtime.buggify import buggify, mark
from raftcache.runtime.callbacks import for_each

if TYPE_CHECKING:
    from raftcache.raft.group import RaftGroup

ASK_OTHERS_AFTER_S: Final = 0.005
"""How long a round waits for the first replicas before it asks the others."""

Confirmed = Callable[[bool], None]
"""Called with True when the state machine may be read, with False when that could not be
confirmed."""


class _Round:
    """One round of ReadIndex, for all reads that were waiting when it ``started``. ``index`` is the
    commit index at that time."""

    __slots__ = (
        "asked",
        "index",
        "lease",
        "number",
        "race",
        "started",
        "term",
        "voters",
        "waiting",
    )

    def __init__(
        self, number: int, term: int, index: int, started: float, waiting: list[Confirmed]
    ) -> None:
        self.number = number
        self.term = term
        self.index = index
        self.started = started
        self.waiting = waiting
        self.asked: set[str] = set()
        self.voters: set[str] = set()
        """Replicas that have confirmed the leader."""
        self.race = False
        """Whether all replicas were asked at the same time, to see which is the fastest."""
        self.lease = False
        """Whether each answer is also a promise for a lease."""


class LeaderReads:
    """The reads of one group at its leader."""

    def __init__(self, group: RaftGroup) -> None:
        self._group = group
        self._log = group.log
        self._runtime = group.runtime
        self._options = group.options
        self._send = group.network.send
        self.idle = True
        """Whether there are no reads, so that ``advance`` would do nothing."""
        self._waiting: list[Confirmed] = []
        """Reads for the next round."""
        self._rounds: deque[_Round] = deque()
        """Rounds that are not confirmed yet, the oldest first."""
        self._applying: deque[tuple[int, list[Confirmed]]] = deque()
        """Confirmed reads that wait until the state machine has applied an index."""
        window = group.network.batching.reads
        self._in_flight = InFlight(window, group.schedule, BatchLimits())
        self._order = window.order_of(())
        self._watching = False
        self._number = 0
        self._lease_wanted = False
        """Whether the next round should ask for a lease."""
        self._lease = (0, -1e18)
        """The term of the last lease, and until when it is valid."""
        self._lease_given_up_in = -1
        """The last term in which the lease was given up, so that no new one may begin."""
        self.rounds = 0
        """Number of rounds started."""

    def reconfigure(self) -> None:
        """The voters have changed. A majority of them may have promised nothing."""
        self._order = self._group.network.batching.reads.order_of(self._group.others)
        self._lease = (0, -1e18)

    # -- asking

    def confirm(self, confirmed: Confirmed) -> None:
        """A linearizable read: call ``confirmed`` after the next round, or by a lease if the option
        ``lease_reads`` is set."""
        if self._options.lease_reads:
            self.confirm_by_lease(confirmed)
        else:
            self._wait(confirmed)

    def confirm_by_lease(self, confirmed: Confirmed) -> None:
        """A linearizable read that may rely on a lease: if there is one, as soon as everything is
        applied that is committed now, since followers may be quicker; otherwise after the next
        round."""
        if self.lease_valid():
            self._confirm_applied(confirmed)
        else:
            self._lease_wanted = True
            self._wait(confirmed)

    def confirm_by_follower(self, node: str, confirmed: Confirmed) -> bool:
        """A read for ``node``, a follower in this term. If two voters are a majority, its question
        already confirms this leader: another one can only be elected with a vote of one of these
        two, and neither was in a later term when the question was sent or answered. False: this
        needs a round, and ``confirmed`` will not be called."""
        group = self._group
        if group.majority > 2 or node not in group.others or not self._own_term_committed():
            return False
        self._confirm_applied(confirmed)
        return True

    def _confirm_applied(self, confirmed: Confirmed) -> None:
        """Call ``confirmed`` once the present commit index is applied."""
        if self._group.applied_index >= self._group.commit_index:
            confirmed(True)
            return
        self.idle = False
        self._applying.append((self._group.commit_index, [confirmed]))

    def lease_valid(self) -> bool:
        """Whether a majority has promised to elect nobody else for now."""
        term, until = self._lease
        held = self._group.is_leader and term == self._log.term and self._runtime.now() < until
        return held and not buggify("lease not trusted")

    def give_up_lease(self) -> None:
        """End the lease, and hold none for the rest of this term: a leadership transfer begins."""
        if self._runtime.now() < self._lease[1]:
            mark("lease-transfer")
        self._lease_given_up_in = self._log.term
        self._lease = (0, -1e18)

    def _own_term_committed(self) -> bool:
        if self._log.term_at(self._group.commit_index) != self._log.term:
            mark("own-term-reads")
            return False
        return True

    # -- rounds

    def _wait(self, confirmed: Confirmed) -> None:
        self.idle = False
        self._waiting.append(confirmed)

    def advance(self) -> None:
        """Start a round if reads wait for one, and answer reads whose index is applied."""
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
            self._refuse(self._end_first().waiting)
        if not self._waiting or not self._own_term_committed() or not self._in_flight.may_leave():
            return
        self._start(term)
        # In a group with one replica, the round is confirmed already.
        self._finish_applied()

    def _end_first(self) -> _Round:
        """Remove the oldest round, which has ended."""
        self._in_flight.end()
        return self._rounds.popleft()

    def _finish_applied(self) -> None:
        while self._applying and self._applying[0][0] <= self._group.applied_index:
            for_each(self._applying.popleft()[1], _yes)

    def _start(self, term: int) -> None:
        self._number += 1
        self.rounds += 1
        waiting, self._waiting = self._waiting, []
        index, now = self._group.commit_index, self._runtime.now()
        round_ = _Round(self._number, term, index, now, waiting)
        round_.lease = self._lease_wanted and self._lease_given_up_in != term
        self._lease_wanted = False
        self._rounds.append(round_)
        self._in_flight.leave()
        round_.race = self._order.race(now)
        if round_.race:
            self._ask_some(round_, len(self._order.nodes))
        else:
            self._ask_some(round_, 0 if buggify("round begins late") else self._group.majority - 1)
            self._watch(ASK_OTHERS_AFTER_S)
        self._count(round_)

    def _ask_some(self, round_: _Round, count: int) -> None:
        """Ask ``count`` more of the connected replicas that this round has not asked yet."""
        for node in self._order.nodes:
            if count <= 0:
                return
            if node not in round_.asked and self._ask(node, round_):
                count -= 1

    def _ask(self, node: str, round_: _Round) -> bool:
        """Ask ``node``; False when it is not connected."""
        lease_ms = int(self._options.lease_s * 1000) if round_.lease else 0
        sent = self._send(
            node, wire.LeaderCheck(self._group.id, round_.term, round_.number, lease_ms)
        )
        if sent:
            round_.asked.add(node)
        return sent

    def _watch(self, delay_s: float) -> None:
        if not self._watching:
            self._watching = True
            self._runtime.call_later(delay_s, self._ask_others)

    def _ask_others(self) -> None:
        """Rounds that have waited for ``ASK_OTHERS_AFTER_S`` ask the remaining replicas. Those that
        did not answer are asked last from now on."""
        self._watching = False
        now, term = self._runtime.now(), self._log.term
        for round_ in self._rounds:
            if round_.race or round_.term != term:
                continue
            left = round_.started + ASK_OTHERS_AFTER_S - now
            if left > 0:
                self._watch(left)
                return
            slow = round_.asked - round_.voters
            self._order.slow(slow)
            self._ask_some(round_, len(self._order.nodes))

    def repeat(self, node: str) -> None:
        """There is a new connection to ``node``: repeat the questions that may have been lost on
        the old one."""
        for round_ in self._rounds:
            missing = node in self._group.others and node not in round_.voters
            if missing and round_.term == self._log.term:
                self._ask(node, round_)

    def remind(self) -> None:
        """Ask replicas again that have not answered for a heartbeat. A replica that recovers its
        state ignores questions, although its connection stays open. To be called by the leader
        every half heartbeat."""
        late = self._runtime.now() - self._options.heartbeat_s
        for round_ in self._rounds:
            if round_.started <= late and round_.term == self._log.term:
                for node in self._group.others:
                    if node not in round_.voters:
                        self._ask(node, round_)
        if self._rounds:  # with other voters, the answers that it has may be enough
            self._count(self._rounds[0])

    def on_leader_check(self, node: str, message: wire.LeaderCheck) -> None:
        """``node`` asks whether it still leads. With ``lease_ms``, the answer is also a promise."""
        if message.term < self._log.term:
            self._send(node, wire.TermNotice(self._group.id, self._log.term))
            return
        election = self._group.election
        self._group.replication.follow(node, message.term)
        election.restart_timeout()
        if message.lease_ms > 0:
            election.promise(message.lease_ms / 1000.0)
        self._send(node, wire.LeaderCheckReply(self._group.id, message.term, message.round))

    def on_leader_check_reply(self, node: str, message: wire.LeaderCheckReply) -> None:
        """``node`` has confirmed that it followed this leader after the round began."""
        group = self._group
        if message.term != self._log.term or not group.is_leader or node not in group.others:
            return
        group.replication.on_answer(node)
        for round_ in self._rounds:
            if round_.number == message.round and round_.term == message.term:
                if round_.race and not round_.voters:
                    self._order.won(node)
                round_.voters.add(node)
                self._count(round_)
                return

    def _count(self, round_: _Round) -> None:
        """End the round if a majority has confirmed it. That confirms earlier rounds as well, with
        the index of this one, since their reads began before it."""
        if len(round_.voters.intersection(self._group.others)) + 1 < self._group.majority:
            return
        if round_.lease and self._lease_given_up_in != round_.term:
            self._lease = (round_.term, round_.started + self._lease_duration_s())
        if self._log.term != round_.term or not self._group.is_leader:
            return
        while self._rounds:
            done = self._end_first()
            self._applying.append((round_.index, done.waiting))
            if done is round_:
                break
        self._finish_applied()

    def _lease_duration_s(self) -> float:
        """The duration of a lease by this node's clock. It is shorter than the promise, since
        another node's clock may run faster."""
        return self._options.lease_s * (1.0 - self._options.max_clock_drift)

    def _fail_all(self) -> None:
        refused: list[Confirmed] = []
        while self._rounds:
            refused += self._end_first().waiting
        applying, self._applying = self._applying, deque()
        waiting, self._waiting = self._waiting, []
        refused += [confirmed for _, each in applying for confirmed in each]
        self._refuse([*refused, *waiting])

    def _refuse(self, waiting: list[Confirmed]) -> None:
        for_each(waiting, _no)


def _yes(confirmed: Confirmed) -> None:
    confirmed(True)


def _no(confirmed: Confirmed) -> None:
    confirmed(False)
