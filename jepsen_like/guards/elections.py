"""Guards for elections and diskless restarts. The patches mimic basic Raft or PySyncObj."""

from typing import Final

from jepsen_like.guards.catalog import Guard, noop
from raftcache.raft import messages as wire
from raftcache.raft.leadership.election import Election
from raftcache.raft.repair.recovery import Recovery
from raftcache.raft.replication.replication import Replication

PYSYNCOBJ_FALLBACK_TIMEOUT_S: Final = 30.0

_on_append_reply = Replication.on_append_reply


def _count_duplicate_votes(self: Election, node: str, message: wire.Vote) -> None:
    self._network.merge_incarnations(message.incarnations)
    if self._is_current_incarnation(node, self._network.incarnation_of(node)):
        self._engine._deliver(node, {"type": "response_vote", "term": message.term})


def _assume_sender_is_member(self: Replication, node: str, message: wire.AppendReply) -> None:
    _on_append_reply(self, self._followers[node].node, message)


def _campaign_without_pre_vote(self: Election) -> None:
    self._deadline = self._runtime.now() + self._random_timeout_s()
    self.campaign()


def _skip_recovery(self: Recovery) -> None:
    self._finish(bootstrap=False)


GUARDS: Final = (
    Guard(
        "one-vote-per-voter",
        ("duplicate-votes",),
        (3,),
        "a duplicated vote counts twice, electing two leaders in one term",
        ((Election, "on_vote", _count_duplicate_votes),),
    ),
    Guard(
        "members-only",
        ("non-member-exceptions",),
        (3, 11),
        "a delayed message from a removed member raises an exception",
        ((Replication, "on_append_reply", _assume_sender_is_member),),
    ),
    Guard(
        "pre-vote",
        ("no-pre-vote",),
        (7,),
        "a node that rejoins after a partition deposes a healthy leader",
        ((Election, "_request_pre_votes", _campaign_without_pre_vote),),
    ),
    Guard(
        "stickiness",
        ("no-pre-vote",),
        (7,),
        "a single follower that loses its connection to a healthy leader deposes that leader",
        ((Election, "_leader_lost", lambda self: True),),
    ),
    Guard(
        "check-quorum",
        ("no-pre-vote",),
        (7,),
        "a partitioned leader accepts proposals for 30 s",
        ((Replication, "_quorum_timeout_s", lambda self: PYSYNCOBJ_FALLBACK_TIMEOUT_S),),
    ),
    Guard(
        "fast-failover",
        (),
        (8,),
        "followers wait a full election timeout after the leader crashes",
        ((Election, "on_down", noop),),
    ),
    Guard(
        "diskless-recovery",
        ("amnesia",),
        (6,),
        "a node that lost its state helps elect a leader that lacks acknowledged writes",
        ((Recovery, "begin", _skip_recovery),),
    ),
    Guard(
        "recovery-isolation",
        ("amnesia",),
        (6,),
        "a node that lost its persisted term acknowledges entries from a deposed leader",
        ((Recovery, "ignores_messages", property(lambda self: False)),),
    ),
    Guard(
        "crash-vector",
        ("amnesia",),
        (3, 6),
        "a node votes before and after losing its state, and both votes count, electing two"
        " leaders",
        ((Election, "_is_current_incarnation", lambda self, voter, incarnation: True),),
    ),
    Guard(
        "acked-log-check",
        (),
        (12,),
        "a node restored from an older copy of its data helps elect a leader that lacks"
        " acknowledged writes",
        ((Recovery, "on_last_acknowledged", noop),),
    ),
    Guard(
        "recovered-vote",
        ("amnesia",),
        (3, 6),
        "a node that lost its state and recovered votes a second time in the same term",
        ((Recovery, "_vote_for", noop),),
    ),
)
