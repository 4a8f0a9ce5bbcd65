"""Benchmark execution: populate the keyspace, warm up and measure."""

import asyncio
import ssl
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

from raftcache.common.network_errors import describe_address_error
from raftcache.tools.errors import EXIT_UNAVAILABLE, CommandError
from raftcache.tools.http_client import describe_tls_error
from raftcache.tools.loadgen.protocols import Dialect, LoadClient, LoadRun
from raftcache.tools.loadgen.report import LoadResult
from raftcache.tools.loadgen.workload import Workload, fill_requests, requests

CONNECT_TIMEOUT_S: Final = 10.0
RESPONSE_TIMEOUT_S: Final = 30.0
"""Time without a response after which populating the keyspace is aborted."""
_FILL_CLIENTS: Final = 32


class BenchError(CommandError):
    """The benchmark cannot run. The message is suitable for display to the user."""

    code = EXIT_UNAVAILABLE


class ServerAddress(NamedTuple):
    """A server address. If ``port`` is 0, ``host`` is the path of a Unix socket."""

    host: str
    port: int
    tls: ssl.SSLContext | None = None


Addresses = Sequence[ServerAddress | tuple[str, int]]
ProgressCallback = Callable[[str, float, LoadResult], None]
"""Callback that receives the benchmark phase, the seconds remaining and the results so far."""


def no_progress(phase: str, remaining: float, report: LoadResult) -> None:
    """Ignore a progress update."""


async def measure(
    dialect: Dialect,
    addresses: Addresses,
    workload: Workload,
    clients: int,
    seconds: float,
    warm_up: float,
    progress: ProgressCallback = no_progress,
    fill_first: bool = True,
) -> LoadResult:
    """Populate the keys that the workload reads, warm up, and measure for ``seconds``.

    The ``clients`` connections are distributed round-robin over ``addresses``. ``warm_up`` is in
    seconds.

    Raises:
        BenchError: A server is unreachable or rejects a write while the keys are populated.
    """
    if workload.reads and fill_first:
        await fill(dialect, addresses, workload, progress)
    run = LoadRun(requests(workload, dialect.request), workload.pipeline, workload.pipeline)
    return await run_load(dialect.client, addresses, run, clients, seconds, warm_up, progress)


async def run_load(
    client: Callable[[LoadRun], LoadClient],
    addresses: Addresses,
    run: LoadRun,
    clients: int,
    seconds: float,
    warm_up: float = 0.0,
    progress: ProgressCallback = no_progress,
) -> LoadResult:
    """Generate load on ``clients`` connections for ``warm_up`` seconds, then measure it."""
    connected = await _connect(client, addresses, run, clients)
    await _wait("warm-up", warm_up, run, progress)
    cpu = time.process_time()
    started = time.perf_counter()
    run.report = LoadResult()
    run.recording = True
    await _wait("measuring", seconds, run, progress)
    run.recording = False
    run.stopped = True
    run.report.seconds = time.perf_counter() - started
    run.report.client_cpu_s = time.process_time() - cpu
    await asyncio.wait([each.ended for each in connected], timeout=5.0)
    return run.report


async def fill(
    dialect: Dialect,
    addresses: Addresses,
    workload: Workload,
    progress: ProgressCallback = no_progress,
) -> None:
    """Store every key of the workload. Raise ``BenchError`` if a write fails or times out."""
    depth = min(dialect.fill_pipeline, workload.keys)
    run = _SinglePassRun(fill_requests(workload, dialect.request, depth), depth)
    clients = await _connect(dialect.client, addresses, run, _FILL_CLIENTS)
    waiting = [client.ended for client in clients]
    while waiting:
        _, pending = await asyncio.wait(waiting, timeout=0.5)
        waiting = list(pending)
        progress("populating", 0.0, LoadResult())
        if waiting and time.perf_counter() - run.last_request_at > RESPONSE_TIMEOUT_S:
            for client in clients:
                client.abort()
            raise BenchError(f"failed to populate keys: no response for {RESPONSE_TIMEOUT_S:.0f} s")
    if run.report.errors:
        raise BenchError(f"failed to populate keys: {run.report.first_error}")


class _SinglePassRun(LoadRun):
    """A load run that sends each pipeline once and then stops, used to populate the keyspace."""

    def __init__(self, requests: Iterator[bytes], depth: int) -> None:
        super().__init__(requests, depth, depth)
        self._requests = requests
        self._pending = next(requests, None)
        self.last_request_at = time.perf_counter()
        self.next_request = self._pop_request

    def _pop_request(self) -> bytes:
        request = self._pending
        self.last_request_at = time.perf_counter()
        assert request is not None
        self._pending = next(self._requests, None)
        self.stopped = self._pending is None
        return request


async def _wait(phase: str, seconds: float, run: LoadRun, progress: ProgressCallback) -> None:
    started = time.perf_counter()
    end = started + seconds
    while (remaining := end - time.perf_counter()) > 0:
        await asyncio.sleep(min(remaining, 0.5))
        run.report.seconds = time.perf_counter() - started
        progress(phase, max(0.0, end - time.perf_counter()), run.report)


def parse_address(text: str) -> tuple[str, int]:
    """Parse ``HOST:PORT`` or a base URL into a host and port. Raise ``ValueError`` if invalid."""
    host, _, port = text.removeprefix("http://").rstrip("/").rpartition(":")
    if not host or not port.isdigit():
        raise ValueError(f"invalid address {text!r}: expected HOST:PORT")
    return host.strip("[]"), int(port)


async def _connect(
    client: Callable[[LoadRun], LoadClient],
    addresses: Addresses,
    run: LoadRun,
    clients: int,
) -> list[LoadClient]:
    loop = asyncio.get_running_loop()
    connected: list[LoadClient] = []
    for number in range(clients):
        host, port, tls = ServerAddress(*addresses[number % len(addresses)])
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                if port:
                    _, protocol = await loop.create_connection(
                        lambda: client(run), host, port, ssl=tls
                    )
                else:
                    _, protocol = await loop.create_unix_connection(lambda: client(run), host)
        except ssl.SSLError as error:
            run.stopped = True
            raise BenchError(f"{host}:{port}: {describe_tls_error(error)}") from None
        except (OSError, TimeoutError) as error:
            run.stopped = True
            raise BenchError(
                f"{describe_address_error(error, host, port)}\nSpecify a running node with"
                " --address, or start a local cluster with `raftcache demo`."
            ) from None
        connected.append(protocol)
    return connected
