"""Forced recovery of groups that have lost their quorum, at an operator's request.

The groups continue from this node's data, so writes that only the lost nodes stored are lost.
``raft.repair.recovery`` describes the protocol.
"""

import hashlib
from collections.abc import Sequence

import structlog

from raftcache.cache.keyspace.ring import parent_of
from raftcache.cluster.control.bootstrap import Bootstrap
from raftcache.cluster.control.decommission import check_members
from raftcache.cluster.control.reports import Reports
from raftcache.cluster.dispatch import NodeEvent, handles
from raftcache.cluster.replica.manager import ReplicaManager
from raftcache.cluster.topology import Topology
from raftcache.raft.log.configuration import Configuration
from raftcache.raft.member_list import MemberList, SplitStage
from raftcache.raft.messages import WireError
from raftcache.raft.transport.peers import Peers

_log = structlog.get_logger()


class ForcedRecovery:
    def __init__(
        self,
        peers: Peers,
        topology: Topology,
        manager: ReplicaManager,
        reports: Reports,
        bootstrapper: Bootstrap,
    ) -> None:
        self._peers = peers
        self._topology = topology
        self._manager = manager
        self._reports = reports
        self._bootstrapper = bootstrapper

    @handles(NodeEvent.CONTROL)
    def on_timer(self) -> None:
        replicas = self._manager.replicas.values()
        if self._peers.survivor and not any(
            x.serves and x.raft.recovery.survivor for x in replicas
        ):
            self._peers.survivor = False

    def check_list(self, members: MemberList) -> None:
        """Raise ``WireError`` if a peer's list has a split that a forced recovery has discarded.

        The child would replace what the recovered parent has written since. It has no data at
        ``CREATE``, a stage that the survivor itself may commit after the recovery.
        """
        known = self._topology.groups
        group = members.groups - 1
        divided = group if members.split is SplitStage.CREATE else members.groups
        if divided <= known or not members.founders.version:
            return
        while group >= known:
            group = parent_of(group)
        if members.founders.recovery_term < self._topology.configurations[group].recovery_term:
            raise WireError(
                f"peer has a split of group {group} that a forced recovery has discarded. Stop all"
                " peers with this error, empty their data directories, and then restart them"
            )

    def tokens(self) -> dict[str, int]:
        """Return a mapping from each of ``ClusterStatus.recovery_tokens`` to its group."""
        tokens = {}
        voters = self._manager.voters
        for group in range(self._topology.groups):
            replica = voters.get(group)
            if self._reports.leader_report(group) if replica is None else replica.raft.has_leader:
                continue
            log = None if replica is None else replica.raft.log
            end = None if log is None else (log.last_term, log.last_index)
            state = repr((self._topology.node, self._peers.membership.incarnation, end))
            tokens[f"{group}.{hashlib.sha256(state.encode()).hexdigest()[:12]}"] = group
        return tokens

    def groups_of(self, tokens: Sequence[str]) -> list[int]:
        """Return the groups that ``tokens`` refer to. Raise ``ValueError`` if one is outdated."""
        valid = self.tokens()
        if any(token not in valid for token in tokens):
            raise ValueError(
                f"recovery was not forced: the state of {self._topology.node} has changed since"
                " the tokens were issued, and an earlier request may have succeeded. Check"
                " `raftcache status`"
            )
        return [valid[token] for token in tokens]

    def force(self, without: Sequence[str] = (), only: Sequence[int] = ()) -> list[int]:
        """Make this node the leader of groups that cannot elect one, and return those groups.

        Args:
            without: Nodes that are permanently lost. Groups with a replica on one of them continue
                on this node alone until they get new replicas, and start empty if no replica
                survived.
            only: If not empty, recover only these groups.

        Raises:
            ValueError: ``without`` contains this node or a node that is not a member.
        """
        if not self._peers.id_stored:
            raise ValueError(self._bootstrapper.pending_reason or "this node has no cluster id yet")
        if reason := check_members(without, [*self._topology.listed]):
            raise ValueError(reason)
        if self._topology.node in without:
            raise ValueError(
                f"cannot exclude {self._topology.node}, which received this request: send it to a"
                " node that remains"
            )
        selected = [group for group in range(self._topology.groups) if group in only or not only]
        groups = [group for group in selected if self._force_group(group, without)]
        if groups:
            _log.warning("forcing recovery from local data at operator request", groups=groups)
            self._peers.survivor = True
        return groups

    def _force_group(self, group: int, without: Sequence[str]) -> bool:
        replica = self._manager.voters.get(group)
        known = self._topology.configurations[group]
        voters = known.voters if replica is None else replica.raft.voters
        survivors = [node for node in voters if node not in without]
        if replica is None:
            if survivors or self._reports.leader_report(group) is not None:
                return False
            if group not in self._manager.replicas:
                self._manager.add(group)
        new_voters = voters if len(survivors) == len(voters) else (self._topology.node,)
        raft = self._manager.replicas[group].raft
        return raft.recovery.force_recovery(Configuration(known.version, new_voters))
