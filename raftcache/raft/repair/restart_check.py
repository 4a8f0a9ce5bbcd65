"""The restart check, which keeps one damaged or outdated disk from erasing committed entries.

A corrupt last WAL block looks like a torn write, and an older copy of a data directory looks like
an earlier crash. Any restarted replica may therefore have forgotten terms, votes and entries:

1. It *waits* for the term, last entry and configuration of its peers. Meanwhile it replies to their
   restart checks and accepts entries, but counts toward no quorum: it does not vote, campaign,
   acknowledge entries, confirm reads, use leases or reply to a ``recovery``.
2. It enters the highest reported term, and votes only in later ones.
3. Until it has caught up with the reported logs, it helps to elect no log that is behind one of
   them, including its own.

Safety, if no other replica has forgotten anything: each quorum that this replica was part of has
another member, which still has that term and entry. By rule 2, it therefore neither votes twice nor
supports a deposed leader. By rule 3, it rejects every candidate that lacks such an entry. Replies
need no rounds, because each follows a new connection, at which the peer stops counting the previous
process's acknowledgments. Nothing is persisted, because another restart repeats the check.

The wait ends when the replies include a member of every such quorum:

- A quorum without this replica confirms a leader, as in ``recovery``.
- Or the voters of all reported configurations have replied. A forgotten change of 3 or more voters
  has reached another one of them, which reports it. That does not hold for fewer voters, or if one
  has deleted its replica, so all cluster members must then reply.

Liveness: rule 3 counts only the logs of replicas that may campaign, and the best of them satisfies
every voter. An absent peer may never return, so rules 1 and 3 disregard one that has been silent
for ``restart_wait``. This is the only unsafe step, and it is logged. Time counts only while this
process runs and is connected to another voter, so a slow start or a late network does not use it
up. Nor does it count while an awaited peer is loading its data (see ``transport.loading``). It is
paused and not reset, so that a peer that keeps crashing as it loads is eventually disregarded. A
loss for which there is evidence starts a ``recovery`` instead, which has no time limit.
"""

import math
from typing import Final

import structlog

from raftcache.raft import messages as wire
from raftcache.raft.repair.recovery import QUERY_INTERVAL_S, RecoveryPhase, is_confirmed
from raftcache.runtime.buggify import mark
lazy from raftcache.raft.group import RaftGroup

LOG_AFTER_S: Final = 1.0
_WITHOUT_STATE: Final = (RecoveryPhase.QUERYING, RecoveryPhase.CATCHING_UP)
_logger = structlog.get_logger()


class RestartCheck:
    """The restrictions on one replica after a restart."""

    def __init__(self, group: RaftGroup) -> None:
        self._group = group
        self._log = group.log
        self._network = group.network
        self._now = group.runtime.now
        self.active = False
        """Whether rule 1 or 3 still applies."""
        self.waiting = False
        """Whether rule 1 still applies."""
        self._term = 0
        """Highest term in which this replica may have forgotten a vote."""
        self._replies: dict[str, wire.RecoveryReply] = {}
        self._logs: dict[str, tuple[int, int]] = {}
        """Lowest last (term, index) that each possible candidate has reported."""
        self._elapsed_s = 0.0
        self._replied_s: dict[str, float] = {}
        """``_elapsed_s`` at each peer's last reply."""
        self._opened_at = math.inf
        """Time of the first timer, which follows the loading of all replicas."""
        self._ticked_at = self._now()
        self._queried_at = -1e18

    def begin(self) -> None:
        self.active = self.waiting = self._group.options.restart_wait_s > 0

    def end(self) -> None:
        """Lift rules 1 and 3, because the replica has caught up or a recovery replaces them."""
        self.active = self.waiting = False
        self._replies.clear()
        self._logs.clear()

    def may_elect(self, term: int, last_term: int, last_index: int) -> bool:
        """Return whether rules 2 and 3 allow a vote in ``term`` for a log with this last entry."""
        if term > self._term and not self._ahead_of(last_term, last_index):
            return True
        mark("restarted replica withheld its vote")
        return False

    @property
    def pending_reason(self) -> str | None:
        """What the check waits for, without a subject, or None if it waits for no peer."""
        if loading := ", ".join(self._loading()):
            return f"waits for {loading} to finish loading, which may have newer writes"
        limit = f"restart_wait ({self._group.options.restart_wait_s:g} s)"
        if self.waiting and (missing := ", ".join(self._missing())):
            first = (
                "" if self._is_counting else "waits for a connection to another voter, and then "
            )
            return f"{first}waits up to {limit} for {missing}, which may have newer writes"
        if ahead := ", ".join(self._ahead()):
            return f"waits for the newer log of {ahead}, unless that is unreachable for {limit}"
        return None

    @property
    def _is_counting(self) -> bool:
        voters = self._other_voters()
        return not voters or any(map(self._network.connected, voters))

    def _loading(self) -> list[str]:
        """Return the awaited peers that are loading their data."""
        awaited = {*self._ahead(), *(self._missing() if self.waiting else ())}
        return sorted(filter(self._network.is_loading, awaited))

    def _ahead_of(self, last_term: int, last_index: int) -> list[str]:
        return [node for node, end in self._logs.items() if end > (last_term, last_index)]

    def _ahead(self) -> list[str]:
        return self._ahead_of(self._log.last_term, self._log.last_index)

    def _other_voters(self) -> set[str]:
        """Return the voters of all reported configurations, except former cluster members."""
        known = [self._log.configurations.latest, *(x.latest for x in self._replies.values())]
        voters = {x for each in known for x in each.voters if x in self._network.other_members}
        return voters.union(max(known, key=lambda each: each.version).voters) - {self._group.node}

    def _missing(self) -> list[str]:
        """Return the peers whose replies rule 1 still needs."""
        replies = self._replies
        needed = self._other_voters()
        if any(each.leader and is_confirmed(each, replies) for each in replies.values()):
            return []
        if len(self._group.voters) < 3 or any(
            node in needed and (len(each.latest.voters) < 3 or each.phase in _WITHOUT_STATE)
            for node, each in replies.items()
        ):
            needed.update(self._network.other_members)
        return sorted(needed.difference(replies))

    def query(self, node: str) -> None:
        if self.active and (self.waiting or node not in self._replies or node in self._ahead()):
            self._network.send(node, wire.RecoveryRequest(self._group.id, wire.RESTART_ROUND))

    def on_reply(self, node: str, reply: wire.RecoveryReply) -> None:
        if not self.active:
            return
        self._replies[node] = reply
        self._replied_s[node] = self._elapsed_s
        if reply.phase in _WITHOUT_STATE or node not in reply.latest.voters:
            self._logs.pop(node, None)
        else:
            end = reply.last_term, reply.last_index
            self._logs[node] = min(end, self._logs.get(node, end))
        if self.waiting and not self._missing():
            self._end_wait()

    def on_timer(self) -> None:
        """Repeat the queries, and disregard silent peers. Call while ``active``."""
        now = self._now()
        options = self._group.options
        voters = self._other_voters()
        before_s = self._elapsed_s
        if self._is_counting and not self._loading():
            self._elapsed_s += min(now - self._ticked_at, options.election_timeout_s)
        if before_s < LOG_AFTER_S <= self._elapsed_s and self.waiting:
            _logger.info(
                "waiting for peers after restart", group=self._group.id, peers=self._missing()
            )
        self._opened_at = min(self._opened_at, now)
        self._ticked_at = now
        cutoff_s = self._elapsed_s - options.restart_wait_s - self._network.slack_s
        # A sole voter cannot campaign earlier, and members that it has forgotten may yet connect.
        if self.waiting and (voters or now >= self._opened_at + options.election_timeout_s):
            if not (missing := self._missing()):
                self._end_wait()
            elif cutoff_s >= 0:
                self._disregard(missing)
                self._end_wait()
        if silent := [node for node in self._ahead() if self._replied_s[node] < cutoff_s]:
            self._disregard(silent)
        if not (self.waiting or self._ahead()):
            # The forgotten entries are back, but perhaps only in memory.
            log = self._log
            reported = [index for _, index in self._logs.values()]
            log.inherited_index = min(log.last_index, max([log.inherited_index, *reported]))
            self.end()
        elif now - self._queried_at >= QUERY_INTERVAL_S:
            self._queried_at = now
            for node in self._network.connected_nodes:
                self.query(node)

    def _disregard(self, nodes: list[str]) -> None:
        mark("restart wait expired")
        _logger.warning(
            "restart_wait expired; writes may be lost if this node's disk is damaged or outdated",
            group=self._group.id,
            unreachable=nodes,
        )
        for node in nodes:
            self._logs.pop(node, None)
            self._replies.pop(node, None)

    def _end_wait(self) -> None:
        self._term = max((each.term for each in self._replies.values()), default=0)
        self._group.election.on_higher_term(self._term)
        self.waiting = False
        self._group.on_durable()
