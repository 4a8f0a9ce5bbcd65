"""The cgroup test: the large test with each node in its own cgroup, and with large requests."""

import asyncio
import contextlib
import os
import shutil
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import count, cycle, islice, repeat
from pathlib import Path
from typing import Final

from jepsen_like.live.large.cgroup import NodeCgroups, Usage
from jepsen_like.live.large.cluster import GROUPS, LargeCluster
from jepsen_like.live.large.run import MB, POLL_S, LargeRun, Scenario
from jepsen_like.live.large.uses import (
    CREATE_USER,
    PREFIX,
    SMALL_USES,
    USES,
    Command,
    Connection,
    Exchange,
    Use,
    UseError,
    encode,
)
from jepsen_like.live.lasting_command import PROTECTED, TIMEOUT_S
from jepsen_like.live.systems.raftcache_processes import format_address
from raftcache.testing.launcher import ServerProcess
from raftcache.testing.local_cluster import PYTHON, serve_command

USE_STEPS: Final = ("single", "parallel", "copy")
CGROUP_STEPS: Final = ("backup", "restart", "wipe", "stall", "connect", "burst", *USE_STEPS)
MIN_MARGIN: Final = 0.03
MIN_FILL: Final = 0.98
SAMPLE_S: Final = 0.02
HEALTH_CHECK_S: Final = 5.0
TLS_CONNECTIONS: Final = 1000
SMALL_LIMITS: Final = {
    "max_clients": 200,
    "max_memory_clients": "24mb",
    "max_batch_bytes": "8mb",
    "max_response_bytes": "8mb",
    "max_value_bytes": "1mb",
}
SMALL_CONNECTIONS: Final = 120
"""Replaces ``TLS_CONNECTIONS``, and leaves room for the other clients within ``SMALL_LIMITS``."""
MAX_HANDSHAKES: Final = 200
"""1,000 at once can block this process for over 5 s, after which a node aborts them."""
BURSTS: Final = ((200_000, 1), (20_000, 3))
"""The value size and the number of writes in each pipeline."""
STALLED_READS: Final = ((1, 200_000), (50, 4000))
"""The number and size of the values in the reply to each stalled reader."""
STALL_S: Final = 5.0
BURST_TIMEOUT_S: Final = 30.0
"""The steady pipelines are medium requests too, and take their turn behind 600 MB of writes."""
DRAIN_TIMEOUT_S: Final = 20.0
"""A small request can wait for its groups behind three scripts of several seconds each."""
_LINGERING_CLI: Final = """import signal
from raftcache.cli import main
try:
    main()
except SystemExit as exit:
    print("exit status", exit.code or 0, flush=True)
    signal.pause()"""
"""Keeps its memory after the command, so that the command coincides with every peak."""
_GET: Final = encode([("GET", f"{PROTECTED}page")])
_ROW: Final = "{:<21}{:>7}{:>9}{:>8}{:>9}{:>6}{:>9}{:>8}{:>9}"


class ContainedCluster(LargeCluster):
    """Nodes without ``max_memory``, whose ports accept both TLS and plaintext."""

    uses_tls = True

    def __init__(self, limit: int, limits: Mapping[str, object] | None = None) -> None:
        super().__init__(limit, limits)
        self.cgroups = NodeCgroups(self.nodes, limit)
        self._helpers: list[ServerProcess] = []

    async def prepare(self) -> None:
        self.cgroups.open(self.pids, SAMPLE_S)
        self._create_ca()
        self.tls_context = self._context
        self._context = None  # the other clients use plaintext
        await super().prepare()

    def settings_for_test(self, node: str) -> dict[str, object]:
        return {"tls_only": False, **self.limits}

    def commands(self, node: str) -> Sequence[Sequence[str]]:
        return [self.cgroups.command(node, serve_command(self.directory / f"{node}.toml"))]

    def run_beside(self, node: str, name: str, *arguments: str) -> Path:
        """Start Python in the cgroup of ``node``, and return the file with its output."""
        config = {"RAFTCACHE_CONFIG": str(self.directory / f"{node}.toml")}
        environment = {**os.environ, **self.environment(node), **config}
        command = self.cgroups.command(node, [*PYTHON, *arguments])
        output = self.directory / f"{node}.{name}"
        self._helpers = [each for each in self._helpers if each.poll() is None]
        self._helpers.append(ServerProcess(command, output, environment, watches_stdin=False))
        return output

    async def stop(self) -> None:
        for helper in self._helpers:
            helper.kill()
            helper.wait()
        await super().stop()
        await self.cgroups.close()


class ContainedRun(LargeRun):
    system: ContainedCluster
    header = _ROW.format(
        "step", "time s", "payload", "margin", "peak MB", "node", "helpers", "kernel", "sockets"
    )
    linger_s = 0.0

    def __init__(self, scenario: Scenario, directory: Path) -> None:
        limits = SMALL_LIMITS if scenario.small_limits else None
        super().__init__(scenario, directory, ContainedCluster(scenario.size, limits))
        self._connection_count = SMALL_CONNECTIONS if limits else TLS_CONNECTIONS
        self._uses = SMALL_USES if limits else USES
        self._connections: dict[str, list[Connection]] = {}
        self._new_keys = count(2**40)
        self._failed_before = 0
        self._highest = (0, "")

    @property
    def payload_bytes(self) -> float:
        """The size of the keys and values after the latest step."""
        return self._stored_keys * self._values.mean_payload

    async def _inject(self) -> None:
        try:
            await super()._inject()
        finally:
            for node in [*self._connections]:
                self._disconnect(node)
        peak, step = self._highest
        self._print(f"smallest margin: {1 - peak / self._scenario.size:.1%}, in {step}")

    def _steps(self) -> dict[str, Callable[[], Awaitable[None]]]:
        steps = super()._steps()
        steps["stall"] = self._stall
        steps["connect"] = self._connect
        steps["burst"] = self._burst
        for step in USE_STEPS:
            for name in self._scenario.uses:
                steps[f"{step} {name}"] = partial(self._use, step, name)
        return steps

    # -- steps

    async def _fill(self) -> None:
        system = self.system
        self._background.append(self._tasks.create_task(self._check_health()))
        await super()._fill()
        await self._run([CREATE_USER])
        for node in system.nodes:
            url = f"--url=http://{format_address(system.address(node, 'http'))}"
            output = system.run_beside(node, "status", "-c", _LINGERING_CLI, "status", url)
            await self._until("raftcache status", partial(_has_exited, output))

    async def _check_health(self) -> None:
        while True:
            for node in self.system.nodes:
                self.system.run_beside(node, "ready", "-m", "raftcache", "ready")
            await asyncio.sleep(HEALTH_CHECK_S)

    async def _stall(self) -> None:
        """Request 200 KB on many connections of each node, and never read it."""
        for values, size in STALLED_READS:
            keys = [f"{PREFIX}stall:{n}" for n in range(values)]
            await self._run(("SET", key, os.urandom(size)) for key in keys)
            for node in self.system.nodes:
                address = self.system.address(node, "resp")
                connections = self._connections.setdefault(node, [])
                for _ in range(self._connection_count):
                    connections.append(await Connection.open(address))
            request = encode([("MGET", *keys)])
            for connections in self._connections.values():
                for connection in connections:
                    connection.stall(request)
            await asyncio.sleep(STALL_S)
            for node in self.system.nodes:
                self._disconnect(node)
            await self._run(("DEL", key) for key in keys)

    async def _connect(self) -> None:
        """Read 20 KB on each TLS connection of each node. The connections stay open."""
        handshakes = asyncio.Semaphore(MAX_HANDSHAKES)

        async def connect(node: str) -> None:
            address = self.system.address(node, "resp")
            async with handshakes:
                connection = await Connection.open(address, ssl=self.system.tls_context)
            self._connections.setdefault(node, []).append(connection)
            await connection.exchange(_GET)

        await self._run([("SET", f"{PROTECTED}page", os.urandom(20_000))])
        for node in self.system.nodes:
            await self._succeed(connect(node) for _ in range(self._connection_count))

    async def _burst(self) -> None:
        """Write and then read medium values on all TLS connections at once."""
        if not self._connections:
            await self._connect()
        connections = [x for each in self._connections.values() for x in each]
        key = f"{PREFIX}burst:"
        self._bulk.timeout_s = BURST_TIMEOUT_S
        for size, depth in BURSTS:
            value = os.urandom(size)
            writes = [encode([("SET", f"{key}{n}", value)] * depth) for n in range(64)]
            await self._succeed(map(Connection.exchange, connections, cycle(writes), repeat(depth)))
            read = encode([("GET", f"{key}0")])
            await self._succeed(_expect(each.exchange(read), value) for each in connections)
        await self._run(("DEL", f"{key}{n}") for n in range(64))
        self._bulk.timeout_s = TIMEOUT_S

    async def _use(self, step: str, name: str) -> None:
        system = self.system
        leader, follower, last = await self._leader_first()
        nodes = {"single": [leader], "parallel": system.nodes, "copy": [leader, follower]}[step]
        uses = {node: self._uses[name](node) for node in nodes}
        for use in uses.values():
            if use is uses[leader] or use.keys != uses[leader].keys:
                await self._run(use.setup)
        requests = [
            partial(self._send, node, use, exchange)
            for node, use in uses.items()
            for exchange in use.exchanges()
        ]
        await self._refill()
        if step == "copy":
            await self._start_copy(last)
        pace = self._worker_context.pace
        if name == "drain":
            self._worker_context.pace = replace(
                pace, operation_timeout_s=DRAIN_TIMEOUT_S, attempt_timeout_s=DRAIN_TIMEOUT_S
            )
        await self._succeed(send() for send in requests)
        self._worker_context.pace = pace
        await self._catch_up(*system.nodes)
        await self._run(("DEL", key) for key in set().union(*(x.keys for x in uses.values())))
        await self._refill()
        ping = encode([("PING",)])
        await self._succeed(x.exchange(ping) for each in self._connections.values() for x in each)

    async def _start_copy(self, node: str) -> None:
        system = self.system

        async def has_started() -> bool:
            return system.figures.transfers > 0

        self._disconnect(node)
        async with self._stopped(node):
            await asyncio.to_thread(shutil.rmtree, system.data_dir(node))
        await self._until(f"a copy to {node}", has_started, POLL_S / 10)
        if len(system.figures.copies) >= GROUPS:
            self._fail("step incomplete", "the copy ended before the requests began")

    async def _refill(self) -> None:
        """Evictions do not show that the cache is full, because budgets move between groups."""
        full_bytes = MIN_FILL * self.system.capacity
        while sum(await self._per_group("bytes")) < full_bytes:
            keys = islice(self._new_keys, 8 * self._values.pipeline_keys)
            await self._bulk.write(keys, self._values)

    # -- requests

    async def _run(self, commands: Iterable[Command]) -> None:
        async def run() -> None:
            connection = await Connection.open(self.system.address(self._bulk.node, "resp"))
            with contextlib.closing(connection):
                await connection.run(commands)

        await self._succeed([run()])

    async def _send(self, node: str, use: Use, exchange: Exchange) -> None:
        connection = await Connection.open(self.system.address(node, use.protocol))
        with contextlib.closing(connection):
            found = use.count(await exchange(connection))
        if found != use.expected:
            raise UseError(f"{node} returned {found}, not {use.expected}")

    async def _succeed(self, requests: Iterable[Awaitable[object]]) -> None:
        """Await ``requests`` concurrently, and report the failures."""

        async def is_connected() -> bool:
            return self._bulk.is_connected

        # Thousands of requests block this process for longer than its connect timeout.
        await self._until("the steady writes to connect", is_connected, POLL_S / 10)
        errors: Counter[str] = Counter()
        for result in await asyncio.gather(*requests, return_exceptions=True):
            if isinstance(result, UseError | OSError):
                errors[str(result) or repr(result)] += 1
            elif isinstance(result, BaseException):
                raise result
        for text, times in errors.most_common(3):
            self._fail("request failed", f"({times:,}) {text}")

    def _disconnect(self, node: str) -> None:
        for connection in self._connections.pop(node, []):
            connection.close()

    # -- results

    def _check(self, seconds: float, keys_before: int) -> None:
        cgroups = self.system.cgroups
        for node in cgroups.killed():
            self._fail("killed for memory", f"a process in the cgroup of {node}")
        if cgroups.margin < MIN_MARGIN:
            self._fail("margin too small", f"below {MIN_MARGIN:.0%}")
        for text, times in self._bulk.errors.most_common(3):
            self._fail("steady write failed", f"({times:,}) {text}")
        failed = self.measurements.total.failed - self._failed_before
        self._failed_before += failed
        # The workers also send requests to a node that is stopping or starting.
        if failed and not self.phase.startswith(("restart", "wipe", "copy")):
            self._fail("small request failed", f"{failed:,} times")

    def _row(self, seconds: float) -> str:
        peak = self.system.cgroups.peak
        self.system.cgroups.peak = Usage()
        self._highest = max(self._highest, (peak.total, self.phase))
        limit = self._scenario.size
        shares = f"{self.payload_bytes / limit:.1%}", f"{1 - peak.total / limit:.1%}"
        return _ROW.format(self.phase, f"{seconds:.1f}", *shares, *(f"{x / MB:.0f}" for x in peak))


async def _expect(reply: Awaitable[object], value: bytes) -> None:
    if await reply != value:
        raise UseError("a read returned another value")


async def _has_exited(output: Path) -> bool:
    return "exit status" in await asyncio.to_thread(output.read_text)
