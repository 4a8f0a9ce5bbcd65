"""The ReadIndex rounds of a node.

A round covers all groups that have new reads, and sends at most one ``ReadRound`` to each peer. It
only carries their checks and requests: each group is confirmed separately (see ``read_index``), and
no round waits for another.
"""

from collections.abc import Callable
from typing import Final

from raftcache.raft import messages as wire
from raftcache.raft.reads.read_index import HEDGE_DELAY_S, GroupReads
from raftcache.runtime.effects import Runtime
from raftcache.runtime.fatal import aborts_on_error
from raftcache.runtime.tick import CONFIRM

_TIMER_RESOLUTION_S: Final = 0.001


class ReadRounds:
    """Sender and receiver of a node's ``ReadRound`` messages."""

    def __init__(self, runtime: Runtime, send: Callable[[str, wire.Message], object]) -> None:
        self._runtime = runtime
        self._send = send
        self.groups: dict[int, GroupReads] = {}
        self._last_id = 0
        """Shared by all groups, so that a recreated replica does not reuse an ID."""
        self._joining: dict[GroupReads, None] = {}
        self._hedged: dict[GroupReads, None] = {}
        """The groups to check when the hedge timer fires. It is armed if there are any."""

    def join(self, reads: GroupReads) -> None:
        """Include a group in the next round, which starts at the end of this tick."""
        if not self._joining:
            self._runtime.tick.schedule(CONFIRM, self._start)
        self._joining[reads] = None

    def _start(self) -> None:
        for node, message in self._begin_round().items():
            self._send(node, message)

    @aborts_on_error
    def _begin_round(self) -> dict[str, wire.ReadRound]:
        joining, self._joining = self._joining, {}
        self._last_id = round_id = self._last_id + 1
        now = self._runtime.boottime()
        messages: dict[str, wire.ReadRound] = {}
        for reads in joining:
            reads.begin_round(round_id, now, messages)
        return messages

    def hedge_later(self, reads: GroupReads) -> None:
        if not self._hedged:
            self._runtime.call_later(HEDGE_DELAY_S, self._hedge)
        self._hedged[reads] = None

    def _hedge(self) -> None:
        now = self._runtime.boottime()
        delays = {reads: delay_s for reads in self._hedged if (delay_s := reads.hedge(now))}
        self._hedged = dict.fromkeys(delays)
        if delays:
            self._runtime.call_later(max(min(delays.values()), _TIMER_RESOLUTION_S), self._hedge)

    def on_message(self, node: str, message: wire.ReadMessage) -> None:
        if type(message) is wire.ReadRoundReply:
            self._on_reply(node, message)
        elif (reply := self._reply_to(node, message)).confirmed or reply.indexes:
            self._send(node, reply)

    @aborts_on_error
    def _reply_to(self, node: str, message: wire.ReadRound) -> wire.ReadRoundReply:
        groups = self.groups
        reply = wire.ReadRoundReply(message.id, [], [])
        for group, term, promises_ms in message.checks:
            if group in groups and groups[group].on_check(node, term, promises_ms):
                reply.confirmed.append((group, term))
        for group, term in message.requests:
            index = groups[group].on_request(node, message.id, term) if group in groups else 0
            if index is not None:
                reply.indexes.append((group, index))
        return reply

    @aborts_on_error
    def _on_reply(self, node: str, message: wire.ReadRoundReply) -> None:
        groups = self.groups
        for group, term in message.confirmed:
            if group in groups:
                groups[group].on_confirmed(node, message.id, term)
        for group, index in message.indexes:
            if group in groups:
                groups[group].on_index(node, message.id, index)
