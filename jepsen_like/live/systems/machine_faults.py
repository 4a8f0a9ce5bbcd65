"""Host-level faults that affect a node's wall clock and disk.

- Clock skew: ``wall_clock.c`` is compiled at the start of a run and preloaded into the nodes. It
  adds an offset, read from a file, to every wall clock reading.
- Slow disk: strace attaches to the node and delays the system calls that sync data.
- Full disk: each node's data is on its own tmpfs, which is shrunk to the size of its contents. The
  mounts are in a private mount namespace and disappear with this process and its children. This is
  used only on request, because a tmpfs is not a real disk.

Each fault may require a tool or privilege that is unavailable. ``MachineFaults.unsupported``
reports which.
"""

import asyncio
import contextlib
import ctypes
import os
import shutil
import signal
import struct
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from jepsen_like.live.system import FaultKind, StartError

DISK_BYTES: Final = 2 * 1024**3
"""Size of each node's tmpfs while it is not full."""
SPARE_BYTES: Final = 64 * 1024
"""Space that remains free on a full disk, for file system metadata."""
SYNC_SYSCALLS: Final = "fdatasync,fsync"
"""System calls that a slow disk delays."""
_SHIM: Final = Path(__file__).with_name("wall_clock.c")
_OFFSET: Final = struct.Struct("=q")
_CLONE_NEWNS: Final = 0x00020000
_libc: Final = ctypes.CDLL(None, use_errno=True)


class MachineFaults:
    """Clock and disk fault injection for all nodes. ``fill`` requires ``small_disks``."""

    def __init__(self, nodes: Sequence[str], *, durable: bool, small_disks: bool) -> None:
        self._nodes = nodes
        self._compiler = shutil.which("cc") or shutil.which("gcc")
        self._small_disks = durable and small_disks
        self._durable = durable
        self._directory = Path()
        self._tracers: dict[str, list[subprocess.Popen[bytes]]] = {}  # one strace per process
        self._mounted: dict[str, Path] = {}

    @property
    def unsupported(self) -> dict[FaultKind, str]:
        """The fault kinds that are unavailable on this host, each with the reason."""
        reasons: dict[FaultKind, str] = {}
        if self._compiler is None:
            reasons[FaultKind.CLOCK] = "no C compiler (cc) is installed"
        if not self._durable:
            reasons[FaultKind.SLOW_DISK] = reasons[FaultKind.FULL_DISK] = (
                "the nodes run in in-memory mode, so they use no disk"
            )
            return reasons
        if shutil.which("strace") is None:
            reasons[FaultKind.SLOW_DISK] = "strace is not installed"
        elif os.geteuid() != 0:
            reasons[FaultKind.SLOW_DISK] = "attaching strace to a process requires root"
        if os.geteuid() != 0:
            reasons[FaultKind.FULL_DISK] = "mounting a tmpfs requires root"
        elif not self._small_disks:
            reasons[FaultKind.FULL_DISK] = (
                "disk-full faults are enabled only if --faults lists them by name"
            )
        return reasons

    @property
    def faults(self) -> frozenset[FaultKind]:
        kinds = {FaultKind.CLOCK, FaultKind.SLOW_DISK, FaultKind.FULL_DISK}
        return frozenset(kinds - self.unsupported.keys())

    def prepare(self, directory: Path, data: Mapping[str, Path]) -> None:
        """Build the clock library in ``directory`` and mount the disks, before any node starts."""
        self._directory = directory
        if self._compiler is not None:
            for node in self._nodes:
                self._clock_file(node).write_bytes(_OFFSET.pack(0))
            library = directory / "wall_clock.so"
            _run(self._compiler, "-O2", "-shared", "-fPIC", "-o", str(library), str(_SHIM), "-ldl")
        if self._small_disks and os.geteuid() == 0:
            self._mount(data)

    def environment(self, node: str) -> dict[str, str]:
        if self._compiler is None:
            return {}
        paths = filter(None, [str(self._directory), os.environ.get("LD_LIBRARY_PATH")])
        return {
            "LD_PRELOAD": "wall_clock.so",  # the loader would split a path at its spaces
            "LD_LIBRARY_PATH": ":".join(paths),
            "WALL_CLOCK_FILE": str(self._clock_file(node)),
        }

    def _clock_file(self, node: str) -> Path:
        return self._directory / f"{node}.clock"

    def shift(self, node: str, seconds: float) -> None:
        # Update in place: the nodes have mapped this file.
        with self._clock_file(node).open("r+b") as file:
            file.write(_OFFSET.pack(int(seconds * 1e9)))

    async def slow(self, node: str, pids: Sequence[int], seconds: float) -> None:
        """Delay each sync of the processes ``pids`` by ``seconds``. 0 removes the delay."""
        for tracer in self._tracers.pop(node, []):
            tracer.send_signal(signal.SIGTERM)  # strace detaches on SIGTERM
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(5.0):
                    while tracer.poll() is None:  # noqa: ASYNC110
                        await asyncio.sleep(0.01)
        if seconds <= 0:
            return
        inject = f"inject={SYNC_SYSCALLS}:delay_exit={int(seconds * 1e6)}"
        options = ["-f", "-qqq", "-o", "/dev/null", "-e", f"trace={SYNC_SYSCALLS}", "-e", inject]
        self._tracers[node] = [
            subprocess.Popen(  # noqa: ASYNC220  (forks in less than a millisecond)
                ["strace", *options, "-p", str(pid)],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                process_group=0,
            )
            for pid in pids
        ]

    def _mount(self, data: Mapping[str, Path]) -> None:
        if _libc.unshare(_CLONE_NEWNS) != 0:
            raise StartError(f"cannot create a mount namespace: {os.strerror(ctypes.get_errno())}")
        _run("mount", "--make-rprivate", "/")
        for node, path in data.items():
            path.mkdir(parents=True, exist_ok=True)
            _run("mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES}", "tmpfs", str(path))
            self._mounted[node] = path

    def fill(self, node: str, full: bool) -> None:
        """Fill a disk or release the space. Repeat the call, since the node may delete files."""
        path = self._mounted[node]
        size = DISK_BYTES
        if full:
            space = os.statvfs(path)
            size = (space.f_blocks - space.f_bfree) * space.f_frsize + SPARE_BYTES
            if size >= space.f_blocks * space.f_frsize:
                return
        try:
            _run("mount", "-o", f"remount,size={size}", str(path))
        except StartError:
            if not full:
                raise
            # The node wrote more data in the meantime. The next call will try again.

    async def close(self) -> None:
        """End all faults and unmount the disks."""
        for node in list(self._tracers):
            await self.slow(node, (), 0.0)
        for path in self._mounted.values():
            with contextlib.suppress(StartError):
                _run("umount", "-l", str(path))
        self._mounted.clear()


def _run(*command: str) -> None:
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if result.returncode:
        raise StartError(f"{' '.join(command)}: {result.stderr.strip()}")
