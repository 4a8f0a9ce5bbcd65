"""A memory cgroup of version 1 or 2, and the memory that counts toward its *margin*.

The margin is the limit minus the peak of the resident memory, kernel memory and socket buffers.
The page cache does not count, because the kernel reclaims it, but the node's mapped code does.
"""

import asyncio
import contextlib
import os
import threading
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from jepsen_like.live.system import StartError

REMOVAL_TIMEOUT_S: Final = 10.0
_V2_KERNEL_PARTS: Final = ("kernel_stack", "pagetables", "percpu", "slab")
"""Replace ``kernel`` before Linux 5.18."""


class Usage(NamedTuple):
    """Sizes in bytes. ``total`` is first, so that ``max`` finds the peak."""

    total: int = 0
    node: int = 0
    helpers: int = 0
    """The other processes."""
    kernel: int = 0
    sockets: int = 0


class Cgroup:
    """With version 1, a child of this process's cgroup.

    With version 2, it is a child of the root, since no other may have both processes and children.
    """

    def __init__(self, name: str, root: Path = Path("/")) -> None:
        self._root = root
        mount = root / "sys/fs/cgroup"
        self._is_v2 = True
        self.path = mount / name
        for line in (root / "proc/self/cgroup").read_text().splitlines():
            _, controllers, own = line.split(":", 2)
            if "memory" in controllers.split(","):
                self._is_v2 = False
                self.path = mount / "memory" / own.lstrip("/") / name

    def create(self, limit: int) -> None:
        """Create the cgroup without swap, or raise ``StartError``."""
        try:
            self.path.mkdir()
            if self._is_v2:
                (self.path.parent / "cgroup.subtree_control").write_text("+memory")
                self._write("memory.max", limit)
                with contextlib.suppress(OSError):  # the kernel has no swap
                    self._write("memory.swap.max", 0)
            else:
                self._write("memory.limit_in_bytes", limit)
                self._write("memory.swappiness", 0)
                self._write("memory.kmem.tcp.limit_in_bytes", 2**40)  # only starts the accounting
        except OSError as error:
            self.remove()
            raise StartError(f"cannot create a memory cgroup, which needs root: {error}") from None

    def remove(self) -> bool:
        """Return whether the cgroup is gone, which it is not while it has processes."""
        with contextlib.suppress(OSError):
            self.path.rmdir()
        return not self.path.exists()

    def command(self, command: Sequence[str]) -> list[str]:
        """Return a command that runs ``command`` in this cgroup."""
        return ["sh", "-c", 'echo 0 > "$0" && exec "$@"', str(self.path / "cgroup.procs"), *command]

    @property
    def kills(self) -> int:
        name = "memory.events" if self._is_v2 else "memory.oom_control"
        return _fields(self.path / name)["oom_kill"]

    def measure(self, pid: int) -> Usage:
        """Return the usage, with the peak of the node ``pid`` since the previous call.

        Raises:
            OSError: The node has exited.
        """
        process = self._root / "proc" / str(pid)
        before = _fields(process / "status")
        stat = _fields(self.path / "memory.stat")
        after = _fields(process / "status")
        if "VmHWM" not in after:
            raise ProcessLookupError(pid)
        (process / "clear_refs").write_text("5")  # resets VmHWM
        if self._is_v2:
            anonymous = stat["anon"]
            kernel = stat.get("kernel") or sum(stat.get(name, 0) for name in _V2_KERNEL_PARTS)
            sockets = stat["sock"]
        else:
            anonymous = stat["rss"]
            kernel = int((self.path / "memory.kmem.usage_in_bytes").read_text())
            sockets = int((self.path / "memory.kmem.tcp.usage_in_bytes").read_text())
        node = 1024 * after["VmHWM"]
        node_anonymous = 1024 * max(before["RssAnon"], after["RssAnon"])
        helpers = max(0, anonymous + stat["shmem"] - node_anonymous)
        return Usage(node + helpers + kernel + sockets, node, helpers, kernel, sockets)

    def _write(self, name: str, value: int) -> None:
        (self.path / name).write_text(str(value))


class NodeCgroups:
    """One cgroup of ``limit`` bytes per node. It outlasts the node's restarts."""

    def __init__(self, nodes: Sequence[str], limit: int) -> None:
        self.limit = limit
        self.peak = Usage()
        """The highest usage of any cgroup since this was last reset."""
        self._cgroups = {node: Cgroup(f"raftcache-{os.getpid()}-{node}") for node in nodes}
        self._killed: set[str] = set()
        self._closed = threading.Event()

    def open(self, pids: Callable[[str], Sequence[int]], interval_s: float) -> None:
        """Create the cgroups or raise ``StartError``, and sample them until ``close``."""
        for cgroup in self._cgroups.values():
            cgroup.create(self.limit)
        threading.Thread(target=self._sample, args=(pids, interval_s), daemon=True).start()

    def command(self, node: str, command: Sequence[str]) -> list[str]:
        return self._cgroups[node].command(command)

    @property
    def margin(self) -> float:
        """The share of the limit that remained at ``peak``."""
        return 1 - self.peak.total / self.limit

    def killed(self) -> list[str]:
        """Return the nodes in whose cgroups the OOM killer struck, also after ``close``.

        The kernel's counter excludes the signals that the harness sends.
        """
        for node, cgroup in self._cgroups.items():
            if cgroup.path.exists() and cgroup.kills:
                self._killed.add(node)
        return sorted(self._killed)

    async def close(self) -> None:
        self._closed.set()
        self.killed()  # the counters disappear with the cgroups
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(REMOVAL_TIMEOUT_S):
                for cgroup in self._cgroups.values():
                    while not cgroup.remove():  # noqa: ASYNC110  (Lua workers outlive their node)
                        await asyncio.sleep(0.1)

    def _sample(self, pids: Callable[[str], Sequence[int]], interval_s: float) -> None:
        """Runs in a thread, because large requests keep the event loop busy."""
        while not self._closed.wait(interval_s):
            for node, cgroup in self._cgroups.items():
                for pid in pids(node):
                    with contextlib.suppress(OSError):
                        usage = cgroup.measure(pid)
                        self.peak = max(self.peak, usage)


def _fields(path: Path) -> dict[str, int]:
    rows = (line.replace(":", " ").split() for line in path.read_text().splitlines())
    return {row[0]: int(row[1]) for row in rows if len(row) > 1 and row[1].isdigit()}
