"""Guards of votes, campaigns and restarts without a disk, and what PySyncObj or plain Raft does
instead."""

from __future__ import annotations

from typing import Any, Final

from jepsen_like.guards.catalogue import Guard
from raftcache.raft import messages as wire
from raftcache.raft.election import Election
from raftcache.raft.recovery import Recovery
from raftcache.raft.replication import Replication

STOCK_FALLBACK_S: Final = 30.0

_on_append_reply = Replication.on_append_reply


def _count_messages(self: Election, node: str, message: wire.Vote) -> None:
    self._network.learn(message.known)
    term, votes = self._votes
    if message.term == term and self._remembers(node, self._network.incarnation_of(node)):
        votes[f"{node} {len(votes)}"] = 0
        if term == self._log.term and len(votes) + 1 >= self._group.majority:
            self._engine.win()


def _from_a_follower(self: Replication, node: str, message: wire.AppendReply) -> None:
    _on_append_reply(self, self._followers[node].node, message)


def _campaign_at_once(self: Election) -> None:
    self._deadline = self._runtime.now() + self._random_timeout_s()
    self.campaign()


def _begin_as_if_nothing_happened(self: Recovery) -> None:
    self._finish(bootstrap=False)


def _nothing(*_arguments: Any, **_more: Any) -> None:
    pass


GUARDS: Final = (
    Guard(
        "one-vote-per-voter",
        ("duplicate-votes",),
        (3,),
        "one vote seen twice counts as two: two leaders in a term",
        ((Election, "on_vote", _count_messages),),
    ),
    Guard(
        "members-only",
        ("raising-strangers",),
        (3, 11),
        "a late message of a node that is no member any more raises an exception",
        ((Replication, "on_append_reply", _from_a_follower),),
    ),
    Guard(
        "pre-vote",
        ("no-pre-vote",),
        (7,),
        "a node that returns after a partition deposes a healthy leader",
        ((Election, "_ask_pre_votes", _campaign_at_once),),
    ),
    Guard(
        "stickiness",
        ("no-pre-vote",),
        (7,),
        "a node that has lost its connection to the leader deposes it, though all others have one",
        ((Election, "_leader_lost", lambda self: True),),
    ),
    Guard(
        "check-quorum",
        ("no-pre-vote",),
        (7,),
        "a leader that is cut off accepts proposals for half a minute",
        ((Replication, "_quorum_timeout_s", lambda self: STOCK_FALLBACK_S),),
    ),
    Guard(
        "fast-failover",
        (),
        (8,),
        "followers wait for a crashed leader as long as for a silent one",
        ((Election, "on_down", _nothing),),
    ),
    Guard(
        "diskless-recovery",
        ("amnesia",),
        (6,),
        "a node that forgot everything helps to elect a leader without acknowledged writes",
        ((Recovery, "begin", _begin_as_if_nothing_happened),),
    ),
    Guard(
        "recovery-deaf",
        ("amnesia",),
        (6,),
        "a node that forgot its term acknowledges entries of a deposed leader",
        ((Recovery, "deaf", property(lambda self: False)),),
    ),
    Guard(
        "crash-vector",
        ("amnesia",),
        (3, 6),
        "a node that restarted without its state votes twice, and both votes count: two leaders",
        ((Election, "_remembers", lambda self, voter, incarnation: True),),
    ),
    Guard(
        "acknowledged-log",
        (),
        (12,),
        "a node with an older copy of its disk helps to elect a leader without acknowledged writes",
        ((Recovery, "on_acknowledged", _nothing),),
    ),
    Guard(
        "recovered-vote",
        ("amnesia",),
        (3, 6),
        "a recovered node votes in a term in which its earlier incarnation has voted",
        ((Recovery, "_vote_for", _nothing),),
    ),
)
