"""Checker for the handling of replies between nodes.

It directly detects two bugs that would affect clients only after several further coincidences:

- A reply is delivered to a node that has restarted since it sent the request. The restarted node
  numbers its requests from 1 again, and could mistake the reply for the reply to a new request.
- A leader serves a read although a majority has neither confirmed its leadership since the read
  arrived nor promised a lease that covers that time (Raft dissertation, section 6.4). Scans and
  near cache grants may not use a lease.
"""

from collections import defaultdict
from typing import Final

from jepsen_like.simulation.cluster import Cluster, SimNode
from raftcache.cluster.batches import Batch
from raftcache.cluster.messages import BatchKind, Forward, ForwardReply, Resolve
from raftcache.raft import messages as wire

_LINEARIZABLE: Final = (BatchKind.READ, BatchKind.SCAN, BatchKind.ACQUIRE)


class RpcReplyChecker:
    def __init__(self, cluster: Cluster) -> None:
        self._scheduler = cluster.scheduler
        self._requests: dict[str, set[tuple[str, int, int]]] = {}
        """Each incarnation's delivered requests, as (receiver, group or -1 if forwarded, ID)."""
        self._confirmed: dict[tuple[int, int], dict[str, tuple[float, float]]] = defaultdict(dict)
        """When each follower last received a check and when its promise ends, by (group, term)."""
        self._pending_reads: dict[Batch, tuple[int, float, list[tuple[str, ...]]]] = {}
        """Each pending read's term, arrival time, and the group's voter sets since then."""

    def on_node(self, node: SimNode) -> None:
        """Forget the requests that ``node`` sent before it restarted."""
        self._requests[node.name] = set()

    def on_message(self, node: SimNode, sender: str, message: object) -> None:
        """Record a request, or check that a reply matches a request of this incarnation."""
        match message:
            case wire.ReadRound():
                for group, term, promises_ms in message.checks:
                    if group in node.hosted and node.hosted[group].raft.may_vote:
                        confirmed = self._confirmed[group, term]
                        now = self._scheduler.now
                        until = now + promises_ms.get(sender, 0) / 1000
                        confirmed[node.name] = now, max([until, *confirmed.get(node.name, ())])
                for group, _ in message.requests:
                    self._requests[sender].add((node.name, group, message.id))
            case Forward() | Resolve():
                self._requests[sender].add((node.name, -1, message.id))
            case wire.ReadRoundReply():
                for group, _ in message.indexes:
                    self._on_reply(node, message, (sender, group, message.id))
            case ForwardReply():
                self._on_reply(node, message, (sender, -1, message.id))

    def _on_reply(self, node: SimNode, message: object, request: tuple[str, int, int]) -> None:
        if request not in self._requests[node.name]:
            self._scheduler.violation(
                "reply delivered to wrong incarnation",
                f"{node.name} received {message!r:.200} from {request[0]}, but has sent no such"
                " request since it started",
            )

    def on_configuration(self, group: int, voters: tuple[str, ...]) -> None:
        """Let a majority of either the old or the new ``voters`` confirm the pending reads."""
        for batch, (_, _, voter_sets) in self._pending_reads.items():
            if batch.group == group and voters not in voter_sets:
                voter_sets.append(voters)

    def on_batch(self, node: SimNode, group: int, batch: Batch) -> None:
        """Record the arrival of a linearizable read on a leader."""
        raft = node.hosted[group].raft
        self._pending_reads.pop(batch, None)
        if batch.kind in _LINEARIZABLE and raft.is_leader:
            self._pending_reads[batch] = raft.log.term, self._scheduler.now, [raft.voters]

    def on_serve_read(self, node: SimNode, group: int, batch: Batch) -> None:
        """Check that a majority confirmed the leader, or its lease, as of the reads' arrival."""
        if batch in self._pending_reads:
            term, arrived_at, voters = self._pending_reads.pop(batch)
            confirming = [
                name
                for name, (checked_at, until) in self._confirmed[group, term].items()
                if (until if batch.kind is BatchKind.READ else checked_at) >= arrived_at
            ]
            if not any(2 * len({node.name, *confirming} & {*each}) > len(each) for each in voters):
                self._scheduler.violation(
                    "read served without a quorum",
                    f"group {group} on {node.name} in term {term}: expected a majority to confirm"
                    f" the leader for a read that arrived at {arrived_at:.6f} s, but the leader"
                    f" was confirmed by {', '.join(confirming) or 'no follower'}",
                )
