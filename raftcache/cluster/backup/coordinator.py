"""``Backups``: all groups at one moment, and their keys page by page, through any node.

The node that is asked has the leaders of all groups take three steps (``snapshots``):

1. ``PROBE``: each shows that it leads. So nobody waits for a group that cannot take part.
2. ``FREEZE``: each lets new writes wait, applies those under way, and freezes its state.
3. ``CONFIRM``, when all have: each says whether that state is still its group's, and goes on.

If all say yes, all these states were the present ones at a moment between the last two steps.
Otherwise it is tried again. So the pause, which takes about two commits, only helps an attempt to
succeed: the moment depends on no clock. A transaction over several groups is in the backup if all
of them have voted yes by then, since that commits it (``cache.engine.participant``).

Pages are read from the nodes that have frozen the groups, whoever leads by then. The node that is
asked keeps nothing, so each request may go to another one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from raftcache.cluster.backup.snapshots import FrozenGroups
from raftcache.cluster.messages import AskBackup, BackupReply, BackupStep, payload, tell_all
from raftcache.cluster.replica.replica import Replica
from raftcache.cluster.topology import Topology
from raftcache.cluster.txn.coordinator import TXN_BYTES, votes_of
from raftcache.config.limits import Limits
from raftcache.raft.transport.peers import Peers
from raftcache.runtime.effects import Cancellable, Runtime

PAUSES_MS: Final = (100, 200, 400, 800)
"""Longest time for which writes wait in the first attempts; the last one is for all further."""
STEP_S: Final = 2.0
"""Time in which the leaders have to answer a step."""
APART_S: Final = 0.1
"""Time between two attempts, beside twice the pause of the first."""


class NotNowError(Exception):
    """The cluster cannot do this just now. The message says why."""


class RefusedError(Exception):
    """A node has answered, and has not done the step. The message says why."""


class Moment(NamedTuple):
    """A backup that has begun."""

    backup: str
    """Its id."""
    nodes: Sequence[str]
    """The node that has each group."""
    groups: Sequence[BackupReply]
    """What each has said when it was frozen."""


class _Question(NamedTuple):
    node: str
    reply: asyncio.Future[BackupReply | None]
    timer: Cancellable


class Backups:
    """The backups of one node. ``replicas``: the replicas on it, by group."""

    def __init__(
        self,
        runtime: Runtime,
        peers: Peers,
        topology: Topology,
        replicas: Mapping[int, Replica],
        limits: Limits,
    ) -> None:
        self._runtime, self._peers, self._topology = runtime, peers, topology
        self.frozen = FrozenGroups(runtime, topology.node, replicas, limits)
        self._questions: dict[int, _Question] = {}
        """Those without an answer, by the ``id`` of their ``AskBackup``."""

    async def begin(self, deadline: float) -> Moment:
        """Freeze all groups at one moment. Raises ``NotNowError``."""
        runtime, pauses_ms = self._runtime, [*PAUSES_MS]
        while True:
            backup, apart_s = runtime.random.randbytes(16).hex(), APART_S
            try:
                nodes = self._leaders()
                await self._ask_all(nodes, backup, BackupStep.PROBE)
                pause_ms = pauses_ms.pop(0) if pauses_ms[1:] else pauses_ms[0]
                apart_s += 2 * pause_ms / 1000
                return await self._freeze(nodes, backup, pause_ms)
            except (NotNowError, RefusedError) as error:
                self.tell(backup, BackupStep.DROP)
                if runtime.now() + apart_s >= deadline:
                    raise NotNowError(str(error)) from None
            await asyncio.sleep(apart_s)

    def _leaders(self) -> list[str]:
        leaders = self._topology.leaders
        if None in leaders:
            raise NotNowError(f"group {leaders.index(None)} has no known leader")
        return [leader for leader in leaders if leader is not None]

    async def _freeze(self, nodes: Sequence[str], backup: str, pause_ms: int) -> Moment:
        groups = await self._ask_all(nodes, backup, BackupStep.FREEZE, pause_ms=pause_ms)
        await self._ask_all(nodes, backup, BackupStep.CONFIRM, committed=_committed(groups))
        return Moment(backup, nodes, groups)

    async def page(
        self, backup: str, node: str, group: int, number: int, deadline: float
    ) -> bytes | None:
        """A page (``cache.engine.records``) of a group, from the ``node`` that has it; ``None``
        behind the last one. Pages are asked for in their order, each as often as need be. Raises
        ``NotNowError``, and ``RefusedError`` if the backup cannot go on."""
        if node not in self._topology.members and not self._peers.connected(node):
            raise RefusedError(f"{node[:80]!r} is no member")
        asked = AskBackup(self._draw(), backup, BackupStep.PAGE, group, page=number)
        return _checked(node, await self._ask(node, asked, deadline - self._runtime.now())).page

    def tell(self, backup: str, step: BackupStep) -> None:
        """Have all nodes ``RENEW`` or ``DROP`` what they have of a backup."""
        asked = AskBackup(0, backup, step)
        tell_all(self._peers, asked)
        self.frozen.on_asked(asked, lambda reply: None)

    # -- questions and answers

    def _draw(self) -> int:
        """An id that no earlier process of this node has used."""
        return self._runtime.random.getrandbits(63)

    async def _ask_all(
        self, nodes: Sequence[str], backup: str, step: BackupStep, **fields: Any
    ) -> list[BackupReply]:
        """Have each group take a step at its node, side by side."""
        replies = [
            self._ask(node, AskBackup(self._draw(), backup, step, group, **fields), STEP_S)
            for group, node in enumerate(nodes)
        ]
        return [_checked(node, await reply) for node, reply in zip(nodes, replies, strict=True)]

    def _ask(
        self, node: str, asked: AskBackup, timeout_s: float
    ) -> asyncio.Future[BackupReply | None]:
        """The reply; ``None``: none has come."""
        reply: asyncio.Future[BackupReply | None] = self._runtime.future()
        timer = self._runtime.call_later(max(0.0, timeout_s), self._end, asked.id, None)
        self._questions[asked.id] = _Question(node, reply, timer)
        if node == self._topology.node:
            self.frozen.on_asked(asked, lambda told: self.on_reply(node, told))
        elif not self._peers.send(node, payload(asked)):
            self._end(asked.id, None)
        return reply

    def _end(self, number: int, reply: BackupReply | None) -> None:
        question = self._questions.pop(number, None)
        if question is not None:
            question.timer.cancel()
            if not question.reply.done():
                question.reply.set_result(reply)

    def on_asked(self, node: str, asked: AskBackup) -> None:
        """``node`` wants a step to be taken here."""

        def answer(reply: BackupReply) -> None:
            self._peers.send(node, payload(reply))

        self.frozen.on_asked(asked, answer)

    def on_reply(self, node: str, reply: BackupReply) -> None:
        """``node`` has taken a step, or refuses it."""
        if reply.id in self._questions and self._questions[reply.id].node == node:
            self._end(reply.id, reply)

    def on_down(self, node: str) -> None:
        """The connection to ``node`` ended."""
        for number in [x for x, question in self._questions.items() if question.node == node]:
            self._end(number, None)


def _checked(node: str, reply: BackupReply | None) -> BackupReply:
    if reply is None:
        raise NotNowError(f"{node} does not answer")
    if reply.refusal is not None:
        raise RefusedError(reply.refusal)
    return reply


def _committed(groups: Sequence[BackupReply]) -> list[bytes]:
    """The votes on those transactions that some group has not carried out, although all have voted
    yes. No group has forgotten its vote on such a one."""
    given = {(group, vote.id) for group, reply in enumerate(groups) for vote in reply.votes}
    open_ones = {x.id[:TXN_BYTES]: x.voters for reply in groups for x in reply.votes if x.voters}
    committed: list[bytes] = []
    for txn, voters in open_ones.items():
        needed = [(group, vote) for group, vote, _ in votes_of(txn, voters)]
        if given.issuperset(needed):
            committed += dict.fromkeys(vote for _, vote in needed)
    return committed
