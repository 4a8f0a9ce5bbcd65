"""Node removal: safety checks and requests to the controller."""

import asyncio
from collections.abc import Callable, Sequence
from typing import Final

from msgspec.structs import replace

from raftcache.cluster.control import planner
from raftcache.cluster.control.planner import ClusterState, NodeState, Voters
from raftcache.cluster.dispatch import handles
from raftcache.cluster.messages import RemoveReply, RemoveRequest, payload
from raftcache.cluster.topology import Topology
from raftcache.raft.transport.peers import Peers
from raftcache.runtime.effects import Runtime

RETRY_INTERVAL_S: Final = 0.1


def format_names(names: Sequence[str]) -> str:
    """Format ``names`` as ``a, b and c``."""
    return " and ".join(filter(None, (", ".join(names[:-1]), *names[-1:])))


def check_members(names: Sequence[str], members: Sequence[str]) -> str | None:
    """Return a rejection message if any of ``names`` is not in ``members``, otherwise None."""
    name = next((name for name in names if name not in members), None)
    known_members = (
        f"the {'only member is' if len(members) == 1 else 'members are'} {format_names(members)}"
    )
    return None if name is None else f"unknown node {name[:80]}; {known_members}"


def lost_majority(situation: ClusterState) -> str | None:
    """Return an error message for the first group that has lost its majority, if any."""
    for group in sorted(situation.leaderless):
        voters = situation.placement[group]
        unreachable = [node for node in voters if not situation.nodes[node].up]
        if reason := _without_majority(group, voters, unreachable):
            return reason
    return None


def _without_majority(group: int, voters: Voters, unreachable: Sequence[str]) -> str | None:
    if 2 * len(unreachable) < len(voters):
        return None
    return (
        f"group {group} has lost its majority (unreachable: {', '.join(sorted(unreachable))}):"
        " restart these nodes, or see raftcache force-recovery"
    )


def rejection_reason(
    situation: ClusterState, members: Sequence[str], request: RemoveRequest
) -> str | None:
    """Return why the nodes cannot be removed, or None."""
    if reason := check_members(request.nodes, members) or lost_majority(situation):
        return reason
    staying = [name for name, node in situation.nodes.items() if not node.leaving]
    departing = [name for name in staying if name in request.nodes]
    if departing == staying:
        return f"removing {format_names(departing)} would leave no nodes: add a node first"
    if (
        len(staying) - len(departing) < situation.target_replicas
        and not request.allow_under_replication
    ):
        return (
            f"removing {format_names(departing)} would leave {len(staying) - len(departing)} of"
            f" {len(staying)} nodes for a replication factor of {situation.target_replicas}: add"
            " a node first, or pass --allow-under-replication"
        )
    if any(situation.pinned) and not _can_vacate(situation, departing):
        return (
            "the remaining nodes have no capacity for the keys that cannot be evicted: add memory"
            " or a node, or delete protected keys"
        )
    return None


def _can_vacate(situation: ClusterState, departing: Sequence[str]) -> bool:
    """Return whether all replicas can move off ``departing`` once every node is up."""
    nodes = {
        name: NodeState(node.memory_bytes, node.zone, leaving=node.leaving or name in departing)
        for name, node in situation.nodes.items()
    }
    placement = [*situation.placement]
    for move in planner.plan(situation._replace(nodes=nodes, leaderless=frozenset())):
        placement[move.group] = move.voters
    return not any(name in departing for voters in placement for name in voters)


def eviction_estimate(situation: ClusterState, departing: Sequence[str]) -> int:
    """Return the bytes that removing ``departing`` evicts if no unavailable node returns."""
    nodes = {
        name: node._replace(leaving=node.leaving or name in departing, absent=not node.up)
        for name, node in situation.nodes.items()
    }
    situation = situation._replace(nodes=nodes, leaderless=frozenset())
    return planner.bytes_to_evict(situation, planner.plan(situation))


class RemovalClient:
    """Sender of removal requests. ``local_handler`` is this node's ``Controller.on_remove``."""

    def __init__(
        self,
        runtime: Runtime,
        peers: Peers,
        topology: Topology,
        local_handler: Callable[[str, RemoveRequest], RemoveReply | None],
    ) -> None:
        self._runtime = runtime
        self._peers = peers
        self._topology = topology
        self._local_handler = local_handler
        self._pending: dict[int, asyncio.Future[RemoveReply | None]] = {}

    def submit(self, request: RemoveRequest, deadline: float) -> asyncio.Future[RemoveReply | None]:
        """Send a removal request, retrying until ``deadline``.

        The future completes when the removal is committed or rejected; replicas move afterward.
        Its result is None if no reply arrived.
        """
        request = replace(request, id=self._runtime.random.getrandbits(63))
        future = self._pending[request.id] = self._runtime.future()
        self._send(request, deadline)
        return future

    @property
    def is_member(self) -> bool:
        return self._topology.node in self._topology.listed

    def leave(self, deadline: float) -> asyncio.Future[RemoveReply | None]:
        """Request this node's removal at shutdown. A restart before it completes cancels it."""
        incarnation = self._peers.membership.incarnation
        return self.submit(
            RemoveRequest((self._topology.node,), leaves_up_to=incarnation), deadline
        )

    def _send(self, request: RemoveRequest, deadline: float, sent: bool = False) -> None:
        if request.id not in self._pending:
            return
        leader = self._topology.leaders[0]
        if self._runtime.now() >= deadline:
            # A controller may have accepted a request that was sent, so its outcome is unknown.
            reason = None if sent else self.no_controller_reason()
            self._complete(request.id, None if reason is None else RemoveReply(request.id, reason))
            return
        if leader == self._topology.node:
            sent = True
            if (reply := self._local_handler(self._topology.node, request)) is not None:
                self.on_reply(self._topology.node, reply)
        elif leader is not None:
            sent |= self._peers.send(leader, payload(request))
        self._runtime.call_later(
            RETRY_INTERVAL_S, self._send, replace(request, is_retry=True), deadline, sent
        )

    def no_controller_reason(self) -> str | None:
        """Return why group 0 cannot elect a leader, as seen from this node, or None."""
        voters = self._topology.placement[0]
        this_node = self._topology.node
        unreachable = [
            node for node in voters if node != this_node and not self._peers.connected(node)
        ]
        placement_known = self._topology.configurations[0].version > 0
        return _without_majority(0, voters, unreachable) if placement_known else None

    @handles(RemoveReply)
    def on_reply(self, sender: str, reply: RemoveReply) -> None:
        self._complete(reply.id, reply)

    def _complete(self, request_id: int, reply: RemoveReply | None) -> None:
        future = self._pending.pop(request_id, None)
        if future is not None and not future.done():
            future.set_result(reply)
