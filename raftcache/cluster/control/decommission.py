"""``Removals``: asks the controller to have nodes leave. ``refusal``: why it may say no."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Final

from msgspec.structs import replace

from raftcache.cluster.control import planner
from raftcache.cluster.control.planner import NodeState, Situation, Voters
from raftcache.cluster.messages import Remove, RemoveReply, payload
from raftcache.cluster.topology import Topology
from raftcache.raft.transport.peers import Peers
from raftcache.runtime.effects import Runtime

ASK_AGAIN_S: Final = 0.1
_MB: Final = 1024 * 1024


def listing(names: Sequence[str]) -> str:
    """``a, b and c``."""
    return " and ".join(filter(None, (", ".join(names[:-1]), *names[-1:])))


def unknown(names: Sequence[str], members: Sequence[str]) -> str | None:
    """A refusal if one of ``names`` is none of the ``members``."""
    name = next((name for name in names if name not in members), None)
    there = f"there {'is' if len(members) == 1 else 'are'} {listing(members)}"
    return None if name is None else f"no node is called {name[:80]}; {there}"


def lost_majority(situation: Situation) -> str | None:
    """The first group without a leader that cannot get one either, in words."""
    for group in sorted(situation.leaderless):
        voters = situation.placement[group]
        away = [node for node in voters if not situation.nodes[node].up]
        if reason := _without_majority(group, voters, away):
            return reason
    return None


def _without_majority(group: int, voters: Voters, away: Sequence[str]) -> str | None:
    if 2 * len(away) < len(voters):
        return None
    return (
        f"group {group} has lost its majority ({', '.join(sorted(away))}): start one of them, or"
        " see raftcache force-recovery"
    )


def refusal(situation: Situation, members: Sequence[str], asked: Remove) -> str | None:
    """Why the nodes may not leave, and the way out; ``None``: they may."""
    if reason := unknown(asked.nodes, members) or lost_majority(situation):
        return reason
    staying = [name for name, node in situation.nodes.items() if not node.leaving]
    going = [name for name in staying if name in asked.nodes]
    who = f"{going[0]} is one" if len(going) == 1 else f"{listing(going)} are {len(going)}"
    if going == staying:
        return f"no node would be left without {listing(going)}: add a node first"
    if len(staying) - len(going) < situation.copies and not asked.fewer_copies:
        return (
            f"{who} of {len(staying)} nodes, and every key has {situation.copies} copies: add a"
            " node first, or say --fewer-copies"
        )
    room, stored = _room(situation, going), sum(situation.sizes)
    if room < stored and not asked.evict:
        return (
            f"the other nodes have room for {room // _MB} of {-(-stored // _MB)} MB: add a node,"
            " raise max_memory, or say --evict"
        )
    return None


def _room(situation: Situation, going: Sequence[str]) -> int:
    """The bytes that would be left of what is stored, after these nodes have left."""
    nodes = {
        name: NodeState(node.memory_bytes, node.zone, leaving=node.leaving or name in going)
        for name, node in situation.nodes.items()
    }
    placement = [*situation.placement]
    for move in planner.plan(situation._replace(nodes=nodes, leaderless=frozenset())):
        placement[move.group] = move.voters

    def budgets(placement: Sequence[Voters]) -> list[int]:
        hosted = planner.hosted(placement)
        return [min(nodes[x].memory_bytes // hosted[x] for x in voters) for voters in placement]

    each = zip(situation.sizes, budgets(situation.placement), budgets(placement), strict=True)
    return sum(size if after >= before else min(size, after) for size, before, after in each)


class Removals:
    """The requests of one node. ``ask_here``: the controller on it, as ``Controller.on_remove``."""

    def __init__(
        self,
        runtime: Runtime,
        peers: Peers,
        topology: Topology,
        ask_here: Callable[[Remove], RemoveReply | None],
    ) -> None:
        self._runtime = runtime
        self._peers = peers
        self._topology = topology
        self._ask_here = ask_here
        self._waiting: dict[int, asyncio.Future[RemoveReply | None]] = {}

    def ask(self, asked: Remove, deadline: float) -> asyncio.Future[RemoveReply | None]:
        """``Service.remove_nodes``."""
        asked = replace(asked, id=self._runtime.random.getrandbits(63))
        future = self._waiting[asked.id] = self._runtime.future()
        self._ask(asked, deadline)
        return future

    @property
    def is_member(self) -> bool:
        """Whether this node is on the list."""
        return self._topology.node in self._topology.listed

    def leave(self, deadline: float) -> asyncio.Future[RemoveReply | None]:
        """Ask that this process leaves. If the node is started again meanwhile, it stays. Keys are
        evicted if need be: else it would go all the same, with its votes."""
        incarnation = self._peers.membership.incarnation
        return self.ask(
            Remove((self._topology.node,), evict=True, leaves_up_to=incarnation), deadline
        )

    def _ask(self, asked: Remove, deadline: float) -> None:
        if asked.id not in self._waiting:
            return
        leader = self._topology.leaders[0]
        if self._runtime.now() >= deadline:
            reason = self.why_no_controller()
            self._end(asked.id, None if reason is None else RemoveReply(asked.id, reason))
            return
        if leader == self._topology.node:
            if (reply := self._ask_here(asked)) is not None:
                self.on_reply(reply)
        elif leader is not None:
            self._peers.send(leader, payload(asked))
        self._runtime.call_later(ASK_AGAIN_S, self._ask, replace(asked, again=True), deadline)

    def why_no_controller(self) -> str | None:
        """Why group 0 can have no leader, as this node sees it; ``None``: it can."""
        voters, own = self._topology.placement[0], self._topology.node
        away = [node for node in voters if node != own and not self._peers.connected(node)]
        heard = self._topology.configurations[0].version > 0
        return _without_majority(0, voters, away) if heard else None

    def on_reply(self, reply: RemoveReply) -> None:
        """The controller has answered."""
        self._end(reply.id, reply)

    def _end(self, number: int, reply: RemoveReply | None) -> None:
        future = self._waiting.pop(number, None)
        if future is not None and not future.done():
            future.set_result(reply)
