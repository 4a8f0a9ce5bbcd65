"""Guards of changes of a group's voters, each a rule of ``raftcache.raft.reconfiguration``."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from msgspec.structs import replace

from jepsen_like.guards.catalogue import Guard
from raftcache.cluster.messages import GroupReport
from raftcache.cluster.replica.manager import Hosting
from raftcache.raft.configuration import Configurations
from raftcache.raft.log import Log
from raftcache.raft.progress import Followers
from raftcache.raft.read_index import LeaderReads
from raftcache.raft.reconfiguration import Reconfiguration
from raftcache.raft.recovery import Phase, Recovery

_step = Reconfiguration._step
_reconfigure_reads = LeaderReads.reconfigure
_reconfigure_followers = Followers.reconfigure
_on_led = Hosting.on_led


def _whenever_ready(self: Reconfiguration) -> bool:
    return self._group.leader_ready


def _once_elected(self: Reconfiguration) -> bool:
    return self._group.is_leader and self._log.configurations.settled


def _the_applied_one(self: Configurations) -> None:
    self.latest = self.committed
    self.on_change()


def _remove_oneself(
    self: Reconfiguration, voters: tuple[str, ...], target: tuple[str, ...], new: str | None
) -> None:
    if {*voters} - {*target} == {self._group.node} and new is None:
        self._change(target)
    else:
        _step(self, voters, target, new)


def _voters_are_blank(self: Recovery) -> bool:
    replies = [self._replies.get(node) for node in self._group.others]
    phases = {self._phase(), *(reply and reply.phase for reply in replies)}
    return self._group.is_voter and phases <= {Phase.ASKING, Phase.PRISTINE}


def _keep_the_lease(self: LeaderReads) -> None:
    lease = self._lease
    _reconfigure_reads(self)
    self._lease = lease


def _all_count(self: Followers, voters: Sequence[str], learner: str | None) -> None:
    _reconfigure_followers(self, voters, learner)
    self.voters = [*self.values()]


def _as_if_settled(self: Hosting, leader: str, led: GroupReport) -> None:
    _on_led(self, leader, replace(led, settled=True))


def _nothing(*_arguments: Any) -> None:
    pass


GUARDS: Final = (
    Guard(
        "one-at-a-time",
        ("overlapping-changes",),
        (13,),
        "a leader that is cut off makes itself the only voter, and the others elect another one",
        ((Reconfiguration, "possible", property(_whenever_ready)),),
    ),
    Guard(
        "own-term-first",
        ("overlapping-changes",),
        (13,),
        "two leaders each begin a change, and the one that was not committed undoes the other",
        ((Reconfiguration, "possible", property(_once_elected)),),
    ),
    Guard(
        "at-append",
        ("members-after-restart",),
        (13,),
        "a replica that applies late helps to elect a second leader, by voters of long ago",
        ((Configurations, "_choose", _the_applied_one),),
    ),
    Guard(
        "cut-configuration",
        (),
        (13,),
        "a replica waits for the votes of a configuration that was never committed",
        ((Configurations, "on_truncated", _nothing),),
    ),
    Guard(
        "snapshot-voters",
        ("members-after-restart",),
        (13,),
        "a replica that got a snapshot goes by the voters before it: two leaders",
        ((Log, "_note_configuration", _nothing),),
    ),
    Guard(
        "majority-has-it",
        (),
        (13,),
        "a group stops for ever, since too many of its new voters are still being filled",
        ((Reconfiguration, "_caught_up", lambda self, node: True),),
    ),
    Guard(
        "learner-counts-not",
        (),
        (1, 13),
        "an entry is committed that only the leader and a learner have",
        ((Followers, "reconfigure", _all_count),),
    ),
    Guard(
        "begin-once",
        ("amnesia",),
        (6, 13),
        "the first voters, long removed, start without data and begin the group a second time",
        ((Recovery, "_nothing_to_recover", _voters_are_blank),),
    ),
    Guard(
        "lease-of-voters",
        (),
        (9, 13),
        "a leader trusts the promises of replicas that it has removed, and reads are stale",
        ((LeaderReads, "reconfigure", _keep_the_lease),),
    ),
    Guard(
        "leader-stays",
        (),
        (13,),
        "a leader that has removed itself has the longest log, and neither leads nor lets others",
        ((Reconfiguration, "_step", _remove_oneself),),
    ),
    Guard(
        "goes-when-committed",
        (),
        (13,),
        "a node deletes its replica just when the group begins to count on it",
        ((Hosting, "on_led", _as_if_settled),),
    ),
)
