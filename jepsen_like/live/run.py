"""One run: a system under load and faults for some time, then without faults, then the verdict.

The order of events: all nodes start and serve. Workers put load on them, and faults happen until
second ``seconds``, or until the program of ``--command`` ends. Everything is repaired, and every
node has to serve again. The load goes on without faults for a while. All keys are read for the last
time, and the nodes are stopped. The rest of the history is judged.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import resource
import signal
import time
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final

from jepsen_like.clients.keys import Key, Keys
from jepsen_like.clients.measurements import Measurements
from jepsen_like.clients.worker import Pace, Shared, Worker
from jepsen_like.clients.workloads import Workload, kinds_of
from jepsen_like.faults.schedule import Fault
from jepsen_like.live import members, nemeses
from jepsen_like.live.fault_context import FaultContext
from jepsen_like.live.filler import Filler
from jepsen_like.live.injector import Injector
from jepsen_like.live.program import Program
from jepsen_like.live.system import FaultKind, System
from jepsen_like.live.verdict.judge import Judge, KeyVerdict, tolerance_of
from jepsen_like.live.verdict.outcome import LIVENESS, Outcome, Plan, ProgramEnd, Violation

LAST_READS_S: Final = 30.0
"""Time within which one more key has to be read for the last time, until all are."""
POLL_S: Final = 0.1
LEAD_S: Final = 0.5
"""Time from the start of a program until the first fault."""
MOST_VIOLATIONS: Final = 50
"""More violations of a run are not kept."""


class _Done(BaseException):
    """The run is complete. Raised to end the wait for workers and helpers, which would go on."""


class Run:
    """One run in progress."""

    def __init__(self, system: System, plan: Plan, directory: Path) -> None:
        self.system = system
        self.plan = plan
        self.directory = directory
        self.measurements = Measurements()
        self.violations: list[Violation] = []
        self.trace: list[tuple[float, str]] = []
        self.phase = "starting"
        self.judge = Judge(directory / "history.jsonl", tolerance_of(system))
        self.judge.on_invalid = self._on_invalid
        self.faults = FaultContext(
            system, self.clock, self._log, self.violation, durable=plan.durable
        )
        self.keys = Keys(kinds_of(plan.workloads), system.evicts, self._closed)
        self._epoch_ns = time.monotonic_ns()
        self._stop = asyncio.Event()
        self._program: ProgramEnd | None = None
        self._workers: list[Worker] = []
        self._load_s = (0.0, 0.0)

    def clock(self) -> float:
        """Seconds since the run began."""
        return self._now() / 1e9

    def _now(self) -> int:
        # Not the loop's clock: that of uvloop is late by up to a turn of the loop.
        return time.monotonic_ns() - self._epoch_ns

    def stop(self) -> None:
        """End the run early, but in order: what was done so far is judged."""
        self._stop.set()

    def violation(self, kind: str, what: str) -> None:
        """Report a broken promise, if the system has given it."""
        if kind in LIVENESS and not self.system.promises_liveness:
            self._log(f"not promised: {kind}: {what}")
            return
        self._log(f"VIOLATION: {kind}: {what}")
        if len(self.violations) < MOST_VIOLATIONS:
            self.violations.append(Violation(self.clock(), kind, what))

    def _log(self, text: str) -> None:
        self.trace.append((self.clock(), text))

    def _on_invalid(self, key: KeyVerdict) -> None:
        if key.report is not None:
            self.violation("not linearizable", str(key.report))
        for text in key.too_stale:
            self.violation("a stale read is too old", text)

    def _closed(self, key: Key) -> None:
        self.judge.submit(key.operations)

    async def play(self) -> Outcome:
        """Run everything, and return the outcome. ``StartError`` when the system does not start."""
        nodes = self.directory / "nodes"
        nodes.mkdir(parents=True, exist_ok=True)
        self.judge.start()
        try:
            try:
                await self.system.start(nodes)
                await self._load()
            finally:
                self.phase = "stopping the nodes"
                await self.system.stop()
        finally:
            self.phase = "judging"
            self.keys.close_all()
            self.measurements.flush()
            await self.judge.finish(self.plan.check_seconds)
        return Outcome(
            violations=self.violations,
            undecided=self.judge.undecided,
            measurements=self.measurements,
            judge=self.judge,
            faults=self.faults.faults,
            minority_s=self.faults.minority_s,
            load_s=self._load_s,
            cpu_s={
                "clients and proxies": _cpu_s(resource.RUSAGE_SELF),
                "nodes and judge": _cpu_s(resource.RUSAGE_CHILDREN),
            },
            ended=not self._stop.is_set(),
            trace=self.trace,
            program=self._program,
        )

    async def _load(self) -> None:
        self._epoch_ns = time.monotonic_ns()
        self.phase = "load and faults"
        self.keys.fill(self.clock())
        self._workers = self._make_workers()
        filler = Filler(self.system, self.faults, self.plan.seed)
        helpers = [asyncio.create_task(self._housekeeping()), asyncio.create_task(filler.run())]
        tasks = [asyncio.create_task(worker.run()) for worker in self._workers]
        phases = asyncio.create_task(self._phases())
        try:
            # Workers and helpers end only when they are told to, or when they fail.
            await asyncio.wait([phases, *helpers, *tasks], return_when=asyncio.FIRST_EXCEPTION)
        finally:
            self.faults.end()
            for worker in self._workers:
                worker.stopped = True
            for task in (phases, *helpers):
                task.cancel()
            ends = await asyncio.gather(phases, *helpers, *tasks, return_exceptions=True)
        for end in ends:
            if isinstance(end, Exception):
                raise end

    async def _phases(self) -> None:
        """Go through the phases, from the first fault to the last read, and stop the workers."""
        await self._inject()
        self.phase = "without faults"
        await self._repair()
        if not self._stop.is_set():
            await asyncio.sleep(self.plan.without_faults_s)
        self._load_s = (0.0, self.clock())
        self.phase = "last reads"
        await self._read_all()
        for worker in self._workers:
            worker.stopped = True
        raise _Done

    async def _inject(self) -> None:
        """Inject faults until their time is over, the program ends, or somebody stops the run."""
        plan = self.plan
        injecting = asyncio.create_task(Injector(self.faults, plan.faults).run(self.clock()))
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
            await injecting

    async def _run_program(self, command: str) -> None:
        """Run a program until it ends, its time is over, or somebody stops the run."""
        first = min((fault.start for fault in self.plan.faults), default=0.0)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(first - LEAD_S - self.clock()):
                await self._stop.wait()
        if self._stop.is_set():
            return
        program = Program(command, self.system.addresses())
        self._log(f"started: {command}")
        ends = [asyncio.create_task(x) for x in (program.ended(), self._stop.wait())]
        try:
            await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for end in ends:
                end.cancel()
            request = signal.SIGINT if self._stop.is_set() else signal.SIGTERM
            self._program = await program.stop(request, self.clock)
            self._log(f"ended with status {self._program.status}: {command}")

    async def _repair(self) -> None:
        """End all faults, and wait until every node serves and no group moves."""
        self.faults.end()
        await asyncio.gather(*(self.faults.served(node) for node in self.system.nodes))
        if self.faults.supports(FaultKind.MEMBERS):
            await members.until_settled(self.faults)
        if self.system.promises_liveness:
            self.judge.tolerance = replace(self.judge.tolerance, punctual_from=self._now())

    async def _read_all(self) -> None:
        """Wait until all keys were read for the last time."""
        self.keys.end()
        waiting, deadline = self.keys.waiting, self.clock() + LAST_READS_S
        while waiting and self.clock() < deadline:
            await asyncio.sleep(POLL_S)
            if self.keys.waiting < waiting:
                waiting, deadline = self.keys.waiting, self.clock() + LAST_READS_S
        if waiting:
            self.violation("no recovery", f"{waiting} keys cannot be read for the last time")

    def _make_workers(self) -> list[Worker]:
        plan, system = self.plan, self.system
        graceful = {fault.family for fault in plan.faults} == {"upgrade"}
        shared = Shared(
            target=system,
            keys=self.keys,
            measurements=self.measurements,
            pace=Pace(plan.rate / plan.concurrency, plan.operation_s, plan.attempt_s),
            now=self._now,
            wrong=lambda text: self.violation("a wrong answer", text),
            token=f"{plan.seed}-{time.time_ns():x}",
            failed=self.faults.check_graceful if graceful else None,
        )
        workers = []
        for number in range(plan.concurrency if plan.workloads else 0):
            draw = random.Random(f"run/{plan.seed}/worker/{number}")
            protocol = system.protocols[number % len(system.protocols)]
            workload = Workload(number, draw, self.keys, system, protocol, plan.workloads)
            workers.append(Worker(number, plan.concurrency, protocol, draw, shared, workload))
        return workers

    async def _housekeeping(self) -> None:
        """Renew keys, and look for nodes that have ended and keys that are judged."""
        while True:
            now = self.clock()
            self.keys.fill(now)
            self.keys.age(now)
            self.faults.check_alive()
            self.judge.collect()
            await asyncio.sleep(POLL_S)


def _cpu_s(who: int) -> float:
    """CPU seconds of this process or of its children (``resource.RUSAGE_...``)."""
    used = resource.getrusage(who)
    return used.ru_utime + used.ru_stime


def faults_of(seed: int, seconds: float, families: Sequence[str]) -> tuple[Fault, ...]:
    """The schedule of faults that a seed draws."""
    return tuple(nemeses.schedule(random.Random(f"run/{seed}/faults"), seconds, families))
