"""Checks what nodes make of each other's answers, at the moment when they do.

Two mistakes harm a client only after several more coincidences, and are seen here at once:

- An answer reaches another process than the one that has asked. That process numbers its questions
  from 1 again, and may take the answer for its own.
- A leader answers a read although no majority has confirmed it since the read began, nor has
  promised until then to elect nobody else (Raft dissertation, section 6.4).
"""

from __future__ import annotations

from collections import defaultdict
from typing import Final

from jepsen_like.simulation.cluster import Cluster, SimNode
from raftcache.cluster.batches import Batch
from raftcache.cluster.messages import Forward, ForwardReply, Kind
from raftcache.raft import messages as wire

_LINEARIZABLE: Final = (Kind.READ, Kind.LEASE_READ, Kind.SCAN)


class Questions:
    """Watches the messages and the reads of all nodes of a cluster."""

    def __init__(self, cluster: Cluster) -> None:
        self._scheduler = cluster.scheduler
        self._asked: dict[str, set[tuple[str, int, int]]] = {}
        """Node -> the questions that others have got from it since it started: who, the group (-1
        for a ``Forward``), and the number."""
        self._confirmed: dict[tuple[int, int], dict[str, float]] = defaultdict(dict)
        """(group, term) -> replica -> the time until which it has confirmed the leader."""
        self._began: dict[Batch, tuple[int, float, list[tuple[str, ...]]]] = {}
        """Reads that a leader has got: its term then, the time, and the voters since."""

    def on_node(self, node: SimNode) -> None:
        """A process has started."""
        self._asked[node.name] = set()

    def on_message(self, node: SimNode, sender: str, message: object) -> None:
        """``node`` has got a message."""
        match message:
            case wire.LeaderCheck():
                confirmed = self._confirmed[message.group, message.term]
                until = self._scheduler.now + message.lease_ms / 1000
                confirmed[node.name] = max(until, confirmed.get(node.name, until))
            case wire.ReadIndex():
                self._asked[sender].add((node.name, message.group, message.id))
            case Forward():
                self._asked[sender].add((node.name, -1, message.id))
            case wire.ReadIndexReply():
                self._on_reply(node, message, (sender, message.group, message.id))
            case ForwardReply():
                self._on_reply(node, message, (sender, -1, message.id))

    def _on_reply(self, node: SimNode, message: object, question: tuple[str, int, int]) -> None:
        if question not in self._asked[node.name]:
            self._scheduler.violation(
                "an answer reaches a process that has not asked",
                f"{node.name} gets {message!r:.200} from {question[0]}",
            )

    def on_configuration(self, group: int, voters: tuple[str, ...]) -> None:
        """Some replica has appended a configuration."""
        for batch, (_, _, known) in self._began.items():
            if batch.group == group and voters not in known:
                known.append(voters)

    def on_read(self, node: SimNode, group: int, batch: Batch) -> None:
        """A replica has got a batch."""
        raft = node.hosted[group].raft
        self._began.pop(batch, None)
        if batch.kind in _LINEARIZABLE and raft.is_leader:
            self._began[batch] = raft.log.term, self._scheduler.now, [raft.voters]

    def on_answer(self, node: SimNode, group: int, batch: Batch) -> None:
        """A replica answers a batch from its present state."""
        if batch in self._began:
            term, began, voters = self._began.pop(batch)
            able = [name for name, until in self._confirmed[group, term].items() if until >= began]
            if not any(2 * len({node.name, *able} & {*each}) > len(each) for each in voters):
                self._scheduler.violation(
                    "a leader reads without a majority",
                    f"group {group} at {node.name} in term {term}: a read of {began:.6f} s is"
                    f" confirmed by {', '.join(able) or 'nobody'}",
                )
