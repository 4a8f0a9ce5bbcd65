"""No command blocks the event loop for long, even with the largest arguments that it accepts.

The requests are generated from the command table, so new commands are covered automatically.
``HOSTILE`` adds worst cases that depend on specific syntax.
"""

import asyncio
import contextlib
import re
import socket
import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

import pytest

from raftcache.compat.memcached import MemcachedServer
from raftcache.compat.memcached.connection import COMMANDS
from raftcache.compat.memcached.parser import length_of_value
from raftcache.compat.redis.commands.spec import (
    MAX_ATOMIC_KEYS,
    MAX_DECLARED_KEYS,
    MAX_OPTION_BYTES,
    TABLE,
    CommandSpec,
)
from raftcache.compat.redis.server.server import RespServer
from raftcache.config.limits import Limits
from raftcache.server.http import HttpServer
from raftcache.server.http.endpoint import ENDPOINTS
from raftcache.server.net.context import ServerContext
from raftcache.server.net.limits import ConnectionLimiter
from tests.support.event_loop import TickMonitor, normalized_ms
from tests.support.http.wire import request
from tests.support.resp.dumps import bomb
from tests.support.resp.server import Served
from tests.support.resp.wire import command as encoded

pytestmark = pytest.mark.nightly


TARGET_MS: Final = 20.0
TOLERANCE: Final = 5.0
"""Multiple of ``TARGET_MS`` at which a test fails. Real regressions take hundreds of
milliseconds.
"""
MAX_MEMORY_BYTES: Final = 512 * 1024 * 1024
"""Maximum memory growth of the node. It includes ``max_memory_clients`` and the reserve."""
CLIENTS: Final = 20
MAX_ARGS: Final = 40_000
MAX_CONCURRENT_ARGS: Final = MAX_ARGS // CLIENTS
"""Limits a generated command that all ``CLIENTS`` send at once."""
TRIES: Final = 3
BATCH_TIME_S: Final = 0.5
"""Approximate time limit per batch, which reduces the repetitions of slow commands."""
PIPELINED_BYTES: Final = 256 * 1024
PIPELINED: Final = 200

SKIPPED: Final = (b"QUIT", b"SHUTDOWN", b"reply")
"""Commands to skip, because they close the connection or suppress its replies."""
PATTERN: Final = b"*?" * (MAX_OPTION_BYTES // 2)
FILLERS: Final = (b"1", b"9223372036854775807", PATTERN[:24])
"""Values for the arguments that are neither keys nor values."""

Shape = tuple[bytes, ...]
Shapes = Callable[[], Iterable[Shape]]
Wrap = Callable[[bytes], dict[str, bytes]]
"""A function that returns the ways to batch the given requests, by name."""
HOSTILE: Final[tuple[Shape, ...]] = (
    (b"KEYS", PATTERN),
    (b"KEYS", b"*" + b"a" * 250 + b"b*"),
    (b"KEYS", b"*" + b"?a" * 120 + b"b*"),
    (b"KEYS", b"*"),
    (b"SCAN", b"0", b"MATCH", b"*" + b"[^b]" * 120 + b"b*", b"COUNT", b"1000000000"),
    (b"SCAN", b"0", b"COUNT", b"1000000000"),
    (b"CONFIG", b"GET", *(b"*[^%c]*" % (97 + n) for n in range(26))),
    (b"CONFIG", b"GET", PATTERN),
    (b"COMMAND",),
    (b"COMMAND", b"INFO", *[b"get"] * 8_000),
    (b"CLIENT", b"KILL", *[b"TYPE", b"normal"] * 500),
    (b"CLIENT", b"LIST", b"ID", *(b"%d" % n for n in range(1000))),
    (b"CLUSTER", b"GETKEYSINSLOT", b"15891", b"1000000000"),
    (b"SET", b"f", b"1e4900"),
    (b"INCRBYFLOAT", b"f", b"1e4900"),
    (b"INCRBYFLOAT", b"g", b"0." + b"3" * 5000),
    (b"INCRBYFLOAT", b"h", b"1e-4900"),
    (b"SETRANGE", b"{t}long", b"8000000", b"x"),
    (b"APPEND", b"{t}long", b"x"),
    (b"SETBIT", b"{t}long", b"63999999", b"1"),
    (b"BITCOUNT", b"{t}long"),
    (b"BITPOS", b"{t}long", b"1"),
    (b"BITOP", b"XOR", b"{t}made", *[b"{t}long"] * 3),
    (b"DUMP", b"{t}long"),
    (b"MGET", *[b"{t}long"] * 4),
    (b"MGET", *(b"{t}%d" % n for n in range(MAX_ARGS))),
    (b"GETRANGE", b"{t}long", b"0", b"-2"),
    (b"BITOP", b"AND", b"{t}made", b"{t}long", *(b"{t}none%d" % n for n in range(1000))),
    (b"BITOP", b"NOT", b"{t}made", b"{t}long"),
    (b"COPY", b"{t}long", b"long elsewhere", b"REPLACE"),
    (b"RESTORE", b"{t}made", b"0", bomb(8_000_000), b"REPLACE"),
    (b"RESTORE", b"{t}made", b"0", bomb(8_000_000, 8), b"REPLACE"),
    (
        *(b"EVAL", b"for i = 1, 9 do redis.call('SETRANGE', KEYS[i], 7e6, 'x') end", b"9"),
        *(b"{t}made%d" % n for n in range(9)),
    ),
    (b"EVAL", b"return string.rep('x', 3e7)", b"0"),
    (b"SET", b"{t}all", bytes(range(256))),
    (b"SET", b"{t}wide", bytes(range(256)) * 256),
    (b"LCS", b"{t}all", b"{t}wide"),
    (b"LCS", b"{t}wide", b"{t}all", b"IDX"),
    (b"SETRANGE", b"{t}half", b"11000", b"x"),
    (b"LCS", b"{t}half", b"{t}half"),
    (b"SETRANGE", b"{t}thin", b"65000", b"x"),
    (b"SETRANGE", b"{t}few", b"2000", b"x"),
    (b"LCS", b"{t}thin", b"{t}few"),
    (b"LCS", b"{t}few", b"{t}thin"),
)


def shapes(command: CommandSpec, limit: int) -> Iterator[Shape]:
    """Yield invocations of ``command`` with many short arguments and with a few long ones."""
    name = command.name.upper().encode()
    for subcommand, arity in (command.subcommands or {"": command.arity}).items():
        head = (name, subcommand.encode()) if subcommand else (name,)
        min_args = abs(arity) - len(head)
        max_args = min_args if arity > 0 else min(command.max_args, limit) + 1 - len(head)
        if command.find_keys and command.keys_at[1] < 0:
            max_args = min(max_args, MAX_ATOMIC_KEYS)
        elif command.numkeys_at:
            max_args = min(max_args, 2 * (MAX_ATOMIC_KEYS if command.kind else MAX_DECLARED_KEYS))
        for filler in FILLERS:
            yield _build_args(command, head, max_args, filler, b"v")
        yield _build_args(command, head, min_args, b"1", b"v" * 1_000_000)


def all_shapes(limit: int) -> Iterable[Shape]:
    """Yield the invocations of all commands, with at most ``limit`` arguments."""
    for command in TABLE.values():
        yield from dict.fromkeys(shapes(command, limit))


def _build_args(
    command: CommandSpec, head: Shape, count: int, filler: bytes, value: bytes
) -> Shape:
    args = [*head, *([filler] * count)]
    if command.numkeys_at:
        args[1:3] = b"return #KEYS + #ARGV", b"%d" % (count // 2)
    first, last, step = command.keys_at
    keys = range(first, (last if last >= 0 else len(args) + last) + 1, step) if first else range(0)
    for index in range(len(head), len(args)):
        if index in keys or command.numkeys_at < index <= command.numkeys_at + count // 2:
            args[index] = b"{t}%d" % index
        elif index >= command.values and not command.numkeys_at:
            args[index] = value
    return tuple(args)


class ThreadedClient:
    """A client that runs in threads, off the event loop, and discards all replies.

    ``last`` is a request that makes the server close the connection.
    """

    def __init__(self, port: int, last: bytes) -> None:
        self._port = port
        self._last = last
        self._threads = ThreadPoolExecutor(CLIENTS)

    async def send(self, data: bytes, clients: int = 1) -> None:
        """Send ``data`` concurrently on ``clients`` separate connections."""
        loop = asyncio.get_running_loop()
        sent = [
            loop.run_in_executor(self._threads, self._send_and_drain, data) for _ in range(clients)
        ]
        await asyncio.gather(*sent)

    def _send_and_drain(self, data: bytes) -> None:
        with (
            contextlib.suppress(ConnectionError),  # the server may evict the client
            socket.create_connection(("127.0.0.1", self._port), timeout=600) as connection,
        ):
            connection.sendall(data)
            connection.sendall(self._last)
            while connection.recv(1 << 16):
                pass


class Ports(NamedTuple):
    """One client for each listener of a node."""

    http: ThreadedClient
    redis: ThreadedClient
    memcached: ThreadedClient


@pytest.fixture
async def ports(served: Served) -> AsyncIterator[Ports]:
    """Yield clients of a node with default limits, 30,000 short keys and 1,000 long ones."""
    node = served.node
    clients = ConnectionLimiter()
    limits = Limits()
    context = ServerContext(node, limits, clients)
    resp = context.servers["resp"] = RespServer(context, served.redis)
    memcached = MemcachedServer(context, node.metrics.front_end("memcached"))
    http = HttpServer(context, node.metrics.front_end("http"))
    client = ThreadedClient(await resp.start("127.0.0.1", 0), encoded("RESET") + encoded("QUIT"))
    for start in range(0, 30_000, 3_000):
        keys = [b"{t}%d" % number for number in range(start, start + 3_000)]
        await client.send(encoded(b"MSET", *(part for key in keys for part in (key, b"v"))))
    similar = [b"{t}" + b"a" * 1000 + b"%d" % number for number in range(1_000)]
    await client.send(encoded(b"MSET", *(part for key in similar for part in (key, b"v"))))
    await client.send(encoded("SETRANGE", "long", "8000000", "x"))
    yield Ports(
        ThreadedClient(
            await http.start("127.0.0.1", 0),
            request("GET", "/healthz", None, {"Connection": "close"}),
        ),
        client,
        ThreadedClient(await memcached.start("127.0.0.1", 0), b"quit\r\n"),
    )
    resp.close()
    memcached.close()
    http.close()


@dataclass(order=True)
class Measurement:
    """The cost of a request. ``longest_ms`` is the longest event-loop iteration of the best try."""

    longest_ms: float
    bytes: int
    label: str

    def __str__(self) -> str:
        return f"{self.longest_ms:8.1f} ms {self.bytes >> 20:5} MB  {self.label}"


def _peak_memory(reset: bool = False) -> int:
    """Return the peak resident memory of this process in bytes, resetting it first if ``reset``."""
    if reset:
        Path("/proc/self/clear_refs").write_text("5")
    found = re.search(r"VmHWM:\s+(\d+) kB", Path("/proc/self/status").read_text())
    assert found is not None
    return int(found[1]) * 1024


async def measure_request(
    client: ThreadedClient, label: str, data: bytes, clients: int = 1
) -> Measurement:
    """Measure the cost of sending ``data`` from ``clients`` concurrent clients."""
    best = float("inf")
    peak = 0
    for _ in range(TRIES):
        ticks = TickMonitor()
        before = _peak_memory(reset=True)
        with ticks.measure():
            await client.send(data, clients)
        peak = max(peak, _peak_memory() - before)
        elapsed_ms = ticks.longest_s * 1000
        best = min(best, elapsed_ms if elapsed_ms < TARGET_MS else normalized_ms(ticks.longest_s))
        if best < TOLERANCE * TARGET_MS:
            break
    return Measurement(best, peak, label)


async def measure_all_modes(
    client: ThreadedClient,
    description: str,
    data: bytes,
    wrap: Wrap,
    concurrency: Iterable[int] = (1, CLIENTS),
) -> list[Measurement]:
    """Measure a request alone, and batched from each number of clients in ``concurrency``.

    Slow requests are repeated fewer times.
    """
    started = time.monotonic()
    alone = await measure_request(client, f"{description} alone", data)
    max_count = int(BATCH_TIME_S / (time.monotonic() - started))
    found = [alone]
    for clients in concurrency:
        count = max(1, min(PIPELINED, PIPELINED_BYTES // len(data), max_count) // clients)
        for name, sent in wrap(data * count).items():
            label = f"{description} x {count} in a {name}, {clients} clients"
            if (sent, clients) != (data, 1):
                found.append(await measure_request(client, label, sent, clients))
    return found


def pipeline(data: bytes) -> dict[str, bytes]:
    return {"pipeline": data}


def pipeline_and_transaction(data: bytes) -> dict[str, bytes]:
    return {"pipeline": data, "transaction": encoded("MULTI") + data + encoded("EXEC")}


def check(found: list[Measurement], tolerance: float = TOLERANCE) -> None:
    """Assert that no event-loop iteration and no memory peak exceeds its budget."""
    worst = "\n".join(map(str, sorted(found, reverse=True)[:25]))
    assert max(found).longest_ms < tolerance * TARGET_MS, f"longest event-loop iterations:\n{worst}"
    found.sort(key=lambda each: -each.bytes)
    worst = "\n".join(map(str, found[:25]))
    assert found[0].bytes < MAX_MEMORY_BYTES, f"highest memory peaks:\n{worst}"


@pytest.mark.parametrize(
    ("shapes_of", "concurrency"),
    [
        pytest.param(lambda: HOSTILE, (1, CLIENTS), id="hostile"),
        pytest.param(lambda: all_shapes(MAX_ARGS), (1,), id="one client"),
        pytest.param(lambda: all_shapes(MAX_CONCURRENT_ARGS), (CLIENTS,), id="many clients"),
    ],
)
async def test_redis_commands_stay_within_budget(
    ports: Ports, shapes_of: Shapes, concurrency: tuple[int, ...]
) -> None:
    found: list[Measurement] = []
    for shape in shapes_of():
        if not any(arg in shape for arg in SKIPPED):
            label = f"{b' '.join(shape)[:60]!r} ({len(shape)} arguments)"
            data = encoded(*shape)
            found += await measure_all_modes(
                ports.redis, label, data, pipeline_and_transaction, concurrency
            )
    check(found)


def memcached_commands() -> Iterator[bytes]:
    """Yield every memcached command with its minimum and maximum number of keys or numbers."""
    for name, kind in COMMANDS.items():
        for arg in (b"long", b"1000000"):
            for count in {kind.min_args, kind.max_args or 5000}:
                args = [name, *([b"long"] + [arg] * count)[: count - 1]]
                size = length_of_value(args)
                value = b"" if size is None else b"v" * size + b"\r\n"
                yield b" ".join(args) + b"\r\n" + value


async def test_memcached_commands_stay_within_budget(ports: Ports) -> None:
    found: list[Measurement] = []
    for data in memcached_commands():
        found += await measure_all_modes(ports.memcached, repr(data[:60]), data, pipeline)
    check(found)


def http_requests() -> Iterator[bytes]:
    """Yield expensive requests, and one for every endpoint without path parameters."""
    json = {"Content-Type": "application/json"}
    reads = b"[%b]" % b",".join([b'{"op":"get","key":"long"}'] * 10_000)
    yield request("POST", "/v1/batch", reads, json)
    yield request("POST", "/v1/batch", b"[%b]" % b",".join([reads[1:-1]] * 10), json)
    yield request("POST", "/v1/commands", b'["MGET"%b]' % (b',"{t}1"' * 10_000), json)
    yield request("GET", "/v1/keys/long", None, {})
    head = b"PUT /v1/keys/new HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n"
    yield head + b"1\r\nx\r\n" * 200_000 + b"0\r\n\r\n"
    for each in ENDPOINTS:
        if "{" not in each.path:
            yield request(each.method, each.path, None if each.method == "GET" else b"", {})


async def test_http_requests_stay_within_budget(
    ports: Ports, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Otherwise, a pipeline of usage reports takes most of a minute.
    monkeypatch.setattr("raftcache.cluster.usage.reporter.INTERVAL_S", 0.005)
    found: list[Measurement] = []
    for data in http_requests():
        found += await measure_all_modes(ports.http, repr(data[:40]), data, pipeline)
    # Unlike uvloop, asyncio's transports copy a 32 MB response several times.
    check(found, 3 * TOLERANCE)
