"""One test run: load with faults, load without faults, and the final check.

1. All nodes start and become ready.
2. Workers generate load while faults are injected, until ``seconds`` have elapsed or the
   ``--command`` program exits. With feature workloads, the faults pause about once a minute. The
   cluster must then recover, and those workloads are checked and replaced.
3. All faults end, and every node must become ready again.
4. The load continues briefly without faults.
5. Every key is read a final time, and the nodes are stopped.
6. The remaining history is checked.
"""

import asyncio
import contextlib
import gc
import math
import os
import random
import resource
import signal
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, cast

from jepsen_like.checkers.history import Evidence
from jepsen_like.checkers.linearizability import Verdict
from jepsen_like.clients.keys import BoundedKeyPool, Key, KeyKind, KeyPool
from jepsen_like.clients.measurements import Measurements
from jepsen_like.clients.worker import Pacing, Worker, WorkerContext
from jepsen_like.clients.workloads import PYTHON, PYTHON_WORKLOAD, SHARES, Workload, kinds_of
from jepsen_like.faults.schedule import Fault
from jepsen_like.live import membership, nemeses
from jepsen_like.live.fault_context import FaultContext
from jepsen_like.live.features import FeatureRounds
from jepsen_like.live.filler import Filler
from jepsen_like.live.injector import Injector
from jepsen_like.live.program import UserProgram, redacted
from jepsen_like.live.system import FaultKind, Measurable, System, Usage
from jepsen_like.live.systems.existing import ExistingCluster
from jepsen_like.live.verdict import checks
from jepsen_like.live.verdict.cases import Cases
from jepsen_like.live.verdict.history_checker import HistoryChecker, KeyVerdict, tolerance_of
from jepsen_like.live.verdict.outcome import (
    LIVENESS_VIOLATIONS,
    ProgramExit,
    RunOutcome,
    RunPlan,
    Violation,
)
from jepsen_like.live.verdict.saturation import SaturationMeter
from jepsen_like.live.verdict.usage import HARNESS, RESTART_SHARE, UsageLog
from jepsen_like.workloads.registry import FEATURES

FINAL_READS_TIMEOUT_S: Final = 30.0
"""A violation is reported if the final reads complete no key for this long."""
POLL_INTERVAL_S: Final = 0.1
PROGRAM_HEAD_START_S: Final = 0.5
"""Time between the start of the ``--command`` program and the first fault."""
ROUND_S: Final = 60.0
"""Minimum duration of a round of the feature workloads."""
MAX_VIOLATIONS: Final = 50
KEY_COUNTS: Final = {KeyKind.EVICTABLE: 128, KeyKind.PROTECTED: 128}
"""With fewer keys, hardly any stays idle for the seconds after which LRU evicts it."""
KEY_SHARES: Final = SHARES | dict.fromkeys(KEY_COUNTS, 16)


class _RunComplete(BaseException):
    """Ends ``LiveRun``'s wait for the first exception, since its other tasks never return."""


class LiveRun:
    _worker_context: WorkerContext

    def __init__(self, system: System, plan: RunPlan, directory: Path) -> None:
        self.system = system
        self.plan = plan
        self.directory = directory
        self.measurements = Measurements()
        self.violations: list[Violation] = []
        self.trace: list[tuple[float, str]] = []
        self.phase = "starting"
        self.checker = HistoryChecker(directory / "history.jsonl", tolerance_of(system))
        self.checker.on_invalid = self._on_invalid
        self.faults = FaultContext(
            system, self.clock, self._log, self.violation, durable=plan.durable
        )
        kinds = kinds_of(plan.workloads)
        self.keys = (
            BoundedKeyPool(kinds, self._on_closed)
            if isinstance(system, ExistingCluster)
            else KeyPool(kinds, system.evicts, self._on_closed, counts=KEY_COUNTS)
        )
        features = [name for name in plan.workloads if name in FEATURES]
        self.features = FeatureRounds(
            self.faults, self.violation, self._now, plan.seed, features, plan.duty_cycle
        )
        self.usage = UsageLog(plan.seconds) if plan.soak else None
        self._origin_ns = time.monotonic_ns()
        self._stop = asyncio.Event()
        self._program: ProgramExit | None = None
        self._workers: list[Worker] = []
        self._load_s = (0.0, 0.0)
        self._cases = Cases()
        self._faults_end_s = 0.0
        self._stalled_s = 0.0
        self._saturation = SaturationMeter()

    def clock(self) -> float:
        """Return the seconds elapsed since the start of the run."""
        return self._now() / 1e9

    def _now(self) -> int:
        # Do not use the loop's clock: uvloop updates it only once per iteration.
        return time.monotonic_ns() - self._origin_ns

    def stop(self) -> None:
        """End the run early. The history recorded so far is still checked."""
        self._stop.set()

    def violation(
        self, kind: str, description: str, check: str = "", evidence: Evidence = ()
    ) -> None:
        """Record a violation, unless it concerns liveness that the system does not guarantee."""
        if kind in LIVENESS_VIOLATIONS and not self.system.guarantees_liveness:
            self._log(
                f"ignored, because this system does not guarantee liveness: {kind}: {description}"
            )
            return
        self._log(f"VIOLATION: {kind}: {description}")
        check = check or checks.BY_VIOLATION.get(kind, kind)
        if len(self.violations) < MAX_VIOLATIONS or all(x.check != check for x in self.violations):
            self.violations.append(Violation(self.clock(), kind, description, check, evidence))

    def _log(self, text: str) -> None:
        self.trace.append((self.clock(), text))

    def _on_closed(self, key: Key) -> None:
        self._cases.add(key.kind, key.operations)
        self.checker.submit(key.operations)

    def _on_invalid(self, key: KeyVerdict) -> None:
        if (report := key.report) is not None and report.verdict is Verdict.INVALID:
            self.violation("not linearizable", str(report), checks.of_key(key.key), report.evidence)
        for read in key.too_stale:
            self.violation("stale read too old", str(read), evidence=read.evidence)

    async def execute(self) -> RunOutcome:
        """Execute the run. Raise ``StartError`` if the system fails to start."""
        nodes = self.directory / "nodes"
        nodes.mkdir(parents=True, exist_ok=True)
        self.checker.start()
        try:
            try:
                await self.system.start(nodes)
                await self._load()
            finally:
                self.phase = "cleaning up"
                await self.system.stop()
        finally:
            self.phase = "checking"
            unread_keys = self.keys.open_count
            self.keys.close_all()
            await self.checker.finish(self.plan.check_seconds)
        for trend in self.usage.trends() if self.usage else ():
            if trend.grows:
                self.violation("resource usage keeps growing", str(trend))
        return RunOutcome(
            violations=self.violations,
            undecided=self.checker.undecided,
            measurements=self.measurements,
            checker=self.checker,
            faults=self.faults.faults,
            no_quorum_spans=self.faults.no_quorum_spans,
            load_s=self._load_s,
            cpu_s={
                "clients and proxies": _cpu_s(resource.RUSAGE_SELF),
                "nodes and checker": _cpu_s(resource.RUSAGE_CHILDREN),
            },
            completed=not self._stop.is_set(),
            trace=self.trace,
            program=self._program,
            feature_checks=self.features.checks,
            usage=self.usage,
            unread_keys=unread_keys,
            stalled_s=self._stalled_s,
            saturated_s=self._saturation.saturated_s,
            leaders=self.faults.leaders,
            cases=self._cases,
            skipped=self._skipped_faults(),
        )

    def _skipped_faults(self) -> Counter[str]:
        due = Counter(x.family for x in self.plan.faults if x.start < self._faults_end_s)
        return (due | Counter(self.plan.families)) - Counter(x.family for x in self.faults.faults)

    async def _load(self) -> None:
        self._origin_ns = time.monotonic_ns()
        self.phase = "load and faults" if self.plan.faults else "load"
        self.keys.fill(self.clock())
        self._workers = self._make_workers()
        filler = Filler(self.system, self.faults, self.plan.seed, self._is_warming_up)
        helpers = [asyncio.create_task(self._housekeeping()), asyncio.create_task(filler.run())]
        helpers.append(asyncio.create_task(self.faults.watch_leaders()))
        if self.usage is not None:
            helpers.append(asyncio.create_task(self._sample(self.usage)))
        self.features.start()
        tasks = [asyncio.create_task(worker.run()) for worker in self._workers]
        phases = asyncio.create_task(self._phases())
        try:
            # Workers and helpers finish only if they are stopped or fail.
            await asyncio.wait([phases, *helpers, *tasks], return_when=asyncio.FIRST_EXCEPTION)
        finally:
            self.faults.end()
            for worker in self._workers:
                worker.stopped = True
            for task in (phases, *helpers):
                task.cancel()
            results = await asyncio.gather(phases, *helpers, *tasks, return_exceptions=True)
            await self.features.cancel()
        for result in results:
            if isinstance(result, Exception):
                raise result

    def _is_warming_up(self) -> bool:
        return self.usage is not None and self.usage.is_warming_up(self.clock())

    async def _phases(self) -> None:
        await self._inject()
        self.phase = "load without faults"
        await self._repair()
        if not self._stop.is_set():
            await asyncio.sleep(self.plan.fault_free_s)
        self._load_s = (0.0, self.clock())
        self.measurements.load_end_s = self._load_s[1]
        self.phase = "final reads"
        await asyncio.gather(self._read_all(), self.features.finish())
        for worker in self._workers:
            worker.stopped = True
        raise _RunComplete

    async def _inject(self) -> None:
        """Inject faults until time runs out, the ``--command`` exits, or the run is stopped."""
        plan = self.plan
        restarts_until = plan.seconds * RESTART_SHARE if plan.soak else math.inf
        injector = Injector(self.faults, plan.faults, restarts_until)
        injecting = asyncio.gather(injector.run(self.clock()), self._run_rounds(injector))
        injecting.add_done_callback(self._stop_after_error)
        evict = plan.evict and self.faults.supports(FaultKind.PRESSURE)
        self.faults.pressure += evict
        try:
            async with asyncio.timeout(max(0.0, plan.seconds - self.clock())):
                if plan.command is None:
                    await self._stop.wait()
                else:
                    await self._run_program(plan.command)
        except TimeoutError:
            pass
        finally:
            self.faults.end()
            self.faults.pressure -= evict
            self._faults_end_s = self.clock()
            await injecting

    def _stop_after_error(self, injecting: asyncio.Future[Any]) -> None:
        """Stop the run if fault injection has failed, because a fault may still be active."""
        if not injecting.cancelled() and injecting.exception() is not None:
            self.stop()

    async def _run_rounds(self, injector: Injector) -> None:
        """Periodically let the cluster recover, and start a new round of the feature workloads."""
        while self.features.checks or self.plan.soak:
            await self.faults.sleep(ROUND_S)
            async with injector.between_episodes:
                if self.faults.finished:
                    return
                await self._wait_until_recovered()
                await self.features.finish()
                gc.collect()  # ``run`` otherwise collects only the youngest generation
                self.features.start()

    async def _sample(self, log: UsageLog) -> None:
        """Record the resource usage of each node and of this process at regular intervals."""
        while True:
            await asyncio.sleep(log.interval_s - (self.clock() - 1.0) % log.interval_s)
            at_s = self.clock()
            nodes = self.system.nodes
            found = await asyncio.gather(*map(cast(Measurable, self.system).usage, nodes))
            for node, usage in zip((*nodes, HARNESS), (*found, _own_usage()), strict=True):
                if usage is not None:
                    log.add(at_s, node, usage)

    async def _run_program(self, command: str) -> None:
        """Run the ``--command`` program until it exits or the fault injection phase ends."""
        first = min((fault.start for fault in self.plan.faults), default=0.0)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(first - PROGRAM_HEAD_START_S - self.clock()):
                await self._stop.wait()
        if self._stop.is_set():
            return
        program = UserProgram(command, self.system.addresses())
        self._log(f"started: {redacted(command)}")
        waiters = [asyncio.create_task(x) for x in (program.wait(), self._stop.wait())]
        try:
            await asyncio.wait(waiters, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for waiter in waiters:
                waiter.cancel()
            signum = signal.SIGINT if self._stop.is_set() else signal.SIGTERM
            self._program = await program.stop(signum, self.clock)
            self._log(f"exited with status {self._program.status}: {self._program.command}")

    async def _repair(self) -> None:
        """End all faults, and wait until the cluster has recovered."""
        self.faults.end()
        await self._wait_until_recovered()
        if self.system.guarantees_liveness:
            self.checker.tolerance = replace(self.checker.tolerance, strict_expiry_from=self._now())

    async def _wait_until_recovered(self) -> None:
        """Wait until every node is ready and rebalancing has finished."""
        await asyncio.gather(*(self.faults.wait_until_ready(node) for node in self.system.nodes))
        if self.faults.supports(FaultKind.MEMBERS):
            await membership.wait_until_settled(self.faults)

    async def _read_all(self) -> None:
        """Wait until the workers have read and deleted every key."""
        self.keys.end()
        pending = self.keys.open_count
        deadline = self.clock() + FINAL_READS_TIMEOUT_S
        while pending and self.clock() < deadline:
            await asyncio.sleep(POLL_INTERVAL_S)
            if self.keys.open_count < pending:
                pending = self.keys.open_count
                deadline = self.clock() + FINAL_READS_TIMEOUT_S
        if pending:
            self.violation(
                "no recovery after faults ended",
                f"{pending} keys could not be read back for verification after all faults had"
                " ended",
            )

    def _make_workers(self) -> list[Worker]:
        plan = self.plan
        system = self.system
        graceful = {fault.family for fault in plan.faults} == {"upgrade"}
        self._worker_context = shared = WorkerContext(
            target=system,
            keys=self.keys,
            measurements=self.measurements,
            pace=Pacing(
                plan.rate / plan.concurrency,
                plan.operation_timeout_s,
                plan.attempt_timeout_s,
                max_backlog_s=plan.attempt_timeout_s,
            ),
            now=self._now,
            on_protocol_error=lambda text: self.violation("invalid response", text),
            on_failure=self.faults.check_graceful if graceful else None,
        )
        protocols = (*system.protocols, *[PYTHON] * (PYTHON_WORKLOAD in plan.workloads))
        workers = []
        for number in range(plan.concurrency if kinds_of(plan.workloads) else 0):
            rng = random.Random(f"run/{plan.seed}/worker/{number}")
            protocol = protocols[number % len(protocols)]
            workload = Workload(
                number, rng, self.keys, system, protocol, plan.workloads, KEY_SHARES
            )
            workers.append(Worker(number, plan.concurrency, protocol, rng, shared, workload))
        return workers

    async def _housekeeping(self) -> None:
        while True:
            now = self.clock()
            self.keys.fill(now)
            self.keys.schedule_final_operations(now)
            self.faults.check_alive()
            self.checker.collect()
            await asyncio.sleep(POLL_INTERVAL_S)
            if not self.keys.ending:
                self._stalled_s += max(0.0, self.clock() - now - POLL_INTERVAL_S)
                self._saturation.sample(self.clock())


def _own_usage() -> Usage:
    """Return the resource usage of this process, without its children and files."""
    pages = int(Path("/proc/self/statm").read_text().split()[1])
    return Usage(pages * resource.getpagesize(), len(os.listdir("/proc/self/fd")), 0)


def _cpu_s(who: int) -> float:
    used = resource.getrusage(who)
    return used.ru_utime + used.ru_stime


def schedule_for_seed(seed: int, seconds: float, families: Sequence[str]) -> tuple[Fault, ...]:
    return tuple(nemeses.generate_schedule(random.Random(f"run/{seed}/faults"), seconds, families))
