"""Checker that a client gets a definite outcome if its node stays with a majority.

It inspects every reply to every client, and only a waiver permits an unknown outcome. Fewer waivers
apply while there is at most one fault (see ``failovers``). ``SimTarget.detect_hang`` covers missing
replies.
"""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Final
from unittest.mock import patch
from weakref import WeakKeyDictionary

from jepsen_like.clients.connection import REQUEST_TIMEOUT_S, PipelinedConnection
from jepsen_like.simulation.cluster import Cluster
from jepsen_like.simulation.knobs import is_reduced
from jepsen_like.simulation.marks import Marks
from jepsen_like.waivers import waive
from jepsen_like.workloads.counters import reports_unknown
from raftcache.cluster.batches import EXPIRY_MARGIN_S
from raftcache.cluster.txn import coordinator

OVERSIZED: Final = "oversized reply"
DISCARDED: Final = "discarded receipts"
_FORGOTTEN: Final = "discarded idempotency record"
_NO_MAJORITY: Final = "client's node has no majority"
_LATE_VOTE: Final = "voting deadline passed"
_PARTIAL: Final = "partly applied command"
_RECEIPTS: Final = "cluster.replica.receipts"
_VOTES: Final = "cache.engine.vote_receipts"
MARKED: Final = {
    "receipt omits an oversized reply": (OVERSIZED, _RECEIPTS, "MAX_REPLY_BYTES"),
    "transaction reply too large for its receipt": (OVERSIZED, _VOTES, "MAX_RESULT_BYTES"),
    "receipts discarded before resolution": (DISCARDED, _RECEIPTS, "MAX_RETAINED_BYTES"),
    "transaction receipts discarded": (DISCARDED, _VOTES, "MAX_BYTES"),
}
"""The exception that each coverage mark permits for the requests in flight, and its knob.

Simulated clients never reach a production limit. The run must therefore have reduced the knob, or
have installed a snapshot, which has no receipts.
"""
MARKED_DURING_FAULTS: Final = {
    "receipts discarded before resolution": DISCARDED,  # after a restart or a forced recovery
    "transaction receipts discarded": DISCARDED,
    "retry finds its record in only some groups": _FORGOTTEN,
    "write in doubt on a node without a majority": _NO_MAJORITY,
    "message not acknowledged by a majority": "message without a majority",
    "command rejected after some of its steps": _PARTIAL,
    "lost vote queried after its deadline": _LATE_VOTE,
}
"""The same during the scheduled faults. Only discarded data may concern another node."""
_NOT_ATOMIC: Final = (b"DELETE /v1/keys?", b"POST /v1/flush", b"POST /v1/restore")
_MULTI_STEP: Final = re.compile(rb"(?i)flush|config|\b(gats?|mg) |\x80[\x08\x18]")
"""The Redis and memcached commands that are not atomic. The bytes begin a binary flush."""
RESOLUTION_S: Final = 0.25
"""Time for which all groups need a leader before a timeout."""
AFTERMATH_S: Final = 2.0
"""Time for which a fault or an election can affect new requests.

A stalled connection resumes within ``Links.rto_max``, and its backlog expires within one timeout.
"""
EARLY_S: Final = 0.04
"""Time by which a request may expire early, because clocks drift and a batch has one deadline."""
_TIMEOUT_MS: Final = re.compile(rb"[?&]timeout=(\d+)ms")


@dataclass(slots=True)
class _Request:
    """What a client has sent on a connection without a reply in between."""

    sent_at: float
    snapshots: int
    """Number of snapshots that had been installed by then."""
    data: bytes = b""
    answered: bool = False

    @property
    def timeout_s(self) -> float:
        found = _TIMEOUT_MS.search(self.data)
        return int(found[1]) / 1000 if found else REQUEST_TIMEOUT_S

    @property
    def deletes_prefix(self) -> bool:
        return self.data.startswith(b"DELETE /v1/keys?")

    @property
    def has_short_timeout(self) -> bool:
        """Whether the client's own timeout may expire even without a fault."""
        if self.deletes_prefix and b"&timeout=" in self.data:
            return is_reduced("cluster.prefix_deletion", "SCAN_KEYS")
        return self.timeout_s < REQUEST_TIMEOUT_S

    def timed_out(self, now: float) -> bool:
        return now >= self.sent_at + self.timeout_s - EARLY_S


class OutcomeChecker:
    def __init__(self, cluster: Cluster, marks: Marks, *, slow: bool = False) -> None:
        """Create a checker. ``slow`` means that the latency alone can cause timeouts."""
        self._slow = slow
        self._cluster, self._scheduler, self._marks = cluster, cluster.scheduler, marks
        self._requests: WeakKeyDictionary[PipelinedConnection, _Request] = WeakKeyDictionary()
        self._since: dict[str, float] = {}
        """The time from which the requests to each node are checked."""
        self._leaderless_at = self._recovering_at = -math.inf
        self._reached_at: dict[tuple[str, str], float] = {}
        """When each of ``MARKED_DURING_FAULTS`` was last reached, by mark and node."""
        marks.on_mark.append(self._on_mark)
        self.failed: str | None = None
        """The node that is down, paused or isolated, and so does not count as a leader."""

    def cover(self, nodes: Collection[str]) -> None:
        """Check only the clients of ``nodes`` from now on."""
        self._since = {name: self._since.get(name, self._scheduler.now) for name in nodes}

    def sample(self) -> None:
        """Call this at short intervals."""
        cluster = self._cluster
        if any(cluster.leader(x) in (None, self.failed) for x in range(cluster.groups)):
            self._leaderless_at = self._scheduler.now
        failing_disk = any(disk.errors.total() for disk in cluster.disks.values())
        if cluster.absent or cluster.lost_nodes or failing_disk:
            cluster.note_fault()
        if cluster.newest_list().child or not cluster.all_ready():
            self._recovering_at = self._scheduler.now

    def _met_fault(self, request: _Request) -> bool:
        """Return whether the simulator itself saw a fault or an election affect ``request``."""
        return request.sent_at < max(self._cluster.faulty_until, self._leaderless_at) + AFTERMATH_S

    def _on_mark(self, name: str) -> None:
        if name in MARKED_DURING_FAULTS and (process := self._scheduler.current) is not None:
            self._reached_at[name, process.name] = self._scheduler.now

    @contextmanager
    def observing(self) -> Iterator[None]:
        with patch.object(PipelinedConnection, "observer", self):
            yield

    def on_write(self, connection: PipelinedConnection, data: bytes, rest: bool) -> None:
        request = self._requests.get(connection)
        if request is None or (request.answered and not rest):
            snapshots = self._cluster.counts["snapshots installed"]
            request = self._requests[connection] = _Request(self._scheduler.now, snapshots)
        request.data += data

    def on_replies(self, connection: PipelinedConnection, replies: list[Any]) -> None:
        if not replies or (request := self._requests.get(connection)) is None:
            return
        first, request.answered = not request.answered, True
        counts = self._cluster.counts
        if covered := request.sent_at >= self._since.get(connection.node, math.inf):
            counts["outcomes checked"] += first
            in_election = request.sent_at < self._leaderless_at
            counts["outcomes checked in an election"] += first and in_election
        if not reports_unknown(replies):
            return
        exception = self._exception_for(request, covered)
        if exception is None and not covered:
            exception = self._exception_during_faults(request, connection.node, str(replies))
        if exception is not None:
            waive(counts, exception)
        else:
            self._scheduler.violation(
                "unknown outcome with a majority" if covered else "unknown outcome without a cause",
                f"{request.data[:300]!r}, sent to {connection.node} at {request.sent_at:.6f},"
                f" returned {str(replies)[:300]}; last without a leader: {self._leaderless_at:.2f}",
            )

    def _exception_for(self, request: _Request, covered: bool) -> str | None:
        now = self._scheduler.now
        deadline = min(now, request.sent_at + request.timeout_s)
        if request.has_short_timeout and request.timed_out(now):
            return "client's timeout too short"
        expired = request.timed_out(now + EXPIRY_MARGIN_S)  # a sequencer's timeouts end earlier
        if expired and self._leaderless_at > deadline - RESOLUTION_S:
            return "no leader before timeout"
        recovering = request.sent_at < self._recovering_at + AFTERMATH_S
        if expired and not covered and (recovering or self._met_fault(request)):
            return "timeout during faults"
        if expired and self._slow:
            return "timeout at the highest latency"
        reached = {x for x, at in self._marks.last_reached_at.items() if at >= request.sent_at}
        revocable = request.deletes_prefix and b"Authorization: " in request.data
        if revocable and "prefix deletion revoked" in reached:
            return "revoked prefix deletion"
        # A transaction's reply is also oversized if its encoding is deferred.
        deferred = b"EXEC" in request.data.upper() and is_reduced(
            "cache.engine.reply_limit", "EAGER_ELEMENTS"
        )
        if deferred and "receipt omits an oversized reply" in reached:
            return OVERSIZED
        installed = self._cluster.counts["snapshots installed"] > request.snapshots
        for name, (exception, module, limit) in MARKED.items():
            possible = is_reduced(module, limit) or (installed and exception == DISCARDED)
            if possible and name in reached:
                return exception
        return None

    def _exception_during_faults(self, request: _Request, node: str, reply: str) -> str | None:
        """Return why the outcome may be unknown before the timeout."""
        if self._cluster.lost_proposal_at[node] >= request.sent_at:
            return "client's node or connection failed"
        plausible = {
            _NO_MAJORITY: self._met_fault(request) or node not in self._cluster.member_list(),
            _LATE_VOTE: self._met_fault(request) and coordinator.LIFETIME_MS <= 1000,
            _PARTIAL: _MULTI_STEP.search(request.data),
        }
        for (name, reached_by), at in self._reached_at.items():
            exception = MARKED_DURING_FAULTS[name]
            relevant = reached_by == node or exception in (DISCARDED, _FORGOTTEN)
            if at >= request.sent_at and relevant and plausible.get(exception, True):
                return exception
        if self._cluster.fence_timeout_at[node] >= request.sent_at:
            return "injected fence timeout"
        if "too large to retain" in reply or "result_discarded" in reply:
            return _FORGOTTEN  # the reference model checks the retention
        return _PARTIAL if request.data.startswith(_NOT_ATOMIC) else None
