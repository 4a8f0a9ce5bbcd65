"""Safe recovery of a replica that has lost its log, term and vote.

Such a replica must not vote or acknowledge entries as if it had never done so. In a group of 2f + 1
replicas, it first queries the others and ignores all other messages until f + 1 of them have
replied, including the leader of the highest reported term. It then enters that term, records a vote
for that leader, and follows it. If the replica's own term is higher, it notifies the leader, which
steps down. The replica may vote again once its log has reached the leader's reported last index.

This is the recovery protocol of Viewstamped Replication ("Viewstamped Replication Revisited",
section 4.3) with a crash vector (Michael et al., "Recovering Shared Objects Without Stable
Storage", DISC 2017). A vote does not count if a later incarnation of the voter is known, because
that incarnation has lost the vote. Votes therefore carry all incarnations known to the voter, and
``election`` checks them.

The replica does not know the current voters, so it queries every node and uses the leader's
configuration. A learner starts the same way, because it may have been a voter before.

If no cluster member has any state for a group, the group bootstraps. Checking only its voters is
not sufficient, because they may have been replaced. The first start of a cluster therefore waits
for all members. A replica does not participate in recovery until its node has stored the cluster
ID, so all replica state belongs to that cluster.

At most f replicas may be down or recovering at a time. If more have lost their state, recovery
blocks indefinitely, because the rest may lack acknowledged entries. An operator can then designate
one replica as the authoritative *survivor* (``force_recovery``). Replicas without state vote for
the survivor until a quorum has state again.

Every later configuration carries the term of a forced recovery, its *recovery term*. Raft's terms
alone cannot protect the new history: the excluded replicas may still be a majority of the old
voters, so they could learn the survivor's term and win the next one. Therefore, once a recovery
term is committed:

- Each node reports it to all peers (``cluster.control.reports``).
- A node deletes a replica with an older recovery term before it reports the new one
  (``cluster.replica.manager``).
- A replica ignores peers that have not reported its recovery term (``RaftGroup.ignored_peers``).
"""

import enum
from collections.abc import Mapping
from typing import Final

import structlog
from msgspec.structs import replace

from raftcache.raft import messages as wire
from raftcache.raft.log.configuration import Configuration
from raftcache.runtime.buggify import buggify, mark
from raftcache.runtime.fatal import aborts_on_error
lazy from raftcache.raft.group import RaftGroup

QUERY_INTERVAL_S: Final = 0.1
ROUND_TIMEOUT_S: Final = 0.6
"""Time for which a query waits for the replies of all peers before it starts over."""
RECORD_RETRY_S: Final = 0.5
"""Delay before retrying after a state loss could not be recorded on disk."""
LEADER_LOST_TIMEOUT_S: Final = 1.0
"""Time without a leader after which a replica that is catching up queries its peers again."""
CAMPAIGN_INTERVAL_S: Final = 2.0
"""First interval between a survivor's campaigns. It doubles, because syncs can take longer."""
MAX_CAMPAIGN_INTERVAL_S: Final = 16.0
SKIPPED_TERMS: Final = 1_000_000
"""A forced recovery raises the term by a random 1 to 2 times this value.

Replicas that are down may have entries from terms that the survivor never saw, even from an earlier
forced recovery. Reusing such a term would give different entries the same index and term.
"""

_UNBOUNDED_TERM: Final = 2**62
_logger = structlog.get_logger()


class RecoveryPhase(enum.IntEnum):
    """The recovery status that a replica reports to its peers."""

    INTACT = 0
    """The replica has lost none of its votes or acknowledged entries."""
    QUERYING = 1
    """The replica has no state and is querying its peers for the current term and leader."""
    PRISTINE = 2
    """The replica's log is empty because the group is new, not because state was lost."""
    CATCHING_UP = 3
    """The replica has the current term but not yet the entire log."""
    SURVIVOR = 4
    """An operator has chosen to rebuild the group from this replica's state (forced recovery)."""


_INTACT_PHASES: Final = (RecoveryPhase.INTACT, RecoveryPhase.PRISTINE)
_EMPTY_PHASES: Final = (RecoveryPhase.QUERYING, RecoveryPhase.PRISTINE)


def reply_without_replica(
    request: wire.RecoveryRequest, configuration: Configuration
) -> wire.RecoveryReply:
    """Build the reply of a node that has no replica, only a committed ``configuration``."""
    return wire.RecoveryReply(
        request.group,
        request.round,
        RecoveryPhase.QUERYING,
        0,
        False,
        0,
        configuration,
        configuration,
    )


def is_confirmed(leader: wire.RecoveryReply, replies: Mapping[str, wire.RecoveryReply]) -> bool:
    """Return whether a quorum of the leader's voters is intact, with no later term."""
    voters = [replies[node] for node in leader.latest.voters if node in replies]
    terms = [each.term for each in voters if each.phase in _INTACT_PHASES]
    return len(terms) >= leader.latest.majority and max(terms) == leader.term


class Recovery:
    """Recovery of one replica from its peers after it has lost its log, term or vote."""

    def __init__(self, group: RaftGroup) -> None:
        self._group = group
        self._engine = group.engine
        self._log = group.log
        self._runtime = group.runtime
        self._send = group.network.send
        self._slack_s = group.network.slack_s
        self.active = False
        """Whether this replica is querying or catching up, and must not vote or campaign."""
        self._querying = False
        self._bootstrapping = False
        """Whether the decision to bootstrap has yet to be persisted."""
        self._skipped = False
        self._forcing = False
        """Whether the decision to force a recovery has yet to be persisted."""
        self._round = int(self._runtime.now() * 1e6)
        """ID of the latest query.

        It starts at the clock's value, so that late replies to an earlier replica do not match.
        """
        self._round_ends_at = self._queried_at = -1e18
        self._replies: dict[str, wire.RecoveryReply] = {}
        self._requested_at: dict[str, float] = {}
        """Time of the last recovery request from each other voter."""
        self._target = 0
        """Log index that ends recovery: the replica may vote once its log reaches this index."""
        self._followed_term = 0
        """Term that the peers have confirmed during this recovery, or 0."""
        self._followed_at = 0.0
        self.survivor = False
        """Whether the group is being rebuilt from this replica, until a quorum has its data.

        Winning an election is not enough, because it may be deposed before a follower catches up.
        """
        self._campaign_at = -1e18
        self._campaign_interval_s = CAMPAIGN_INTERVAL_S
        self._started_empty = False
        self._loss_recorded = True
        """Whether the state loss that started this recovery is recorded on disk."""
        self._record_again_at = 0.0

    # -- state

    @property
    def ignores_messages(self) -> bool:
        """Whether all messages other than recovery messages must be ignored."""
        return self._querying

    def _phase(self) -> RecoveryPhase:
        empty = self._log.term == 0 and self._log.last_index <= 1
        if self.active:
            return RecoveryPhase.QUERYING if self._querying and empty else RecoveryPhase.CATCHING_UP
        if self.survivor:
            return RecoveryPhase.SURVIVOR
        return RecoveryPhase.PRISTINE if empty else RecoveryPhase.INTACT

    @property
    def pending_reason(self) -> str:
        """What recovery waits for, without a subject: "has caught up to index 5 of 9"."""
        if not self._querying:
            return f"has caught up to index {self._log.last_index} of {self._target}"
        intact = self._intact_voters(self._group.voters)
        needed = min(self._group.majority, len(self._group.other_voters))
        return f"needs {needed} replicas with intact data, found {', '.join(intact) or 'none'}"

    @property
    def recovering_voters(self) -> list[str]:
        """Other voters that have recently sent a recovery request."""
        since = self._runtime.now() - LEADER_LOST_TIMEOUT_S - self._slack_s
        return [node for node, at in self._requested_at.items() if at > since]

    def _intact_voters(self, voters: tuple[str, ...]) -> list[str]:
        replies = self._replies.items()
        return [node for node, reply in replies if reply.phase in _INTACT_PHASES and node in voters]

    # -- recovery

    def begin(self) -> None:
        """Start recovery by querying the other nodes for their state."""
        self._group.restart_check.end()
        self.active = self._querying = True
        self._started_empty = self._log.last_index <= 1
        self._followed_term = 0
        self._query()

    def skip(self) -> None:
        """Start with an empty log, because this node has never participated in the group."""
        self._skipped = True
        self._finish(bootstrap=True)

    def _query(self) -> None:
        """Query all peers, and discard earlier replies.

        This is repeated whenever a connection opens or closes, so that recovery only combines
        replies that were all valid at the same time.
        """
        self._round += 1
        self._round_ends_at = self._runtime.now() + ROUND_TIMEOUT_S + self._slack_s
        self._replies.clear()
        self._send_requests()

    def _awaited_peers(self) -> list[str]:
        return [node for node in self._group.network.connected_nodes if node not in self._replies]

    def _send_requests(self) -> None:
        """Query the peers that have not replied. One that is starting ignores requests."""
        self._queried_at = self._runtime.now()
        if not self._group.network.id_stored:
            return
        if self.active and not self._loss_recorded:
            # A request makes the leader stop reporting the lost entries (``LastAcknowledged``).
            # After a restart, this replica would then have no evidence of the loss.
            return
        for node in self._awaited_peers():
            self._send(node, wire.RecoveryRequest(self._group.id, self._round))
        if self._querying and self._nothing_to_recover():
            self._finish(bootstrap=True)

    def _nothing_to_recover(self) -> bool:
        """Return whether no member has data for the group, so that this voter may bootstrap.

        A sole voter continues with whatever state it has.
        """
        group = self._group
        replies = self._replies
        all_replied = all(
            node in replies for node in (*group.network.other_members, *group.other_voters)
        )
        if not (all_replied and group.is_voter and group.network.may_bootstrap):
            return False
        empty = self._phase() in _EMPTY_PHASES or not group.other_voters
        return empty and all(reply.phase in _EMPTY_PHASES for reply in replies.values())

    def on_connection_change(self) -> None:
        """Query all peers again, because a peer that reconnects may have lost its state."""
        if self._querying:
            self._query()

    def on_timer(self) -> None:
        """Retry queries and a survivor's campaign."""
        if not (self.active or self.survivor or self._bootstrapping):
            return
        now = self._runtime.now()
        if self.active and not self._loss_recorded and now >= self._record_again_at:
            self._record_loss()
        # A leader that has stepped down sends nothing, and its successor may need this vote.
        leaderless = self._group.leader is None or self._group.no_leader_expected
        lost = leaderless and now - self._followed_at > LEADER_LOST_TIMEOUT_S + self._slack_s
        if self.active and not self._querying and (lost or buggify("recovery restarted")):
            self._querying = True
            self._round_ends_at = now
        if (self._querying or self.survivor) and now - self._queried_at >= QUERY_INTERVAL_S:
            if now < self._round_ends_at and self._awaited_peers():
                self._send_requests()
            else:
                self._query()
        self._campaign_if_due()
        self.advance()

    @aborts_on_error
    def recover(self) -> bool:
        """Start recovery after a detected state loss. Return whether the loss is on disk."""
        self._bootstrapping = False
        if self.active:
            return self._loss_recorded or self._record_loss()
        persisted = self._record_loss()
        if self._group.is_leader:
            self._engine.step_down(self._log.term + 1)
        self.begin()
        self._group.schedule()
        return persisted

    def _record_loss(self) -> bool:
        self._loss_recorded = self._log.begin_recovery()
        self._record_again_at = self._runtime.now() + RECORD_RETRY_S
        return self._loss_recorded

    def send_last_acknowledged(self, node: str) -> None:
        """Send ``node`` its last acknowledged index, so that it can detect a rollback."""
        group = self._group
        follower = self._group.followers.get(node)
        index = 0 if follower is None else follower.acknowledged
        entry_term = self._log.term_at(index)
        if group.is_leader and index and entry_term is not None:
            self._send(node, wire.LastAcknowledged(group.id, self._log.term, index, entry_term))

    def on_last_acknowledged(self, _node: str, message: wire.LastAcknowledged) -> None:
        """Start recovery if the log lacks an entry that the leader reports as acknowledged."""
        log = self._log
        index = message.index
        if message.term < log.term or index < log.first_index:
            return  # from an earlier term, or covered by a snapshot
        if log.term_at(index) != message.entry_term:
            mark("follower found acknowledged entries missing")
            _logger.error(
                "acknowledged entries are missing, possibly after a restore from an older copy;"
                " recovering from peers",
                group=self._group.id,
                acknowledged=index,
                last_index=log.last_index,
            )
            self.recover()

    @aborts_on_error
    def force_recovery(self, configuration: Configuration) -> bool:
        """Make this replica the survivor. Return False, unchanged, if there is a leader.

        ``configuration`` has the new voters and the highest version known to this node.
        """
        if self._group.has_leader:
            return False
        assert self._group.network.id_stored
        self._group.restart_check.end()
        self.survivor = len(configuration.voters) > 1
        self._campaign_at = -1e18
        self._campaign_interval_s = CAMPAIGN_INTERVAL_S
        if self.active:
            self._forcing = True
            self._finish(bootstrap=False)
        skipped = self._runtime.random.randrange(SKIPPED_TERMS, 2 * SKIPPED_TERMS)
        # ``first_term`` is a timestamp, so it exceeds the terms, versions and recovery terms of
        # replicas that are down.
        version = max(configuration.version, self._log.configurations.latest.version)
        term = max(self._log.term, version, self._group.network.first_term) + skipped
        self._engine.step_down(term)
        # The engine appends only as leader, but the election already needs the new voters.
        # The survivor also answers for all entries that the lost replicas have acknowledged.
        self._log.inherited_index = self._log.append(
            Configuration(term, configuration.voters, recovery_term=term).encode(), term
        )
        self._campaign_if_due()
        self._group.schedule()
        return True

    def _campaign_if_due(self) -> None:
        """Campaign as the survivor. An attempt that starts no new term does not count."""
        now = self._runtime.now()
        term = self._log.term
        interval_s = self._campaign_interval_s
        if self.survivor and not self._group.has_leader and now >= self._campaign_at:
            self._group.election.campaign()
            if self._log.term > term:
                self._campaign_at = now + interval_s + self._slack_s
                self._campaign_interval_s = min(2 * interval_s, MAX_CAMPAIGN_INTERVAL_S)

    def on_request(self, node: str, message: wire.RecoveryRequest) -> None:
        """Reply with this replica's status. A recovery waits until this node has verified it."""
        if message.round == wire.RESTART_ROUND:
            self._reply(node, message)
            return
        requests = {**self._requested_at, node: self._runtime.now()}
        self._requested_at = {x: requests[x] for x in self._group.other_voters if x in requests}
        if (follower := self._group.followers.get(node)) is not None:
            follower.acknowledged = follower.match  # the follower has recorded its data loss
            follower.healthy = False
        if not (self._group.network.incarnation_acked and self._group.network.id_stored):
            return
        if self._group.restart_check.waiting:
            return  # this replica may have forgotten a later term
        self._campaign_if_due()  # so that the reply carries a term in which the sender can vote
        self._reply(node, message)

    def _reply(self, node: str, message: wire.RecoveryRequest) -> None:
        log = self._log
        index = self._log.last_index
        if message.round == wire.RESTART_ROUND:
            # Omit entries that were never acknowledged: if the disk hangs, this log cannot win.
            index = self._group.binding_index
        reply = wire.RecoveryReply(
            self._group.id,
            message.round,
            int(self._phase()),
            log.term,
            self._group.is_leader,
            index,
            log.configurations.committed,
            log.configurations.latest,
            log.term_at(index) or log.last_term,
        )
        self._send(node, reply)

    def on_reply(self, node: str, message: wire.RecoveryReply) -> None:
        if message.round == wire.RESTART_ROUND:
            self._group.restart_check.on_reply(node, message)
            return
        if not (self._querying or self.survivor) or message.round != self._round:
            return
        if self._skipped and self._bootstrapping:
            return  # a restart would discard acknowledged entries, and skip recovery again
        recovery_term = self._log.configurations.latest.recovery_term
        if message.committed.recovery_term > recovery_term and self._log.term:
            return  # this replica is obsolete, and its node is about to delete it
        if message.latest.recovery_term < recovery_term and message.phase not in _EMPTY_PHASES:
            # The sender has state, but not that of this forced recovery.
            message = replace(message, phase=int(RecoveryPhase.CATCHING_UP), leader=False)
        self._replies[node] = message
        if not self._querying:
            self.survivor = len(self._intact_voters(self._group.voters)) + 1 < self._group.majority
            return
        self._log.configurations.on_committed(message.committed)
        if message.phase == RecoveryPhase.SURVIVOR and self._started_empty:
            self._follow(node, message.term, message.last_index, elect=True)
            return
        if self._nothing_to_recover():
            self._finish(bootstrap=True)
            return
        for leader, reply in self._replies.items():
            if not reply.leader or not is_confirmed(reply, self._replies):
                continue
            if reply.term >= self._log.term:
                self._follow(leader, reply.term, reply.last_index)
            else:  # force an election in a later term
                self._send(leader, wire.TermNotice(self._group.id, self._log.term))
            return

    def _follow(self, leader: str, term: int, last_index: int, *, elect: bool = False) -> None:
        """Enter ``term`` and start catching up with ``leader``, up to ``last_index``.

        This node may already have voted in the term, so it records a vote for ``leader`` to prevent
        another. With ``elect``, it also sends the vote, because a survivor has yet to win.
        """
        mark("recovering replica started following leader")
        self._querying = False
        self._followed_term = term
        self._target = last_index
        self._followed_at = self._runtime.now()
        if term > self._log.term:
            self._engine.step_down(term)
        self._vote_for(leader, send=elect)
        _logger.info("replica recovering", group=self._group.id, term=term, target_index=last_index)

    def on_leader_data(self, term: int) -> None:
        """Resume catching up if the leader that was presumed lost sends entries or a snapshot.

        This is safe because the replica could equally have kept waiting. Ignoring the message would
        block recovery on a link that is too slow to deliver it before the timeout.
        """
        if self._querying and 0 < term == self._followed_term == self._log.term:
            self._querying = False

    def _vote_for(self, candidate: str, *, send: bool) -> None:
        if self._engine.grant_vote(candidate, self._log.term, 0, _UNBOUNDED_TERM) and send:
            self._group.election.send_vote(candidate)

    def advance(self) -> None:
        """Finish recovery if the log has caught up, or query again if the term has advanced."""
        if self._bootstrapping or self._forcing:
            self._finish(bootstrap=self._bootstrapping)
        if not self.active or self._querying:
            return
        if self._log.term > self._followed_term:
            self._querying = True
            self._query()
        elif self._log.last_term < self._followed_term:
            pass  # the tail of a restored log is not the leader's, regardless of its length
        elif not self._group.gate.has_state:
            mark("split: recovery waits for the child's state")
        elif self._log.durable_index >= self._target and self._group.hard_state_durable:
            self._finish(bootstrap=False)

    def _finish(self, *, bootstrap: bool) -> None:
        self._bootstrapping = bootstrap
        self._log.configurations.on_committed(Configuration(1, self._group.voters))
        if not self._log.end_recovery():
            return  # the result cannot be persisted yet
        self.active = self._querying = self._bootstrapping = self._forcing = False
        event = "no replica has state, bootstrapping group" if bootstrap else "replica recovered"
        _logger.info(event, group=self._group.id, index=self._log.last_index)
        if bootstrap and self._group.is_voter:
            self._group.election.bootstrap()
        self._group.schedule()
