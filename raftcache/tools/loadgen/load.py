"""Running a load: fill the key space, warm up, measure."""

from __future__ import annotations

import asyncio
import ssl
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

from raftcache.runtime.addresses import why_not
from raftcache.tools.http_client import why_tls_failed
from raftcache.tools.loadgen.protocols import Client, Dialect, Run
from raftcache.tools.loadgen.report import Report
from raftcache.tools.loadgen.workload import Workload, filling, requests

CONNECT_TIMEOUT_S: Final = 10.0
ANSWER_TIMEOUT_S: Final = 30.0
"""Filling is given up when no answer came for so long."""
_FILLING_CLIENTS: Final = 32


class BenchError(Exception):
    """The load cannot run; the message says why."""


class Address(NamedTuple):
    """A server. Port 0: the ``host`` is the path of a Unix socket."""

    host: str
    port: int
    tls: ssl.SSLContext | None = None


Addresses = Sequence[Address | tuple[str, int]]
Progress = Callable[[str, float, Report], None]
"""(phase, seconds left, report so far)."""


def no_progress(phase: str, left: float, report: Report) -> None:
    """Show nothing."""


async def measure(
    dialect: Dialect,
    addresses: Addresses,
    workload: Workload,
    clients: int,
    seconds: float,
    warm_up: float,
    progress: Progress = no_progress,
    fill_first: bool = True,
) -> Report:
    """Store the keys that the workload reads, warm up, measure. Clients are spread over
    ``addresses``.

    Raises:
        BenchError: a server cannot be reached, or refuses to be filled.
    """
    if workload.reads and fill_first:
        await fill(dialect, addresses, workload, progress)
    closing = dialect.closing(workload.name)
    pieces = requests(workload, dialect.request, closing)
    depth = workload.pipeline
    run = Run(pieces, depth, depth + bool(closing), only_reads=workload.name == "get")
    return await keep_busy(dialect.client, addresses, run, clients, seconds, warm_up, progress)


async def keep_busy(
    client: Callable[[Run], Client],
    addresses: Addresses,
    run: Run,
    clients: int,
    seconds: float,
    warm_up: float = 0.0,
    progress: Progress = no_progress,
) -> Report:
    """Send the requests of ``run`` through so many connections, each made by ``client``."""
    connected = await _connect(client, addresses, run, clients)
    await _wait("warm-up", warm_up, run, progress)
    cpu, started = time.process_time(), time.perf_counter()
    run.report, run.counting = Report(), True
    await _wait("measuring", seconds, run, progress)
    run.counting, run.stopped = False, True
    run.report.seconds = time.perf_counter() - started
    run.report.client_cpu_s = time.process_time() - cpu
    await asyncio.wait([each.ended for each in connected], timeout=5.0)
    return run.report


async def fill(
    dialect: Dialect,
    addresses: Addresses,
    workload: Workload,
    progress: Progress = no_progress,
) -> None:
    """Store every key of the workload. ``BenchError`` when a server refuses one."""
    depth = min(dialect.fill_pipeline, workload.keys)
    run = _Once(filling(workload, dialect.request, depth), depth)
    ends = await _connect(dialect.client, addresses, run, _FILLING_CLIENTS)
    waiting = [client.ended for client in ends]
    while waiting:
        _, pending = await asyncio.wait(waiting, timeout=0.5)
        waiting = list(pending)
        progress("filling", 0.0, Report())
        if waiting and time.perf_counter() - run.taken_at > ANSWER_TIMEOUT_S:
            for client in ends:
                client.abort()
            raise BenchError(f"filling: no answer for {ANSWER_TIMEOUT_S:.0f} s")
    if run.report.errors:
        raise BenchError(f"filling: {run.report.first_error}")


class _Once(Run):
    """A load that ends when every request was sent once."""

    def __init__(self, requests: Iterator[bytes], depth: int) -> None:
        super().__init__(requests, depth, depth)
        self._requests = requests
        self._following = next(requests, None)
        self.taken_at = time.perf_counter()
        self.next_request = self._take

    def _take(self) -> bytes:
        request = self._following
        self.taken_at = time.perf_counter()
        assert request is not None
        self._following = next(self._requests, None)
        self.stopped = self._following is None
        return request


async def _wait(phase: str, seconds: float, run: Run, progress: Progress) -> None:
    started = time.perf_counter()
    end = started + seconds
    while (left := end - time.perf_counter()) > 0:
        await asyncio.sleep(min(left, 0.5))
        run.report.seconds = time.perf_counter() - started
        progress(phase, max(0.0, end - time.perf_counter()), run.report)


def address(text: str) -> tuple[str, int]:
    """Host and port of ``HOST:PORT`` or a base URL; ``ValueError`` when that is neither."""
    host, _, port = text.removeprefix("http://").rstrip("/").rpartition(":")
    if not host or not port.isdigit():
        raise ValueError(f"{text!r} is not HOST:PORT")
    return host.strip("[]"), int(port)


async def _connect(
    client: Callable[[Run], Client],
    addresses: Addresses,
    run: Run,
    clients: int,
) -> list[Client]:
    loop = asyncio.get_running_loop()
    connected: list[Client] = []
    for number in range(clients):
        host, port, tls = Address(*addresses[number % len(addresses)])
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                if port:
                    _, made = await loop.create_connection(lambda: client(run), host, port, ssl=tls)
                else:
                    _, made = await loop.create_unix_connection(lambda: client(run), host)
        except ssl.SSLError as error:
            run.stopped = True
            raise BenchError(f"{host}:{port}: {why_tls_failed(error)}") from None
        except (OSError, TimeoutError) as error:
            run.stopped = True
            raise BenchError(
                f"{why_not(error, host, port)}\nis a cluster running? `raftcache"
                " demo` starts one on this machine; --address says where another one is"
            ) from None
        connected.append(made)
    return connected
