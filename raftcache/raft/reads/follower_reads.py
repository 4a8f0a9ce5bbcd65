"""Linearizable and bounded-staleness reads on followers.

A follower requests a read index from the leader. Once the follower has applied the log up to that
index, its state is at least as fresh as the leader's was when the request was sent. Any replica can
therefore serve a linearizable read by sending the request after the read began (Raft dissertation,
end of section 6.4). A bounded-staleness read needs no request if the previous request is recent
enough.

The request includes the follower's term, which shows that the follower still accepts the leader. In
a group of three replicas, the leader and that follower form a quorum, so the leader needs no
ReadIndex round.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from raftcache.raft import messages as wire
from raftcache.raft.reads.read_index import ReadCallback
from raftcache.raft.replication.batching import BatchLimits, InFlight
from raftcache.runtime.buggify import buggify, mark
from raftcache.runtime.callbacks import for_each

if TYPE_CHECKING:
    from raftcache.raft.group import RaftGroup


class _PendingRequest(NamedTuple):
    """A ReadIndex request that awaits the leader's reply."""

    leader: str
    term: int
    started: float
    waiting: list[ReadCallback]


class FollowerReads:
    """Follower reads for one group, including the leader's handling of ReadIndex requests."""

    def __init__(self, group: RaftGroup) -> None:
        self._group = group
        self._log = group.log
        self._runtime = group.runtime
        self._send = group.network.send
        self._replication = group.replication
        self._reads = group.reads
        self._in_flight = InFlight(group.network.batching.reads, group.schedule, BatchLimits())
        self._fresh_at = -1e18
        """This replica has applied every entry committed before this monotonic time."""
        self._last_id = 0
        self._requests: dict[int, _PendingRequest] = {}
        self._applying: list[tuple[int, float, list[ReadCallback]]] = []
        self.idle = True
        """Whether no reads are pending, in which case ``advance`` is a no-op."""
        self._waiting: list[ReadCallback] = []
        self._disconnects: dict[str, int] = {}
        """Number of closed connections per node, to recognize requests from earlier ones."""

    def is_fresh(self, max_staleness_s: float) -> bool:
        return self._runtime.now() - self._fresh_at <= max_staleness_s

    def confirm(self, max_staleness_s: float, callback: ReadCallback) -> None:
        """See ``RaftGroup.confirm_bounded_read``."""
        if self.is_fresh(max_staleness_s) and not buggify("fresh replica requests read index"):
            callback(True)
        else:
            self._wait(callback)

    def confirm_linearizable(self, callback: ReadCallback) -> None:
        """Call back with True once all earlier commits are applied, or False if leaderless."""
        self._wait(callback)

    def _wait(self, callback: ReadCallback) -> None:
        self.idle = False
        self._waiting.append(callback)

    def advance(self) -> None:
        """Complete the reads whose read index is applied, and request one for new reads."""
        self._advance()
        self.idle = not (self._waiting or self._requests or self._applying)

    def _advance(self) -> None:
        if self._applying:
            self._finish_applied(self._group.applied_index)
        if self._requests:
            self._drop_outdated()
        if self._waiting:
            self._request_read_index()

    def _finish_applied(self, applied: int) -> None:
        for item in [item for item in self._applying if item[0] <= applied]:
            self._applying.remove(item)
            self._fresh_at = max(self._fresh_at, item[1])
            for_each(item[2], lambda callback: callback(True))

    def _drop_outdated(self) -> None:
        """Requeue the reads whose ReadIndex request was sent in an earlier term."""
        term = self._log.term
        for request_id in [n for n, request in self._requests.items() if request.term != term]:
            self._waiting += self._pop_request(request_id).waiting

    def _pop_request(self, request_id: int) -> _PendingRequest:
        self._in_flight.end()
        return self._requests.pop(request_id)

    def _request_read_index(self) -> None:
        leader, started = self._group.leader, self._runtime.now()
        has_remote_leader = leader is not None and not self._group.is_leader
        if has_remote_leader and not self._in_flight.may_dispatch():
            return
        waiting, self._waiting = self._waiting, []
        if self._group.is_leader:

            def on_confirmed(ok: bool) -> None:
                self._finish(started, waiting, ok)

            self._reads.confirm(on_confirmed)
            return
        self._last_id += 1
        if leader is not None and self._send_request(leader, self._last_id):
            self._in_flight.dispatch()
            self._requests[self._last_id] = _PendingRequest(
                leader, self._log.term, started, waiting
            )
        else:
            self._finish(started, waiting, False)

    def resend_requests(self) -> None:
        """Resend overdue requests, because a recovering replica may have ignored the reply."""
        cutoff = self._runtime.now() - self._group.options.heartbeat_s
        for request_id, request in self._requests.items():
            if request.started <= cutoff and request.term == self._log.term:
                self._send_request(request.leader, request_id)

    def _send_request(self, leader: str, request_id: int) -> bool:
        return self._send(
            leader, wire.ReadIndex(self._group.id, request_id, self._confirming_term())
        )

    def _confirming_term(self) -> int:
        """Return the term, or -1 if it may be outdated, so as not to confirm the leadership."""
        return self._log.term if self._group.may_vote else -1

    def _finish(self, started: float, waiting: list[ReadCallback], ok: bool) -> None:
        if ok:
            self._fresh_at = max(self._fresh_at, started)
        for_each(waiting, lambda callback: callback(ok))

    def on_request(self, node: str, message: wire.ReadIndex) -> None:
        """Handle a follower's ReadIndex request, replying once leadership is confirmed.

        The reply is dropped if the connection has changed in the meantime, because the follower may
        have restarted and reused the request ID.
        """
        reply = partial(self._reply, node, message.id, self._disconnects.get(node, 0))
        if not self._group.is_leader or buggify("read index rejected"):
            reply(False)
        elif message.term != self._log.term or not self._reads.confirm_by_follower(node, reply):
            mark("read index request waits for quorum check")
            self._reads.confirm(reply)

    def _reply(self, node: str, request_id: int, disconnects: int, ok: bool) -> None:
        if buggify("read index reply delayed"):
            self._runtime.call_later(0.2, self._reply_late, node, request_id, disconnects, ok)
            return
        if self._disconnects.get(node, 0) != disconnects:
            mark("read index reply dropped after reconnect")
            return
        index = self._group.applied_index if ok else 0
        if ok:
            self._replication.send_commit(node)
        self._send(node, wire.ReadIndexReply(self._group.id, request_id, index))

    def _reply_late(self, node: str, request_id: int, disconnects: int, ok: bool) -> None:
        if not self._group.closed:  # a closed group is not notified of disconnects
            self._reply(node, request_id, disconnects, ok)

    def on_reply(self, node: str, message: wire.ReadIndexReply) -> None:
        request = self._requests.get(message.id)
        if request is None or request.leader != node:
            return
        self._pop_request(message.id)
        if message.index == 0:
            self._finish(request.started, request.waiting, False)
        else:
            self._applying.append((message.index, request.started, request.waiting))
            self._finish_applied(self._group.applied_index)

    def close(self) -> None:
        """Fail all pending reads."""
        waiting, self._waiting = self._waiting, []
        for request_id in [*self._requests]:
            waiting += self._pop_request(request_id).waiting
        applying, self._applying = self._applying, []
        self._finish(0.0, waiting + [each for item in applying for each in item[2]], False)

    def on_down(self, node: str) -> None:
        self._disconnects[node] = self._disconnects.get(node, 0) + 1
        for request_id in [n for n, request in self._requests.items() if request.leader == node]:
            request = self._pop_request(request_id)
            self._finish(request.started, request.waiting, False)
