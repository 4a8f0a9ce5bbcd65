"""Nodes as child processes: what all systems have in common that run on this machine.

A system derives from ``ProcessSystem`` and says which processes a node consists of (``commands``)
and when it serves (``serves``). Nodes never outlive the run, however it ends: they are started with
a parent-death signal, which the kernel sends even if the run is ended by SIGKILL.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import os
import shutil
import signal
import subprocess
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import jepsen_like
import raftcache
from jepsen_like.live.system import FaultKind, Network, StartError
from jepsen_like.live.systems.machine_faults import Machine

START_TIMEOUT_S: Final = 120.0
STOP_TIMEOUT_S: Final = 15.0
POLL_S: Final = 0.05
PROCESS_FAULTS: Final = frozenset(
    {FaultKind.KILL, FaultKind.PAUSE, FaultKind.RESTART, FaultKind.WIPE}
)
"""Faults that this class supports for any node."""
_PR_SET_PDEATHSIG: Final = 1
_libc: Final = ctypes.CDLL(None, use_errno=True)
_IMPORTED: Final = dict.fromkeys(
    str(Path(file).parents[1]) for file in (raftcache.__file__, jepsen_like.__file__)
)
_PYTHON_PATH: Final = os.pathsep.join(filter(None, [*_IMPORTED, os.environ.get("PYTHONPATH")]))
"""Lets nodes in Python run the code that is imported here."""


class ProcessSystem:
    """A system of ``count`` nodes, ``n1`` to ``nN``, each with data in ``data/NODE`` and a log
    ``NODE.log``. ``spares``: further machines, on which no node is started at first."""

    programs: Mapping[str, str] = {}
    """Programs that are needed, and the Debian packages that contain them."""
    services: Sequence[str] = ()
    """The ports that every node has on the network."""
    operations: frozenset[str]
    promises_liveness = True
    staleness_ms: Mapping[str, tuple[int, ...]] = {}
    ttl_slack_ms = 0.0
    ttl_drift = 0.0

    def __init__(
        self, count: int, network: Network, machine: Machine | None = None, spares: int = 0
    ) -> None:
        """``StartError`` when a program is missing."""
        if (missing := missing_program(self.programs)) is not None:
            raise StartError(missing)
        self.machines = names(count + spares)
        self.nodes = self.machines[:count]
        self.replicas: tuple[tuple[str, ...], ...] = (self.nodes,)
        self.tolerated_losses = (count - 1) // 2
        self.directory = Path()
        """Absolute path of the files of all nodes; set before ``prepare`` is called."""
        self.machine = machine
        self._network = network
        self._processes: dict[str, list[subprocess.Popen[bytes]]] = {}
        self._paused: set[str] = set()

    @property
    def network(self) -> Network:
        """Implements ``System.network``."""
        return self._network

    # -- to be implemented by a system

    async def prepare(self) -> None:
        """Write the files that the nodes need. The network is open already."""

    def commands(self, node: str) -> Sequence[Sequence[str]]:
        """The command line of each process of a node."""
        raise NotImplementedError

    def environment(self, node: str) -> Mapping[str, str]:
        """Environment variables of a node's processes, added to those of the run."""
        return {}

    async def serves(self, node: str) -> bool:
        """Whether the node serves and has all data that it should have; false while it is down."""
        raise NotImplementedError

    # -- implementation of ``System``

    def data(self, node: str) -> Path:
        """The data directory of a node."""
        return self.directory / "data" / node

    async def start(self, directory: Path) -> None:
        """Implements ``System.start``."""
        self.directory = directory
        await self._network.open(self.machines, self.services)
        for node in self.machines:
            self.data(node).mkdir(parents=True, exist_ok=True)
        if self.machine is not None:
            self.machine.prepare(directory, {node: self.data(node) for node in self.machines})
        await self.prepare()
        for node in self.nodes:
            await self.launch(node)
        await self.wait_until_served()

    async def wait_until_served(self) -> None:
        """Wait until every node serves. ``StartError`` when one ends, or takes too long."""
        deadline = asyncio.get_running_loop().time() + START_TIMEOUT_S
        waiting = list(self.nodes)
        while waiting:
            waiting = [node for node in waiting if not await self.serves(node)]
            for node in waiting:
                if not self.running(node):
                    raise StartError(f"{node} did not start:\n{self.log_tail(node)}")
            if waiting and asyncio.get_running_loop().time() > deadline:
                raise StartError(f"{waiting[0]} does not serve:\n{self.log_tail(waiting[0])}")
            if waiting:
                await asyncio.sleep(POLL_S)

    async def stop(self) -> None:
        """Implements ``System.stop``."""
        await asyncio.gather(*(self.terminate(node) for node in self.machines))
        if self.machine is not None:
            await self.machine.close()
        await self._network.close()

    def addresses(self) -> Mapping[str, str]:
        """Implements ``System.addresses`` for the services of clients."""
        named = {
            "http": ("RAFTCACHE_URLS", "http://{}:{}"),
            "resp": ("RAFTCACHE_RESP", "{}:{}"),
            "memcached": ("RAFTCACHE_MEMCACHED", "{}:{}"),
        }
        return {
            variable: ",".join(
                form.format(*self._network.client(x, service)) for x in self.machines
            )
            for service, (variable, form) in named.items()
            if service in self.services
        }

    def running(self, node: str) -> bool:
        """Whether all processes of a node exist, also if they are paused."""
        processes = self._processes.get(node, [])
        return bool(processes) and all(process.poll() is None for process in processes)

    def pids(self, node: str) -> list[int]:
        """The ids of a node's processes that exist."""
        return [x.pid for x in self._processes.get(node, []) if x.poll() is None]

    async def ready(self, node: str) -> bool:
        """Implements ``System.ready``."""
        return self.running(node) and node not in self._paused and await self.serves(node)

    async def launch(self, node: str) -> None:
        """Implements ``System.launch``."""
        if self.running(node):
            return
        await self.kill(node)  # some of several processes may still run
        environment = os.environ | {"PYTHONPATH": _PYTHON_PATH} | dict(self.environment(node))
        if self.machine is not None:
            environment |= self.machine.environment(node)
        processes = []
        with (self.directory / f"{node}.log").open("ab") as log:
            for command in self.commands(node):
                processes.append(
                    subprocess.Popen(  # noqa: ASYNC220  (forks in less than a millisecond)
                        self._network.command(node, command),
                        stdin=subprocess.DEVNULL,
                        stdout=log,
                        stderr=log,
                        env=environment,
                        cwd=self.directory,
                        # Its own process group, so that Ctrl-C ends the run only.
                        process_group=0,
                        preexec_fn=die_with(os.getpid()),
                    )
                )
        self._processes[node] = processes

    async def kill(self, node: str) -> None:
        """SIGKILL."""
        self._signal(node, signal.SIGKILL)
        self._paused.discard(node)
        await self._gone(node)

    async def terminate(self, node: str) -> None:
        """SIGTERM, and SIGKILL if that takes too long."""
        self._signal(node, signal.SIGTERM)
        await self.resume(node)
        try:
            async with asyncio.timeout(STOP_TIMEOUT_S):
                await self._gone(node)
        except TimeoutError:
            await self.kill(node)

    async def pause(self, node: str) -> None:
        """SIGSTOP."""
        if self.running(node):
            self._paused.add(node)
            self._signal(node, signal.SIGSTOP)

    async def resume(self, node: str) -> None:
        """SIGCONT."""
        self._paused.discard(node)
        self._signal(node, signal.SIGCONT)

    async def wipe(self, node: str) -> None:
        """Empty the data directory of a node."""
        shutil.rmtree(self.data(node), ignore_errors=True)
        self.data(node).mkdir(parents=True, exist_ok=True)

    def log_tail(self, node: str, lines: int = 12) -> str:
        """The last lines of a node's log."""
        with contextlib.suppress(OSError):
            text = (self.directory / f"{node}.log").read_text(errors="replace")
            return "\n".join(text.splitlines()[-lines:])
        return ""

    def _signal(self, node: str, number: signal.Signals) -> None:
        for process in self._processes.get(node, []):
            # The whole process group, since the command may be a wrapper (``nsenter``).
            with contextlib.suppress(ProcessLookupError):
                if process.poll() is None:
                    os.killpg(process.pid, number)

    async def _gone(self, node: str) -> None:
        for process in self._processes.get(node, []):
            while process.poll() is None:  # noqa: ASYNC110  (the end of a child is not signalled)
                await asyncio.sleep(0.005)

    # -- faults that not every system supports. The first three need ``machine``.

    async def slow_disk(self, node: str, seconds: float) -> None:
        """Implements ``System.slow_disk``."""
        assert self.machine is not None
        await self.machine.slow(node, self.pids(node), seconds)

    async def fill_disk(self, node: str, full: bool) -> None:
        """Implements ``System.fill_disk``."""
        assert self.machine is not None
        self.machine.fill(node, full)

    async def shift_clock(self, node: str, seconds: float) -> None:
        """Implements ``System.shift_clock``."""
        assert self.machine is not None
        self.machine.shift(node, seconds)

    async def transfer(self, group: int, target: str | None) -> None:
        raise NotImplementedError

    def supports(self, protocol: str, op: str) -> bool:
        """Implements ``System.supports``."""
        del protocol
        return op in self.operations

    async def leaders(self) -> list[str]:
        return []

    def evicts(self, key: str) -> bool:
        del key
        return False


def names(count: int) -> tuple[str, ...]:
    """The names of so many nodes."""
    return tuple(f"n{i + 1}" for i in range(count))


def missing_program(programs: Mapping[str, str]) -> str | None:
    """Which of these programs (name -> Debian package) is missing, in words; ``None``: none."""
    for program, package in programs.items():
        if shutil.which(program) is None:
            return f"there is no {program} (Debian: apt-get install {package})"
    return None


def die_with(parent: int) -> Callable[[], Any]:
    """A ``preexec_fn``: the child is killed when its parent, this process, ends."""

    def prepare() -> None:
        _libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
        if os.getppid() != parent:
            os._exit(1)

    return prepare
