"""Creation and deletion of the replicas on this node.

A node creates a replica when a leader sends it a group's log, or when it learns that it is a voter.
In either case, the new replica votes only after it has recovered (see ``raft.repair.recovery``).
The replica receives client requests once it is a voter. Until then the requests are forwarded, as
for groups without a local replica.

The child of a split needs no recovery, which would wait for every member. A voter that first learns
of the child while its replica of the parent is intact cannot have voted or acknowledged entries in
it: after a loss of state, the quorum that restored the parent would have sent the membership list.
The node stores this fact with the list, because it may crash before it has stored the replica. A
child that it learns of while the parent's restart check waits may be one that an outdated disk has
forgotten, so that child runs the check too (see ``raft.repair.restart_check``).

A node deletes a replica only when the group's leader reports that no membership change is in
progress and that the node is neither a voter nor a learner. A lack of messages from the group never
causes deletion, because a configuration that the node has not seen yet may need its vote. The only
other reason for deletion is a forced recovery that has superseded the replica (see
``raft.repair.recovery``).
"""

from collections.abc import Callable
from typing import Final, Protocol

import structlog

from raftcache.cache.keyspace.ring import parent_of
from raftcache.cluster.dispatch import NodeEvent, handles
from raftcache.cluster.messages import GroupReport, HandoffOffer, Touches
from raftcache.cluster.replica.evaluator import Evaluator
from raftcache.cluster.replica.interfaces import ReplicaHost
from raftcache.cluster.replica.replica import Replica
from raftcache.config import Settings
from raftcache.raft import messages as wire
from raftcache.raft.repair.recovery import reply_without_replica
from raftcache.runtime.buggify import mark

_FROM_LEADER: Final = (wire.Append, wire.SnapshotChunk)
_log = structlog.get_logger()


class ReplicaOwner(ReplicaHost, Protocol):
    """The node interface that ``ReplicaManager`` requires."""

    settings: Settings
    replicas: dict[int, Replica]
    """The voting replicas that serve clients, by group."""

    def make_replica(self, group: int) -> Replica:
        """Create a replica from the local log or an empty one. May raise ``OSError``."""
        ...

    def delete_replica(self, group: int) -> None:
        """Delete the storage of a closed replica."""
        ...


class ReplicaManager:
    """The manager of all replicas on a node."""

    def __init__(self, owner: ReplicaOwner) -> None:
        self._owner = owner
        self.make_evaluator: Callable[[Replica], Evaluator] = lambda replica: Evaluator()
        """Creates the evaluator of each replica. It must be set before the first ``add``."""
        self._topology = owner.topology
        self.heartbeat_due = False
        """True in every second ``NodeEvent.TIMER``. A follower with a leader skips the others."""
        self._is_new = not owner.peers.membership.member_list.revision
        """Whether the node started blank or during bootstrap, so the initial placement applies."""
        self.replicas: dict[int, Replica] = {}
        """All replicas by group: voters, learners, and those awaiting deletion."""
        self._child_at_restart = 0
        """The child that needs a restart check, even if an I/O error delays its creation."""
        self.deleted: list[Replica] = []
        """Deleted replicas whose memory ``MemoryReserve`` has yet to free."""

    def add(self, group: int) -> None:
        """Create the replica of ``group``. May raise ``OSError`` or ``CorruptDataError``."""
        replica = self.replicas[group] = self._owner.make_replica(group)
        replica.evaluator = self.make_evaluator(replica)
        self.update(group)

    @property
    def voters(self) -> dict[int, Replica]:
        """The serving and the stopped replicas, ordered by group."""
        replicas = sorted(self.replicas.items())
        return {group: x for group, x in replicas if x.serves or x.raft.fail_stop.stop}

    @property
    def idle(self) -> bool:
        return all(replica.idle for replica in self.replicas.values())

    def _try_add(self, group: int) -> None:
        """Create a replica or log the I/O error. The triggering message will arrive again."""
        try:
            self.add(group)
        except OSError as error:
            _log.warning("failed to create replica", group=group, reason=str(error))
        else:
            mark("replica created")
            _log.info("created replica", group=group)

    def may_found(self, group: int) -> bool:
        """Return whether the parent is intact, and any replica of ``group`` is still unused."""
        parent = self.replicas.get(parent_of(group))
        child = self.replicas.get(group)
        unused = child is None or (child.raft.recovery.active and not child.raft.log.term)
        return unused and parent is not None and not parent.raft.recovery.active

    def add_child(self, group: int) -> None:
        """Create a founding replica of ``group``."""
        parent = self.replicas.get(parent_of(group))
        if parent is not None and parent.raft.restart_check.waiting:
            self._child_at_restart = group
        if group not in self.replicas:
            self._try_add(group)
        if group in self.replicas and self.may_found(group):
            mark("split child founded")
            self.update(group)
            if group == self._child_at_restart:
                self.replicas[group].raft.restart_check.begin()
            self.replicas[group].raft.recovery.skip()

    def resume_founding(self) -> None:
        """Repeat an ``add_child`` that a crash or an I/O error may have interrupted."""
        members = self._topology.member_list
        child = self._owner.peers.membership.founding
        if child == members.child and self._topology.configurations[child] == members.founders:
            self.add_child(child)

    def update(self, group: int) -> None:
        """Apply the latest known configuration. Only a running voter serves clients."""
        replica = self.replicas[group]
        topology = self._topology
        configurations = replica.raft.log.configurations
        topology.on_committed(group, configurations.committed)
        known = topology.configurations[group]
        if known.recovery_term:
            reported = topology.peer_recovery_terms.items()
            replica.raft.ignored_peers = {
                node for node, x in reported if group >= len(x) or x[group] < known.recovery_term
            }
        replica.raft.election.awaits_all_voters = group != topology.member_list.child
        if replica.raft.recovery.active:
            configurations.on_committed(known)
            if self._owner.settings.leader_placement == "follow":
                replica.raft.election.first_candidate = topology.shared_leaders[group]
        newest = known if known.version > configurations.latest.version else configurations.latest
        self._set_serving(
            replica, topology.node in newest.voters and not replica.raft.fail_stop.stop
        )

    def _set_serving(self, replica: Replica, serves: bool) -> None:
        if serves == replica.serves:
            return
        serving = self._owner.replicas
        if serves:
            ordered = sorted({**serving, replica.id: replica}.items())
            serving.clear()
            serving.update(ordered)
        else:
            del serving[replica.id]
        replica.set_serving(serves)

    @handles(NodeEvent.TIMER)
    def on_timer(self) -> None:
        """Run the replicas' timers."""
        now = self._owner.runtime.now()
        control_due = self._topology.control_due
        for group, replica in self.replicas.items():
            raft = replica.raft
            if self.heartbeat_due:
                raft.quiescence.on_interval(now)
                replica.idle &= raft.quiescence.index > 0
            if control_due:
                self.update(group)
                replica.on_timer()
            elif not replica.idle and (self.heartbeat_due or not raft.quiescence.follows(now)):
                replica.on_timer()

    @handles(Touches)
    def on_touches(self, node: str, message: Touches) -> None:
        if message.group in self._owner.replicas:
            self.replicas[message.group].reader.touch(message.keys)
            self.replicas[message.group].idle = False

    @handles(HandoffOffer)
    def on_handoff_offer(self, node: str, message: HandoffOffer) -> None:
        replica = self.replicas.get(message.group)
        if (
            replica is not None
            and node in replica.raft.voters
            and node not in replica.raft.ignored_peers
        ):
            replica.split.on_offer(message)

    def skip_entry(self, group: int, index: int, *, keep_partial: bool, force: bool) -> None:
        """Call ``FailStop.propose_skip`` on the replica of ``group``, or raise ``ValueError``."""
        replica = self.replicas.get(group)
        if replica is None:
            raise ValueError(f"{self._topology.node} has no replica of group {group}")
        replica.raft.fail_stop.propose_skip(index, keep_partial=keep_partial, force=force)

    def enforce_recovery_terms(self) -> None:
        """Delete the replicas with an older recovery term, and ignore the peers that have one."""
        for group, known in enumerate(self._topology.configurations):
            if not known.recovery_term or (replica := self.replicas.get(group)) is None:
                continue
            log = replica.raft.log
            if log.term and log.configurations.latest.recovery_term < known.recovery_term:
                mark("replica superseded by forced recovery")
                _log.warning("deleting replica superseded by forced recovery", group=group)
                self._delete(replica)
            else:
                self.update(group)

    @handles(NodeEvent.CONTROL)
    def add_missing(self) -> None:
        """Create the missing replicas of groups that list this node as a voter."""
        if not self._owner.peers.id_stored:
            return
        for group, known in enumerate(self._topology.configurations):
            missing = group not in self.replicas and (known.version > 0 or self._is_new)
            if missing and self._topology.node in known.voters:
                self._add_late(group)

    def _add_late(self, group: int) -> None:
        self._try_add(group)
        if group in self.replicas and group == self._topology.member_list.child:
            self.resume_founding()

    def on_absent_group(self, node: str, message: wire.GroupMessage) -> None:
        """Handle a message for a group without a local replica."""
        if not 0 <= message.group < self._topology.groups:
            return  # the sender retries, and its status report announces the group
        if isinstance(message, wire.RecoveryRequest):
            known = self._topology.configurations[message.group]
            if self._owner.peers.id_stored:
                self._owner.peers.send(node, reply_without_replica(message, known))
        elif isinstance(message, _FROM_LEADER):
            self._add_late(message.group)

    def on_leader_report(self, leader: str, report: GroupReport) -> None:
        """Delete the local replica if the report shows that this node was removed."""
        replica = self.replicas.get(report.id)
        node = self._topology.node
        assigned = (
            report.learner,
            *report.configuration.voters,
            *self._topology.placement[report.id],
        )
        if replica is None or not report.settled or node in assigned:
            return
        raft = replica.raft
        if report.term > raft.log.term and replica.incoming == node:
            return  # the new leader is about to continue the move
        if report.term < raft.log.term:  # a later leader may depend on this replica
            self._owner.peers.send(leader, wire.TermNotice(report.id, raft.log.term))
        elif not (raft.proposals and raft.applied_index < raft.commit_index):
            mark("replica deleted")
            _log.info("deleting replica: group moved to other nodes", group=replica.id)
            self._delete(replica)

    def _delete(self, replica: Replica) -> None:
        self._set_serving(replica, False)
        del self.replicas[replica.id]
        replica.close()
        replica.discard()
        self.deleted.append(replica)
        self._owner.delete_replica(replica.id)
