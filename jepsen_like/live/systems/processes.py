"""Base class for systems whose nodes are local child processes.

A subclass of ``ProcessSystem`` defines the processes of a node (``commands``) and its readiness
check (``is_serving``). The processes are started by ``raftcache.testing.launcher``, so they never
outlive the run, even if the run is killed with SIGKILL.
"""

import asyncio
import os
import shutil
import signal
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

import jepsen_like
import raftcache
from jepsen_like.live.system import FaultKind, Network, StartError, Usage
from jepsen_like.live.systems import usage_probe
from jepsen_like.live.systems.machine_faults import MachineFaults
from raftcache.testing.launcher import STOP_TIMEOUT_S, ServerProcess, log_tail

START_TIMEOUT_S: Final = 120.0
POLL_INTERVAL_S: Final = 0.05
PROCESS_FAULTS: Final = frozenset(
    {FaultKind.KILL, FaultKind.PAUSE, FaultKind.RESTART, FaultKind.WIPE}
)
"""Kinds of faults that can be injected into any system whose nodes are local child processes."""
_SOURCE_ROOTS: Final = dict.fromkeys(
    str(Path(file).parents[1]) for file in (raftcache.__file__, jepsen_like.__file__)
)
_PYTHON_PATH: Final = os.pathsep.join(filter(None, [*_SOURCE_ROOTS, os.environ.get("PYTHONPATH")]))
"""``PYTHONPATH`` for node processes, so that they import the same source tree as this process."""


class ProcessSystem:
    """A system of ``count`` nodes named ``n1`` to ``nN``.

    Each node has its data in ``data/NODE`` and its log in ``NODE.log``. ``spares`` is the number of
    additional nodes that are not started initially.
    """

    programs: Mapping[str, str] = {}
    """Required executables, mapped to the Debian packages that provide them."""
    services: Sequence[str] = ()
    """Names of the ports on which every node listens, such as ``peer``."""
    operations: frozenset[str]
    guarantees_liveness = True
    staleness_ms: Mapping[str, tuple[int, ...]] = {}
    ttl_slack_ms = 0.0
    ttl_drift = 0.0

    def __init__(
        self, count: int, network: Network, machine: MachineFaults | None = None, spares: int = 0
    ) -> None:
        """Initialize the system. Raise ``StartError`` if a required executable is missing."""
        if (missing := missing_program(self.programs)) is not None:
            raise StartError(missing)
        self.machines = node_names(count + spares)
        self.nodes = self.machines[:count]
        self.replicas: tuple[tuple[str, ...], ...] = (self.nodes,)
        self.tolerated_losses = (count - 1) // 2
        self.directory = Path()
        """Absolute path of the directory for all node files. Set before ``prepare`` is called."""
        self.machine = machine
        self.network = network
        self._processes: dict[str, list[ServerProcess]] = {}
        self._paused: set[str] = set()

    # -- hooks for subclasses

    async def prepare(self) -> None:
        """Write the files that the nodes need. Called after the network has been opened."""

    def commands(self, node: str) -> Sequence[Sequence[str]]:
        """Return the command line of each process of ``node``."""
        raise NotImplementedError

    def environment(self, node: str) -> Mapping[str, str]:
        """Return additional environment variables for the processes of ``node``."""
        return {}

    async def is_serving(self, node: str) -> bool:
        """Return whether ``node`` is serving and has caught up. Return False while it is down."""
        raise NotImplementedError

    # -- implementation of ``System``

    def data_dir(self, node: str) -> Path:
        return self.directory / "data" / node

    async def start(self, directory: Path) -> None:
        self.directory = directory
        await self.network.open(self.machines, self.services)
        for node in self.machines:
            self.data_dir(node).mkdir(parents=True, exist_ok=True)
        if self.machine is not None:
            self.machine.prepare(directory, {node: self.data_dir(node) for node in self.machines})
        await self.prepare()
        for node in self.nodes:
            await self.launch(node)
        await self.wait_until_ready()

    async def wait_until_ready(self) -> None:
        """Wait until every node is ready. Raise ``StartError`` if one exits or times out."""
        deadline = asyncio.get_running_loop().time() + START_TIMEOUT_S
        pending = list(self.nodes)
        while pending := [node for node in pending if not await self.is_serving(node)]:
            for node in pending:
                if not self.running(node):
                    raise StartError(f"{node} failed to start:\n{log_tail(self.log_file(node))}")
            if asyncio.get_running_loop().time() > deadline:
                tail = log_tail(self.log_file(pending[0]))
                raise StartError(f"{pending[0]} did not become ready:\n{tail}")
            await asyncio.sleep(POLL_INTERVAL_S)

    async def stop(self) -> None:
        await asyncio.gather(*(self.terminate(node) for node in self.machines))
        if self.machine is not None:
            await self.machine.close()
        await self.network.close()

    def addresses(self) -> Mapping[str, str]:
        variables = {
            "http": ("RAFTCACHE_URLS", "http://{}:{}"),
            "resp": ("RAFTCACHE_RESP", "{}:{}"),
            "memcached": ("RAFTCACHE_MEMCACHED", "{}:{}"),
        }
        return {
            variable: ",".join(
                template.format(*self.network.client(x, service)) for x in self.machines
            )
            for service, (variable, template) in variables.items()
            if service in self.services
        }

    def running(self, node: str) -> bool:
        processes = self._processes.get(node, [])
        return bool(processes) and all(process.poll() is None for process in processes)

    def pids(self, node: str) -> list[int]:
        """Return the IDs of the node's live processes."""
        return [x.pid for x in self._processes.get(node, []) if x.poll() is None]

    async def ready(self, node: str) -> bool:
        return self.running(node) and node not in self._paused and await self.is_serving(node)

    async def launch(self, node: str) -> None:
        if self.running(node):
            return
        await self.kill(node)  # some of its processes may still be running
        environment = os.environ | {"PYTHONPATH": _PYTHON_PATH} | dict(self.environment(node))
        if self.machine is not None:
            environment |= self.machine.environment(node)
        self._processes[node] = [
            self._spawn(node, self.network.command(node, command), environment)
            for command in self.commands(node)
        ]

    def _spawn(
        self, node: str, command: Sequence[str], environment: Mapping[str, str]
    ) -> ServerProcess:
        log = self.log_file(node)
        return ServerProcess(
            command, log, environment, directory=self.directory, watches_stdin=False
        )

    async def kill(self, node: str) -> None:
        self._signal(node, signal.SIGKILL)
        self._paused.discard(node)
        await self._wait_for_exit(node)

    async def terminate(self, node: str) -> None:
        self._signal(node, signal.SIGTERM)
        await self.resume(node)
        try:
            async with asyncio.timeout(STOP_TIMEOUT_S):
                await self._wait_for_exit(node)
        except TimeoutError:
            await self.kill(node)

    async def pause(self, node: str) -> None:
        if self.running(node):
            self._paused.add(node)
            self._signal(node, signal.SIGSTOP)

    async def resume(self, node: str) -> None:
        self._paused.discard(node)
        self._signal(node, signal.SIGCONT)

    async def wipe(self, node: str) -> None:
        shutil.rmtree(self.data_dir(node), ignore_errors=True)
        self.data_dir(node).mkdir(parents=True, exist_ok=True)

    def log_file(self, node: str) -> Path:
        return self.directory / f"{node}.log"

    async def usage(self, node: str) -> Usage | None:
        found = await asyncio.to_thread(
            usage_probe.measure, self.pids(node), str(self.data_dir(node))
        )
        return None if found is None else Usage(*found)

    def _signal(self, node: str, signum: signal.Signals) -> None:
        for process in self._processes.get(node, []):
            process.send_signal(signum)

    async def _wait_for_exit(self, node: str) -> None:
        for process in self._processes.get(node, []):
            while process.poll() is None:  # noqa: ASYNC110  (no event signals the child's exit)
                await asyncio.sleep(0.005)

    # -- optional faults; the first three require ``machine``

    async def slow_disk(self, node: str, seconds: float) -> None:
        assert self.machine is not None
        await self.machine.slow(node, self.pids(node), seconds)

    async def fill_disk(self, node: str, full: bool) -> None:
        assert self.machine is not None
        self.machine.fill(node, full)

    async def shift_clock(self, node: str, seconds: float) -> None:
        assert self.machine is not None
        self.machine.shift(node, seconds)

    async def transfer(self, group: int, target: str | None) -> None:
        """Transfer leadership. Subclasses that support ``FaultKind.TRANSFER`` override this."""
        raise NotImplementedError

    def supports(self, protocol: str, op: str) -> bool:
        del protocol
        return op in self.operations

    async def leaders(self) -> list[str]:
        return []

    def evicts(self, key: str) -> bool:
        del key
        return False


def node_names(count: int) -> tuple[str, ...]:
    return tuple(f"n{i + 1}" for i in range(count))


def missing_program(programs: Mapping[str, str]) -> str | None:
    """Return an error message for the first missing program, or None if all are installed."""
    for program, package in programs.items():
        if shutil.which(program) is None:
            return f"{program} is not installed (Debian: apt-get install {package})"
    return None
