"""Incremental checker that verifies the history of each key as soon as it is complete.

During the run, checking uses one process at idle priority. The keys that remain at the end are
checked on all cores. A key that is not checked in time is reported as undecided, never as valid.
"""

import asyncio
import os
import signal
import time
from collections.abc import Callable
from concurrent.futures import Future, ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from dataclasses import dataclass, field
from multiprocessing import get_context
from pathlib import Path
from typing import IO, Final

from jepsen_like.checkers import staleness
from jepsen_like.checkers.history import Operation, parse
from jepsen_like.checkers.linearizability import KeyReport, SearchBudget, Verdict, check_key
from jepsen_like.checkers.models import CacheModel, Tolerance
from jepsen_like.clients.keys import evictable
from jepsen_like.live.system import System
from jepsen_like.live.systems.existing import ExistingCluster

NICENESS: Final = 10
"""CPU scheduling niceness of the processes that check the remaining keys after the run."""
KEYS_PER_PROCESS: Final = 100
"""Sizes the pool that checks the remaining keys after the run, up to one process per CPU."""
KEY_TIME_LIMIT_S: Final = 60.0
"""CPU time limit per key. Most keys take milliseconds, but highly concurrent ones take seconds."""
MAX_STALE_READS: Final = 5
"""Maximum number of staleness-bound violations to report per key."""


def tolerance_of(system: System) -> Tolerance:
    """Return the margins that the checkers allow for clock resolution, drift and eviction."""
    if isinstance(system, ExistingCluster):
        return existing_tolerance(system.protected)
    return Tolerance(int(system.ttl_slack_ms * 1e6), system.ttl_drift, evictable)


def existing_tolerance(protected: bool) -> Tolerance:
    return Tolerance(evictable=evictable if protected else _every_key)


def _every_key(_key: str) -> bool:
    return True


@dataclass(frozen=True, slots=True)
class KeyVerdict:
    key: str
    verdict: Verdict
    operations: int
    completed: int
    """Number of operations that succeeded."""
    report: KeyReport | None
    """The linearizability report, or None if the key is linearizable."""
    too_stale: tuple[staleness.StalenessViolation, ...]
    seconds: float


def check_history(
    lines: list[str], first: int, tolerance: Tolerance, seconds: float = KEY_TIME_LIMIT_S
) -> KeyVerdict:
    """Check one key's ``lines``, which start at index ``first``, within ``seconds`` of CPU time."""
    started = time.monotonic()
    history = [parse(line, first + offset) for offset, line in enumerate(lines)]
    key = history[0].key
    ordered = sorted(history, key=lambda x: x.start)
    linear = [x for x in ordered if x.op != "stale"]
    # Use CPU time, because the checker may wait a long time to be scheduled.
    report = check_key(
        key, linear, CacheModel(tolerance), SearchBudget.of(seconds, clock=time.process_time)
    )
    too_stale = staleness.check(ordered, tolerance)
    verdict = Verdict.INVALID if too_stale else report.verdict
    failure_report = report if report.verdict is not Verdict.VALID else None
    stale_reads = tuple(too_stale[:MAX_STALE_READS])
    completed = sum(x.ok is True for x in history)
    elapsed_s = time.monotonic() - started
    return KeyVerdict(key, verdict, len(history), completed, failure_report, stale_reads, elapsed_s)


@dataclass(frozen=True, slots=True)
class HistoryLocation:
    """The byte range of one key's operations in ``path``, and the index of their first line."""

    key: str
    path: Path
    offset: int
    size: int
    first: int


def check_stored_history(location: HistoryLocation, tolerance: Tolerance) -> KeyVerdict:
    with location.path.open("rb") as file:
        file.seek(location.offset)
        lines = file.read(location.size).decode().splitlines()
    return check_history(lines, location.first, tolerance)


def _use_idle_priority() -> None:
    """Yield the CPU to the system under test. Undoing this requires privileges (sched(7))."""
    os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))


@dataclass(slots=True)
class HistoryChecker:
    """Checks histories in subprocesses. Pending ones are kept in ``path``, not in memory."""

    path: Path
    tolerance: Tolerance
    keys: int = 0
    operations: int = 0
    seconds: float = 0.0
    """Sum of the check durations of all keys, in seconds."""
    slowest_s: float = 0.0
    undecided: list[str] = field(default_factory=list)
    """Keys whose check exceeded a time or memory limit, or whose process failed."""
    on_invalid: Callable[[KeyVerdict], None] = lambda verdict: None
    _lines: int = 0
    _bytes: int = 0
    _pool: ProcessPoolExecutor | None = None
    _pending: dict[Future[KeyVerdict], HistoryLocation] = field(default_factory=dict)
    _interrupted: list[HistoryLocation] = field(default_factory=list)
    """Histories whose process failed, for example after a signal to the whole process group."""
    _file: IO[bytes] | None = None

    def start(self) -> None:
        """Open the history file and start the checker process."""
        self._file = self.path.open("wb")
        self._pool = start_pool(1, _use_idle_priority)

    def submit(self, operations: list[Operation]) -> None:
        """Store the complete history of one key and queue it for checking."""
        if not operations:
            return
        assert self._file is not None
        operations.sort(key=lambda x: x.start)
        text = "".join(operation.to_json() + "\n" for operation in operations).encode()
        self._file.write(text)
        self._file.flush()
        location = HistoryLocation(
            operations[0].key, self.path, self._bytes, len(text), self._lines
        )
        self._lines += len(operations)
        self._bytes += len(text)
        self._enqueue(location)

    def _enqueue(self, location: HistoryLocation) -> None:
        assert self._pool is not None
        try:
            future = self._pool.submit(check_stored_history, location, self.tolerance)
        except BrokenProcessPool:
            self._interrupted.append(location)
            return
        self._pending[future] = location

    def collect(self) -> None:
        while self._pending and (future := next(iter(self._pending))).done():
            location = self._pending.pop(future)
            if future.cancelled() or future.exception() is not None:
                self._interrupted.append(location)
                continue
            verdict = future.result()
            self.keys += 1
            self.operations += verdict.operations
            self.seconds += verdict.seconds
            self.slowest_s = max(self.slowest_s, verdict.seconds)
            if verdict.verdict is Verdict.INVALID:
                self.on_invalid(verdict)
            elif verdict.verdict is Verdict.UNDECIDED:
                self.undecided.append(verdict.key)

    async def finish(self, seconds: float) -> None:
        """Check the remaining keys in parallel. Those left after ``seconds`` are undecided."""
        assert self._file is not None
        self._file.close()
        self.collect()
        remaining = [*self._interrupted, *self._pending.values()]
        self._interrupted.clear()
        self._shutdown_pool()
        if remaining:
            processes = min(os.cpu_count() or 1, -(-len(remaining) // KEYS_PER_PROCESS))
            self._pool = start_pool(processes, os.nice, NICENESS)
            for location in remaining:
                self._enqueue(location)
        deadline = time.monotonic() + seconds
        while self._pending and time.monotonic() < deadline:
            self.collect()
            await asyncio.sleep(0.02)
        self.collect()
        self.undecided += [x.key for x in (*self._interrupted, *self._pending.values())]
        self._shutdown_pool()

    def _shutdown_pool(self) -> None:
        assert self._pool is not None
        if self._pending:
            for process in (self._pool._processes or {}).values():
                process.kill()  # shutdown would wait for the search to finish
        self._pool.shutdown(cancel_futures=True)
        self._pending.clear()


def start_pool(
    processes: int, prepare: Callable[..., object], *args: object
) -> ProcessPoolExecutor:
    # Use spawn, because forking a process with threads and an event loop is unsafe.
    return ProcessPoolExecutor(processes, get_context("spawn"), _start_process, (prepare, args))


def _start_process(prepare: Callable[..., object], args: tuple[object, ...]) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C ends the load, but not the check
    prepare(*args)
