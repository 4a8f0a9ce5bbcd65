"""Checker that no replica loses an acknowledged entry, even across data loss and recovery.

Such a replica could help elect a leader that lacks a committed write. Clients would observe that
only after two more faults, so this checker detects the cause directly.
"""

from collections.abc import Callable
from functools import partial

from msgspec.structs import replace

from jepsen_like.simulation.cluster import Cluster, SimNode
from raftcache.raft import messages as wire
from raftcache.raft.group import RaftGroup
from raftcache.raft.repair.recovery import RecoveryPhase


class LogAckChecker:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._acknowledged: dict[tuple[str, int], tuple[int, int, int]] = {}
        """The latest acknowledgment by (node, group), as (leader's term, entry's term, index)."""
        self._recovery_replies: dict[tuple[str, int], dict[str, list[wire.RecoveryReply]]] = {}
        """Distinct recovery replies since each replica was opened, by (node, group) and sender."""

    def on_replica(self, node: SimNode, group: int) -> None:
        """Instrument a new replica to check its log at the end of any recovery."""
        journal = node.raft_logs[group]
        self._recovery_replies[node.name, group] = {}
        end_recovery = partial(self._end_recovery, node, group, journal.end_recovery)
        journal.end_recovery = end_recovery  # type: ignore[method-assign]

    def _end_recovery(self, node: SimNode, group: int, end: Callable[[], bool]) -> bool:
        """End a recovery, and check that every acknowledged entry is durable again."""
        ended = end()
        raft = node.hosted[group].raft
        # The child of a split skips recovery, and then relies on the restart check.
        if ended and not (raft.recovery.survivor or raft.restart_check.waiting):
            self._check_log(node, group, node.raft_logs[group].durable_index)
        return ended

    def _on_recovery_reply(self, node: SimNode, sender: str, message: wire.RecoveryReply) -> None:
        """Check that a replica recovers only after replies from a majority of the voters.

        Replies from a minority could all come from a deposed leader and its followers, which may
        lack committed entries ("Viewstamped Replication Revisited", section 4.3).
        """
        raft = node.hosted[message.group].raft
        by_sender = self._recovery_replies[node.name, message.group]
        normalized = replace(message, round=0, term=0, last_index=0)
        if normalized not in by_sender.setdefault(sender, []):
            by_sender[sender].append(normalized)
        if not raft.recovery.active or raft.recovery.ignores_messages:
            return
        replies = [reply for each in by_sender.values() for reply in each]
        leaders = [reply.latest for reply in replies if reply.leader]
        confirmed = any(len(by_sender.keys() & each.voters) >= each.majority for each in leaders)
        if not confirmed and all(reply.phase != RecoveryPhase.SURVIVOR for reply in replies):
            self._cluster.scheduler.violation(
                "replica recovered without replies from a majority",
                f"group {message.group}: {node.name} began to recover after replies from only"
                f" {', '.join(by_sender)}; expected a majority of the voters, including a leader",
            )

    def on_message(self, node: SimNode, sender: str, message: wire.GroupMessage) -> None:
        """Record an acknowledgment, or check a recovery reply, that ``node`` received."""
        if type(message) is wire.RecoveryReply and message.round != wire.RESTART_ROUND:
            self._on_recovery_reply(node, sender, message)
        if type(message) is not wire.AppendReply or not message.success:
            return
        group = message.group
        index = message.next_index - 1
        raft = node.hosted[group].raft
        if raft.is_leader and raft.log.term == message.term and index <= raft.log.last_index:
            key = (sender, group)
            term = node.raft_logs[group].term_at(index) or 0
            ack = (message.term, term, index)
            self._acknowledged[key] = max(ack, self._acknowledged.get(key, ack))

    def check(self, node: SimNode, group: int) -> None:
        """Check a replica's log and, if it is the leader, its match indexes."""
        name = node.settings.node
        raft = node.hosted[group].raft
        if raft.recovery.active or name in self._cluster.damaged():
            return
        self._check_log(node, group, raft.log.last_index)
        if raft.is_leader:
            self._check_match_indexes(raft, group)

    def _check_log(self, node: SimNode, group: int, last: int) -> None:
        """Check that the log up to ``last`` includes the replica's latest acknowledged entry."""
        name = node.name
        raft = node.hosted[group].raft
        term, *entry = self._acknowledged.get((name, group), (0, 0, 0))
        if raft.log.term <= term and [node.raft_logs[group].term_at(last) or 0, last] < entry:
            self._cluster.scheduler.violation(
                "acknowledged entry lost",
                f"group {group}: {name} lost entry {entry[1]} of term {entry[0]}, which it had"
                f" acknowledged; its log ends at {last} in term {raft.log.term}",
            )

    def _check_match_indexes(self, raft: RaftGroup, group: int) -> None:
        """Check that match indexes are from this term and connection, and within each log."""
        for name in raft.other_voters:
            term = self._acknowledged.get((name, group), (0,))[0]
            if raft.followers[name].match and not raft.network.connected(name):
                self._cluster.scheduler.violation(
                    "match index of a disconnected follower",
                    f"group {group}: the leader of term {raft.log.term} has a nonzero match index"
                    f" for {name}; expected 0, because that follower may return without its data",
                )
            if raft.followers[name].match and term < raft.log.term:
                self._cluster.scheduler.violation(
                    "match index from an earlier term",
                    f"group {group}: the leader of term {raft.log.term} has a nonzero match index"
                    f" for {name}; expected 0, because that follower's last acknowledgment was in"
                    f" the earlier term {term}",
                )
        for node, replica in self._cluster.replicas(group):
            name = node.settings.node
            other = replica.raft
            if other is raft or other.log.term != raft.log.term or other.recovery.active:
                continue
            match = raft.followers[name].match if name in raft.followers else 0
            if match > other.log.last_index and name not in self._cluster.damaged():
                self._cluster.scheduler.violation(
                    "match index beyond follower's log",
                    f"group {group} term {raft.log.term}: the leader's match index for {name} is"
                    f" {match}, expected at most {other.log.last_index}, where that follower's"
                    " log ends",
                )
