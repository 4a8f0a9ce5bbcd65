"""Checks that no replica forgets what it has acknowledged, whatever it lost and however it got that
back.

Such a replica may help to elect a leader that lacks an acknowledged write. It takes two more faults
until anybody sees that, so it is noticed here at once.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from jepsen_like.simulation.cluster import Cluster, SimNode
from raftcache.raft import messages as wire
from raftcache.raft.group import RaftGroup
from raftcache.raft.recovery import Phase


class Acknowledgements:
    """Compares the logs of all replicas with what leaders have heard from them."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._acknowledged: dict[tuple[str, int], tuple[int, int, int]] = {}
        """(node, group) -> of the last entry that it has acknowledged in its highest term: that
        term, the term of the entry, and its index."""
        self._phases: dict[tuple[str, int], dict[str, int]] = {}
        """(node, group) -> the replicas that have answered its present process when it asked for
        their state, each with its highest ``Phase``."""

    def on_node(self, node: SimNode) -> None:
        """A process has started: watch how its replicas recover."""
        for group, journal in node.journals.items():
            self._phases[node.name, group] = {}
            ending = partial(self._end_recovery, node, group, journal.end_recovery)
            journal.end_recovery = ending  # type: ignore[method-assign]

    def _end_recovery(self, node: SimNode, group: int, end: Callable[[], bool]) -> bool:
        """A replica that votes again has to have on its disk what it has acknowledged."""
        ended = end()
        if ended and not node.replicas[group].raft.recovery.survivor:
            self._check_log(node, group, node.journals[group].durable_index)
        return ended

    def _on_recovery_reply(self, node: SimNode, sender: str, message: wire.RecoveryReply) -> None:
        """Fewer than a majority may all be of a deposed leader's side ("Viewstamped Replication
        Revisited", section 4.3)."""
        raft, phases = node.replicas[message.group].raft, self._phases[node.name, message.group]
        phases[sender] = max(message.phase, phases.get(sender, 0))
        follows = raft.recovery.active and not raft.recovery.deaf
        if follows and len(phases) < raft.majority and Phase.SURVIVOR not in phases.values():
            self._cluster.scheduler.violation(
                "a replica recovers from a minority",
                f"group {message.group}: {node.name} has heard only {', '.join(phases)}",
            )

    def on_message(self, node: SimNode, sender: str, message: wire.GroupMessage) -> None:
        """``node`` has got a message."""
        if type(message) is wire.RecoveryReply:
            self._on_recovery_reply(node, sender, message)
        if type(message) is not wire.AppendReply or not message.success:
            return
        group, index = message.group, message.next_index - 1
        raft = node.replicas[group].raft
        if raft.is_leader and raft.log.term == message.term and index <= raft.log.last_index:
            place, term = (sender, group), node.journals[group].term_at(index) or 0
            said = (message.term, term, index)
            self._acknowledged[place] = max(said, self._acknowledged.get(place, said))

    def check(self, node: SimNode, group: int) -> None:
        """Check one replica."""
        name, raft = node.settings.node, node.replicas[group].raft
        if raft.recovery.active or name in self._cluster.damaged():
            return
        self._check_log(node, group, raft.log.last_index)
        if raft.is_leader:
            self._check_matches(raft, group)

    def _check_log(self, node: SimNode, group: int, last: int) -> None:
        """Check that the log up to ``last`` has what the replica has acknowledged."""
        name, raft = node.name, node.replicas[group].raft
        term, *entry = self._acknowledged.get((name, group), (0, 0, 0))
        if raft.log.term <= term and [node.journals[group].term_at(last) or 0, last] < entry:
            self._cluster.scheduler.violation(
                "a replica has forgotten what it acknowledged",
                f"group {group}: {name} had entry {entry[1]} of term {entry[0]}, and ends at {last}"
                f" in term {raft.log.term}",
            )

    def _check_matches(self, raft: RaftGroup, group: int) -> None:
        """Check that all that a leader counts as acknowledged was so in its term, and is in the log
        of a follower of that term."""
        for name in raft.others:
            term = self._acknowledged.get((name, group), (0,))[0]
            if raft.followers[name].match and term < raft.log.term:
                self._cluster.scheduler.violation(
                    "a leader counts on acknowledgements of an earlier term",
                    f"group {group} term {raft.log.term}: {name} has not answered since {term}",
                )
        for node, replica in self._cluster.replicas(group):
            name, other = node.settings.node, replica.raft
            if other is raft or other.log.term != raft.log.term or other.recovery.active:
                continue
            match = raft.followers[name].match
            if match > other.log.last_index and name not in self._cluster.damaged():
                self._cluster.scheduler.violation(
                    "a leader counts on entries that a follower lacks",
                    f"group {group} term {raft.log.term}: {name} ends at {other.log.last_index},"
                    f" not {match}",
                )
