"""Guards (safety mechanisms that tests can disable) for membership changes.

See ``raftcache.raft.reconfiguration`` for the rules that they enforce.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from msgspec.structs import replace

from jepsen_like.guards.catalog import Guard
from raftcache.cluster.messages import GroupReport
from raftcache.cluster.replica.manager import ReplicaManager
from raftcache.raft.configuration import ConfigurationTracker
from raftcache.raft.log import Log
from raftcache.raft.pysyncobj.engine import Engine
from raftcache.raft.read_index import LeaderReads
from raftcache.raft.reconfiguration import Reconfiguration
from raftcache.raft.recovery import Recovery, RecoveryPhase

_step = Reconfiguration._step
_reconfigure_reads = LeaderReads.reconfigure
_reconfigure_engine = Engine.reconfigure
_on_led = ReplicaManager.on_leader_report


def _allow_overlapping_changes(self: Reconfiguration) -> bool:
    return self._group.leader_ready


def _allow_change_before_commit(self: Reconfiguration) -> bool:
    return self._group.is_leader and self._log.configurations.settled


def _use_applied_configuration(self: ConfigurationTracker) -> None:
    self.latest = self.committed
    self.on_change()


def _remove_leader_without_transfer(
    self: Reconfiguration, voters: tuple[str, ...], target: tuple[str, ...], to_add: str | None
) -> None:
    if {*voters} - {*target} == {self._group.node} and to_add is None:
        self._change(target)
    else:
        _step(self, voters, target, to_add)


def _voters_are_empty(self: Recovery) -> bool:
    replies = [self._replies.get(node) for node in self._group.other_voters]
    phases = {self._phase(), *(reply and reply.phase for reply in replies)}
    return self._group.is_voter and phases <= {RecoveryPhase.QUERYING, RecoveryPhase.PRISTINE}


def _keep_lease(self: LeaderReads) -> None:
    lease = self._lease
    _reconfigure_reads(self)
    self._lease = lease


def _count_learner_as_voter(self: Engine, voters: Sequence[str], learner: str | None) -> None:
    _reconfigure_engine(self, voters, learner)
    if learner is not None:
        self._SyncObj__otherNodes = {*voters, learner}


def _assume_settled(self: ReplicaManager, leader: str, report: GroupReport) -> None:
    _on_led(self, leader, replace(report, settled=True))


def _noop(*_args: Any) -> None:
    pass


GUARDS: Final = (
    Guard(
        "one-config-change",
        ("overlapping-changes",),
        (13,),
        "a partitioned leader makes itself the only voter while the others elect a new leader",
        ((Reconfiguration, "can_change", property(_allow_overlapping_changes)),),
    ),
    Guard(
        "own-term-config",
        ("overlapping-changes",),
        (13,),
        "two leaders each start a membership change, and the uncommitted change overwrites the"
        " committed one",
        ((Reconfiguration, "can_change", property(_allow_change_before_commit)),),
    ),
    Guard(
        "config-on-append",
        ("members-after-restart",),
        (13,),
        "a replica that lags in applying uses an old configuration and helps elect a second leader",
        ((ConfigurationTracker, "_update_latest", _use_applied_configuration),),
    ),
    Guard(
        "config-rollback",
        (),
        (13,),
        "a replica keeps using a configuration that was truncated from its log, and waits for"
        " votes from the wrong voters",
        ((ConfigurationTracker, "on_truncated", _noop),),
    ),
    Guard(
        "snapshot-voters",
        ("members-after-restart",),
        (13,),
        "a replica keeps its old configuration after installing a snapshot, electing two leaders",
        ((Log, "_load_configuration", _noop),),
    ),
    Guard(
        "quorum-catch-up",
        (),
        (13,),
        "a group becomes permanently unavailable because too many new voters are still catching up",
        ((Reconfiguration, "_caught_up", lambda self, node: True),),
    ),
    Guard(
        "non-voting-learner",
        (),
        (1, 13),
        "an entry is committed although only the leader and a learner have it",
        ((Engine, "reconfigure", _count_learner_as_voter),),
    ),
    Guard(
        "bootstrap-once",
        ("amnesia",),
        (6, 13),
        "a group's initial voters, since replaced, restart without data and bootstrap the group"
        " a second time",
        ((Recovery, "_nothing_to_recover", _voters_are_empty),),
    ),
    Guard(
        "lease-config-change",
        (),
        (9, 13),
        "a leader relies on a lease granted by removed replicas and serves stale reads",
        ((LeaderReads, "reconfigure", _keep_lease),),
    ),
    Guard(
        "leader-removal",
        (),
        (13,),
        "a leader that removed itself has the longest log, cannot lead, and blocks all elections",
        ((Reconfiguration, "_step", _remove_leader_without_transfer),),
    ),
    Guard(
        "delete-after-commit",
        (),
        (13,),
        "a node deletes its replica just as the replica becomes a voter",
        ((ReplicaManager, "on_leader_report", _assume_settled),),
    ),
)
