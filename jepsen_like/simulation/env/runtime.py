"""The simulated implementation of ``raftcache.runtime.effects.Runtime``."""

import asyncio
import contextlib
import importlib.util
import traceback
import weakref
from collections import defaultdict
from collections.abc import Callable, Coroutine, Sequence
from functools import cache, partial
from typing import TYPE_CHECKING, Any

from greenlet import getcurrent, greenlet

from jepsen_like.simulation.env.disk import SimDisk, SimSystemCalls
from jepsen_like.simulation.env.network import Network, SimListener
from jepsen_like.simulation.env.process import Process
from jepsen_like.simulation.env.scheduler import Handle, Scheduler
from jepsen_like.simulation.env.tls import SimTls
from raftcache.runtime.background import SIMULATED_STEP_S, Background
from raftcache.runtime.disk import DataFile, Disk
from raftcache.runtime.mutual_tls import Credentials, Tls
from raftcache.runtime.subprocess_worker import MessageHandler
from raftcache.runtime.threads import attempt, resolve
from raftcache.runtime.tick import TICK_BUDGET_S, Tick


def _close(coroutine: Coroutine[Any, Any, None]) -> None:
    """Close a coroutine. A finished compiled coroutine raises ``AttributeError``."""
    with contextlib.suppress(AttributeError):
        coroutine.close()


@cache
def _program_class(path: str) -> Any:
    """Load the program of a worker subprocess, such as the Lua interpreter."""
    spec = importlib.util.spec_from_file_location("worker", path)
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module.Program


_idle_programs: defaultdict[tuple[str, ...], list[Any]] = defaultdict(list)
"""Idle programs by command line. They keep no state, so all nodes share them."""


class SimWorker:
    """A ``Worker`` that runs its program in a greenlet. Each message arrives in a later tick."""

    def __init__(self, process: Process, command: tuple[str, ...]) -> None:
        self._process = process
        self._command = command
        self._running: greenlet | None = None
        self._on_message: MessageHandler | None = None
        self._delivery: Handle | None = None
        process.closers.append(lambda power: self.cancel())

    def start(self, request: bytes, on_message: MessageHandler) -> None:
        self._on_message = on_message
        self._running = greenlet(partial(_serve, self._command))
        self.reply(request)

    def reply(self, message: bytes) -> None:
        if self._running is not None:
            self._running.parent = getcurrent()
            self._delivery = self._process.call_soon(self._deliver, self._running.switch(message))

    def poll(self) -> None:
        pass

    def _deliver(self, message: bytes) -> None:
        on_message = self._on_message
        assert on_message is not None
        if not self._running:  # the greenlet has returned the result
            self._running = self._on_message = self._delivery = None
        on_message(message)

    def cancel(self) -> None:
        running = self._running
        self._running = None
        self._on_message = None
        if self._delivery is not None:
            self._delivery.cancel()
        if running:
            running.parent = getcurrent()
            running.throw()


def _serve(command: tuple[str, ...], request: bytes) -> bytes:
    """Run one request in the current greenlet, and pass each query to the parent greenlet."""
    idle = _idle_programs[command]
    program = idle.pop() if idle else _program_class(command[0])(command[1:])
    result: bytes = program(request, lambda query: getcurrent().parent.switch(query))
    if result.startswith(b"!"):
        idle.append(program)
    return result


class SimRuntime:
    """The runtime of one simulated process. All operations are no-ops after ``process.crash()``."""

    def __init__(
        self, scheduler: Scheduler, network: Network, disk: SimDisk, node: str, rate: float = 1.0
    ) -> None:
        self.process: Process = Process(scheduler, node, rate)
        self._scheduler = scheduler
        self._network = network
        self._sim_disk = disk
        self.system_calls = SimSystemCalls(disk, self.process)
        self.disk = Disk(self.system_calls)
        self.random = scheduler.make_rng(f"node/{node}/{self.process.incarnation}")
        self._jobs: dict[int, tuple[int, Callable[[], Any]]] = {}
        self._last_job_id = 0
        self.on_abort: Callable[[BaseException], None] = lambda error: None
        self.process.closers.append(self._on_crash)  # must precede the network's closer
        network.attach(self.process)
        self.call_soon = self.process.call_soon
        self.call_later = self.process.call_later
        self.future = self.process.loop.create_future
        self.now = self.process.clock.now
        self.boottime = self.process.clock.boottime
        self.wall = self.process.clock.wall
        self.simulated = True
        self.tick_overruns = 0.0
        """Probability that a step of work exhausts the time budget of its tick."""
        self._overrun_s = 0.0
        self.tick = Tick(self._tick_time, self.call_soon, self.future)
        self.background = Background(  # time must pass even while jobs are not paced
            self.now, lambda delay, run: self.call_later(max(delay, SIMULATED_STEP_S), run)
        )

    def _tick_time(self) -> float:
        """Return a time that jumps at random, because none passes within a simulated callback."""
        if self.tick_overruns and self.random.random() < self.tick_overruns:
            self._overrun_s += 2 * TICK_BUDGET_S
        return self.now() + self._overrun_s

    def cpu_time(self) -> float:
        return 0.0  # so a slowed process counts as starved

    def cpu_quota(self) -> float:
        return 1.0

    def spawn(self, coroutine: Coroutine[Any, Any, None], name: str) -> asyncio.Task[None]:
        if not self.process.alive:
            coroutine.close()
        task = self.process.loop.create_task(coroutine, name=name)
        task.add_done_callback(self._on_task_done)
        # Avoid the "never awaited" warning for coroutines that have not started when the run ends.
        weakref.finalize(task, _close, coroutine)
        return task

    def abort(self, event: str, error: BaseException, **fields: object) -> None:
        if self.process.alive:
            self._scheduler.log(self.process.name, f"aborts: {event} {fields}: {error!r}")
            self.on_abort(error)

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            details = "".join(traceback.format_exception(error))
            self._scheduler.violation(
                "unhandled exception", f"{self.process.name}: task {task.get_name()}: {details}"
            )

    def in_thread(self, function: Callable[[], Any]) -> asyncio.Future[Any]:
        """Run a blocking call off the event loop. A crash may apply any prefix of its changes."""
        future = self.process.loop.create_future()
        if self.process.alive:
            self._last_job_id += 1
            self._jobs[self._last_job_id] = (self._sim_disk.mark(), function)
            disk = self._sim_disk
            called = getattr(function, "func", function)
            only_computes = "acl" in (called.__module__ or "").split(".")
            buffered = disk.buffers_writes and called.__name__ == "write"
            seconds = disk.healthy_sync_seconds if only_computes or buffered else disk.sync_seconds
            delay = disk.random.uniform(*seconds)
            self._scheduler.call_later(delay, self._complete, self._last_job_id, future)
        return future

    def write_durably(self, file: DataFile, data: bytes, offset: int) -> asyncio.Future[None]:
        return self.in_thread(partial(file.write_durably, data, offset))

    def _complete(self, job: int, future: asyncio.Future[Any]) -> None:
        entry = self._jobs.pop(job, None)
        if entry is None:
            return
        outcome = attempt(partial(self._sim_disk.run, *entry))
        if outcome[1] is not None and not isinstance(outcome[1], Exception):
            raise outcome[1]  # raised by a test to stop the machine
        # The future's callbacks belong to the process, so they are deferred while it is paused.
        resolve(future, outcome)

    def _on_crash(self, power: bool) -> None:
        self._sim_disk.end_blocking_call()
        jobs = list(self._jobs.values())
        self._jobs.clear()
        for mark, function in jobs:
            self._sim_disk.run_interrupted(mark, function)
        if power:
            self._sim_disk.power_failure()

    def worker(
        self, program: str, arguments: Sequence[str], max_s: float, max_bytes: int
    ) -> SimWorker:
        return SimWorker(self.process, (program, *arguments))

    def tls(self, credentials: Credentials, cluster: str, node: str) -> Tls:
        return SimTls(credentials, cluster, node, self.random, self.wall)

    async def connect(
        self, host: str, port: int, factory: Callable[[], asyncio.Protocol]
    ) -> asyncio.Transport:
        return await self._network.connect(self.process, host, port, factory)

    async def resolve(self, host: str, port: int) -> None:
        self._network.resolve(host)

    async def listen(
        self, host: str, port: int, factory: Callable[[], asyncio.Protocol]
    ) -> SimListener:
        return self._network.listen(self.process, host, port, factory)

    def is_half_closed(self, sock: Any) -> bool:
        return bool(sock.fin_received or sock.lost)

    def unread_bytes(self, sock: Any) -> int:
        return int(sock.unread)

    def unsent_bytes(self, sock: Any) -> int:
        return 0  # simulated output waits in the transport

    def silence_s(self, sock: Any) -> float:
        return 0.0

    def backlog_usage(self, listener: Any) -> float:
        return 0.0  # a simulated backlog has no limit


if TYPE_CHECKING:
    from raftcache.runtime.effects import Runtime

    _check: type[Runtime] = SimRuntime  # lets the type checker verify conformance
