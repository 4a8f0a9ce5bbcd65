"""Checks that no replica forgets what it has acknowledged, whatever it lost and however it got that
back.

Such a replica may help to elect a leader that lacks an acknowledged write. It takes two more faults
until anybody sees that, so it is noticed here at once.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from msgspec.structs import replace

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
        self._answers: dict[tuple[str, int], dict[str, list[wire.RecoveryReply]]] = {}
        """(node, group) -> the nodes that have answered its present replica when it asked for their
        state, each with its different answers."""

    def on_replica(self, node: SimNode, group: int) -> None:
        """A replica was opened or made: watch how it recovers."""
        journal = node.journals[group]
        self._answers[node.name, group] = {}
        ending = partial(self._end_recovery, node, group, journal.end_recovery)
        journal.end_recovery = ending  # type: ignore[method-assign]

    def _end_recovery(self, node: SimNode, group: int, end: Callable[[], bool]) -> bool:
        """A replica that votes again has to have on its disk what it has acknowledged."""
        ended = end()
        if ended and not node.hosted[group].raft.recovery.survivor:
            self._check_log(node, group, node.journals[group].durable_index)
        return ended

    def _on_recovery_reply(self, node: SimNode, sender: str, message: wire.RecoveryReply) -> None:
        """Fewer than a majority may all be of a deposed leader's side ("Viewstamped Replication
        Revisited", section 4.3)."""
        raft, answers = node.hosted[message.group].raft, self._answers[node.name, message.group]
        said = replace(message, round=0, term=0, last_index=0)
        if said not in answers.setdefault(sender, []):
            answers[sender].append(said)
        if not raft.recovery.active or raft.recovery.deaf:
            return
        replies = [reply for each in answers.values() for reply in each]
        leaders = [reply.latest for reply in replies if reply.leader]
        confirmed = any(len(answers.keys() & each.voters) >= each.majority for each in leaders)
        if not confirmed and all(reply.phase != Phase.SURVIVOR for reply in replies):
            self._cluster.scheduler.violation(
                "a replica recovers from a minority",
                f"group {message.group}: {node.name} has heard only {', '.join(answers)}",
            )

    def on_message(self, node: SimNode, sender: str, message: wire.GroupMessage) -> None:
        """``node`` has got a message."""
        if type(message) is wire.RecoveryReply:
            self._on_recovery_reply(node, sender, message)
        if type(message) is not wire.AppendReply or not message.success:
            return
        group, index = message.group, message.next_index - 1
        raft = node.hosted[group].raft
        if raft.is_leader and raft.log.term == message.term and index <= raft.log.last_index:
            place, term = (sender, group), node.journals[group].term_at(index) or 0
            said = (message.term, term, index)
            self._acknowledged[place] = max(said, self._acknowledged.get(place, said))

    def check(self, node: SimNode, group: int) -> None:
        """Check one replica."""
        name, raft = node.settings.node, node.hosted[group].raft
        if raft.recovery.active or name in self._cluster.damaged():
            return
        self._check_log(node, group, raft.log.last_index)
        if raft.is_leader:
            self._check_matches(raft, group)

    def _check_log(self, node: SimNode, group: int, last: int) -> None:
        """Check that the log up to ``last`` has what the replica has acknowledged."""
        name, raft = node.name, node.hosted[group].raft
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
            match = raft.followers[name].match if name in raft.followers else 0
            if match > other.log.last_index and name not in self._cluster.damaged():
                self._cluster.scheduler.violation(
                    "a leader counts on entries that a follower lacks",
                    f"group {group} term {raft.log.term}: {name} ends at {other.log.last_index},"
                    f" not {match}",
                )
