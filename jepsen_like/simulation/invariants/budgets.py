"""Checks that no node does at once what it has to do in pieces.

While one callback runs, a node hears nobody. So long work has budgets: for a log entry, and for a
turn of the event loop. Here the work that was really done is counted, never time, and compared with
the limits of the code, which some runs make so small that their data exceed them (``knobs``).
"""

from __future__ import annotations

import contextlib
import math
from collections import Counter
from collections.abc import Callable, Hashable, Iterator
from typing import Any, Final
from unittest.mock import patch

from jepsen_like.reference import Model
from jepsen_like.simulation.cluster import Cluster
from raftcache.cache.engine import snapshot
from raftcache.cache.engine.cost import ENTRY_WORK
from raftcache.cache.keyspace import scan
from raftcache.cache.ops import LogCommand
from raftcache.cluster.replica import replica, scans
from raftcache.raft import group as raft_group
from raftcache.server.net import output_buffer
from raftcache.server.resp import connection

RUNNING_OUT: Final = (0.0, 0.0, 0.02, 0.2)
"""Probability that the time of a turn ends with a piece of work; each run draws one."""
WRITTEN: Final = "bytes written to a client"
NUMBER_BYTES: Final = 20
"""Writing a counter is part of ``ENTRY_WORK``."""


class Budgets:
    """Counts the work of each callback of the nodes of a cluster."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._scheduler = cluster.scheduler
        self._callback = 0
        self._spent: Counter[tuple[str, Hashable]] = Counter()
        """What the present callback has done, by kind of work and for whom."""
        self.messages = 0
        """Number of messages that groups have got."""
        self._update: Hashable = None
        """Stands for the update of an index for ``SCAN`` that has gone on last."""
        self._draw = cluster.scheduler.generator("budgets")
        self._running_out = self._draw.choice(RUNNING_OUT)
        self._reported: set[str] = set()

    def spend(self, what: str, whose: Hashable, amount: int, most: float) -> None:
        """The present callback begins a piece of work of this ``amount``, which it may do unless
        it has done ``most`` of it already, for the same group or client."""
        if self._callback != self._scheduler.callbacks:
            self._callback = self._scheduler.callbacks
            self._spent.clear()
        before = self._spent[what, whose]
        self._spent[what, whose] = before + amount
        if before >= most:
            self._report(what, f"{before + amount} {what} in one turn; the limit is {most}")

    def _report(self, what: str, details: str) -> None:
        if what not in self._reported and (process := self._scheduler.current) is not None:
            self._reported.add(what)
            self._scheduler.violation("too much work at once", f"{process.name}: {details}")

    def on_applied(self, group: int, size: int) -> None:
        """A replica has applied a log entry of ``size`` bytes."""
        self.spend("log entries applied", group, 1, raft_group.APPLY_ENTRIES)
        self.spend("bytes of the log applied", group, size, raft_group.APPLY_BYTES)

    def on_entry(self, command: LogCommand, model: Model) -> None:
        """The reference model has applied a log entry. Its work is what it has stored and copied
        there, whatever the leader has estimated. One operation alone may take any work."""
        made = sum(size for size in model.grown if size > NUMBER_BYTES)
        work, most = ENTRY_WORK * len(model.stored) + made, replica.MAX_ENTRY_WORK
        if work > most and (count := len(command.ops)) > 1:
            self._report("work", f"a log entry of {count} operations makes {work} work of {most}")

    def _take_time(self, what: str, whose: Hashable, most: int) -> None:
        """A piece of work for which the code has to look at the clock (``runtime.tick``): it may
        begin ``most`` of them when the turn is over. Virtual time stands still in a callback, so
        the turn is ended here now and then."""
        process = self._scheduler.current
        if process is None or (runtime := self._cluster.starting.get(process.name)) is None:
            return
        turn = runtime.turn  # to ask whether it is ``over`` would begin it
        if turn._ends == -math.inf:
            self.spend(f"{what} after the time was over", whose, 1, most)
        elif turn._ends is not None and self._draw.random() < self._running_out:
            turn._ends = -math.inf

    @contextlib.contextmanager
    def metering(self) -> Iterator[None]:
        """Put meters on the functions that do the work, as long as this context lasts."""
        with contextlib.ExitStack() as stack:
            for owner, name, meter in (
                (scan.KeyIndex, "steps", self._steps),
                (scan, "place", self._place),
                (scans, "matcher", self._matcher),
                (snapshot, "_encoded", self._encoded),
                (replica.Replica, "snapshot", self._snapshot),
                (connection, "plan_of", self._plan_of),
                (output_buffer.ReplyWriter, "write", self._write),
                (output_buffer.ReplyWriter, "_send", self._send),
            ):
                stack.enter_context(patch.object(owner, name, meter(getattr(owner, name))))
            yield

    def _steps(self, steps: Callable[..., Iterator[None]]) -> Callable[..., Iterator[None]]:
        def metered(index: Any) -> Iterator[None]:
            this, update = object(), steps(index)
            while True:
                self._update = this
                self.spend("slices of the index for SCAN", this, 1, 1)
                if next(update, this) is this:
                    return
                yield

        return metered

    def _place(self, place: Callable[[bytes], int]) -> Callable[[bytes], int]:
        def metered(key: bytes) -> int:
            self.spend("keys put into the index for SCAN", self._update, 1, scan.SLICE_KEYS)
            return place(key)

        return metered

    def _matcher(self, matcher: Callable[..., Any]) -> Callable[..., Any]:
        def metered_matcher(*pattern: Any) -> Callable[[bytes], Any]:
            matches = matcher(*pattern)

            def metered(key: bytes) -> Any:
                self._take_time("keys compared", metered, scans.MATCHED_AT_LEAST)
                return matches(key)

            return metered

        return metered_matcher

    def _encoded(self, encoded: Callable[..., Iterator[bytes]]) -> Callable[..., Iterator[bytes]]:
        def metered(frame: tuple[int, Any]) -> tuple[int, Any]:
            (kind, content), most = frame, snapshot.FRAME_ENTRIES
            if kind in (snapshot.ENTRIES, snapshot.KEPT) and (count := len(content[0])) > most:
                self._report("frame", f"{count} entries read for a snapshot; the limit is {most}")
            return frame

        return lambda frames, *version: encoded(map(metered, frames), *version)

    def _snapshot(self, begin: Callable[..., Iterator[bytes]]) -> Callable[..., Iterator[bytes]]:
        def metered(pieces: Iterator[bytes]) -> Iterator[bytes]:
            this = object()
            for piece in pieces:
                # Each answer of a follower makes room for one more.
                self.spend("pieces of a snapshot", (this, self.messages), 1, 1)
                yield piece

        return lambda replica: metered(begin(replica))

    def _plan_of(self, plan_of: Callable[..., Any]) -> Callable[..., Any]:
        def metered(session: Any, args: list[bytes]) -> Any:
            self._take_time("commands of a client planned", session, 1)
            return plan_of(session, args)

        return metered

    def _write(self, write: Callable[..., None]) -> Callable[..., None]:
        def metered(replies: Any, transport: Any, turn: Any) -> None:
            # A client gets another share if the turn has time left when others have had theirs.
            self._spent[WRITTEN, replies] = 0
            write(replies, transport, turn)

        return metered

    def _send(self, send: Callable[..., None]) -> Callable[..., None]:
        def metered(replies: Any, transport: Any, pieces: Any, size: int, uncopied: int) -> None:
            self.spend(WRITTEN, replies, size, output_buffer.TURN_BYTES)
            send(replies, transport, pieces, size, uncopied)

        return metered
