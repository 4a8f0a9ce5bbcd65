"""Invariant checker for the rule that nodes split long-running work into bounded steps.

A node handles no other events while a callback runs, so work is budgeted per log entry and per
event-loop iteration (tick). This checker counts the work actually done, not elapsed time, and
compares it with the limits in the code. Some runs reduce those limits so that simulated data
exceeds them (see the ``knobs`` module).
"""

from __future__ import annotations

import contextlib
import math
from collections import Counter
from collections.abc import Callable, Hashable, Iterator
from typing import Any, Final
from unittest.mock import patch

from jepsen_like.reference import ReferenceModel
from jepsen_like.simulation.cluster import Cluster
from raftcache.cache.engine import snapshot
from raftcache.cache.engine.cost import ENTRY_WORK
from raftcache.cache.ops import LogCommand
from raftcache.cluster.replica import proposer, replica, scans
from raftcache.compat.redis.server import connection
from raftcache.raft import group as raft_group
from raftcache.server.net import output_buffer

DEADLINE_PROBABILITIES: Final = (0.0, 0.0, 0.02, 0.2)
"""Possible probabilities that a unit of time-limited work exhausts the tick's time budget."""
CLIENT_BYTES_WRITTEN: Final = "bytes written to a client"
NUMBER_BYTES: Final = 20
"""Maximum size of a counter's value. ``ENTRY_WORK`` covers the cost of copying this much."""


class BudgetChecker:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._scheduler = cluster.scheduler
        self._callback = 0
        self._spent: Counter[tuple[str, Hashable]] = Counter()
        """Work done in the current callback, by kind and owner (a group, client or task)."""
        self._rng = cluster.scheduler.make_rng("budgets")
        self._deadline_probability = self._rng.choice(DEADLINE_PROBABILITIES)
        self._reported: set[str] = set()

    def spend(self, kind: str, owner: Hashable, amount: int, limit: float) -> None:
        """Charge work to ``owner``. It is a violation only if ``limit`` was already reached."""
        if self._callback != self._scheduler.callbacks:
            self._callback = self._scheduler.callbacks
            self._spent.clear()
        before = self._spent[kind, owner]
        self._spent[kind, owner] = before + amount
        if before >= limit:
            self._report(
                kind, f"{before + amount} {kind} in one event-loop iteration; the limit is {limit}"
            )

    def _report(self, kind: str, details: str) -> None:
        if kind not in self._reported and (process := self._scheduler.current) is not None:
            self._reported.add(kind)
            self._scheduler.violation(
                "too much work in one event-loop iteration", f"{process.name}: {details}"
            )

    def on_applied(self, group: int, size: int) -> None:
        """Charge an applied log entry of ``size`` bytes to the current tick."""
        self.spend("log entries applied", group, 1, raft_group.MAX_APPLY_ENTRIES)
        self.spend("log bytes applied", group, size, raft_group.MAX_APPLY_BYTES)

    def on_entry(self, command: LogCommand, model: ReferenceModel) -> None:
        """Check an applied entry's actual cost in the model against ``MAX_ENTRY_WORK``.

        An entry with a single operation is exempt, because it cannot be split.
        """
        copied = sum(size for size in model.grown if size > NUMBER_BYTES)
        work, limit = ENTRY_WORK * len(model.stored) + copied, proposer.MAX_ENTRY_WORK
        if work > limit and (count := len(command.ops)) > 1:
            self._report(
                "work",
                f"a log entry with {count} operations cost {work} work units (keys stored and"
                f" bytes copied); the limit is {limit}",
            )

    def _spend_timed(self, kind: str, owner: Hashable, limit: int) -> None:
        """Check that at most ``limit`` units of work start after the tick's deadline.

        Simulated time does not advance within a callback, so this expires the deadline at random.
        """
        process = self._scheduler.current
        if process is None or (runtime := self._cluster.runtimes.get(process.name)) is None:
            return
        tick = runtime.tick  # querying ``over`` would start the tick
        if tick._deadline == -math.inf:
            self.spend(f"{kind} after the event-loop iteration ran out of time", owner, 1, limit)
        elif tick._deadline is not None and self._rng.random() < self._deadline_probability:
            tick._deadline = -math.inf

    @contextlib.contextmanager
    def metering(self) -> Iterator[None]:
        """Within the context, count the work of the functions that have a limit per tick."""
        with contextlib.ExitStack() as stack:
            for owner, name, meter in (
                (scans, "matcher", self._meter_matcher),
                (snapshot, "_encode_frames", self._meter_snapshot_frames),
                (replica.Replica, "snapshot", self._meter_snapshot_chunks),
                (connection, "plan_of", self._meter_planning),
                (output_buffer.ReplyWriter, "write", self._meter_write),
                (output_buffer.ReplyWriter, "_send", self._meter_send),
            ):
                stack.enter_context(patch.object(owner, name, meter(getattr(owner, name))))
            yield

    def _meter_matcher(self, matcher: Callable[..., Any]) -> Callable[..., Any]:
        def metered_matcher(*pattern: Any) -> Callable[[bytes], Any]:
            matches = matcher(*pattern)

            def metered(key: bytes) -> Any:
                self._spend_timed("keys matched", metered, scans.KEYS_PER_TIME_CHECK)
                return matches(key)

            return metered

        return metered_matcher

    def _meter_snapshot_frames(
        self, encoded: Callable[..., Iterator[bytes]]
    ) -> Callable[..., Iterator[bytes]]:
        def metered(frame: tuple[int, Any]) -> tuple[int, Any]:
            (kind, content), limit = frame, snapshot.FRAME_ENTRIES
            if kind in (snapshot.ENTRIES, snapshot.PINNED) and (count := len(content[0])) > limit:
                self._report(
                    "frame", f"{count} entries read for one snapshot frame; the limit is {limit}"
                )
            return frame

        return lambda frames, *version: encoded(map(metered, frames), *version)

    def _meter_snapshot_chunks(
        self, begin: Callable[..., Iterator[bytes]]
    ) -> Callable[..., Iterator[bytes]]:
        def metered(chunks: Iterator[bytes]) -> Iterator[bytes]:
            token = object()
            for chunk in chunks:
                self.spend("snapshot chunks produced", token, 1, 1)
                yield chunk

        return lambda replica: metered(begin(replica))

    def _meter_planning(self, plan_of: Callable[..., Any]) -> Callable[..., Any]:
        def metered(session: Any, args: list[bytes], allowed: bool = False) -> Any:
            self._spend_timed("client commands translated into operations", session, 1)
            return plan_of(session, args, allowed)

        return metered

    def _meter_write(self, write: Callable[..., None]) -> Callable[..., None]:
        def metered(replies: Any, transport: Any, tick: Any) -> None:
            # A client gets another quota if the tick has time left after all other clients.
            self._spent[CLIENT_BYTES_WRITTEN, replies] = 0
            write(replies, transport, tick)

        return metered

    def _meter_send(self, send: Callable[..., None]) -> Callable[..., None]:
        def metered(replies: Any, transport: Any, chunks: Any, size: int, uncopied: int) -> None:
            self.spend(CLIENT_BYTES_WRITTEN, replies, size, output_buffer.TICK_BYTES)
            send(replies, transport, chunks, size, uncopied)

        return metered
