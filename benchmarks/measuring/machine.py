"""Description of the benchmark host, CPU quotas, and CPU accounting."""

import contextlib
import os
import platform
import time
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

_CGROUPS = Path("/sys/fs/cgroup")
_QUOTA_PERIOD_US = 20_000
_CLOCK_TICKS_PER_S = os.sysconf("SC_CLK_TCK")
_PF_KTHREAD = 0x00200000
_CPUCLOCK_SCHED = 2
_Ticks = dict[int, tuple[int, int]]
"""The CPU time in clock ticks of each process, and of the children that it has waited for."""


def describe() -> dict[str, Any]:
    """Return the host description for a report header."""
    pages = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    return {
        "cpu": _cpu_model(),
        "cores": os.cpu_count(),
        "memory_gib": round(pages / 2**30),
        "kernel": platform.release(),
        "python": platform.python_version(),
        "timestamp": datetime.now(UTC).isoformat(timespec="seconds"),
        "load_average_before": round(os.getloadavg()[0], 2),
    }


def format_description(machine: dict[str, Any]) -> str:
    """Format a host description as one line."""
    return (
        f"{machine['cores']} cores ({machine['cpu']}), {machine['memory_gib']} GiB, Linux"
        f" {machine['kernel']}, Python {machine['python']}; {machine['timestamp']}, initial load"
        f" average {machine['load_average_before']}"
    )


def _cpu_model() -> str:
    try:
        lines = Path("/proc/cpuinfo").read_text().splitlines()
    except OSError:
        lines = []
    names = (line.partition(":")[2].strip() for line in lines if line.startswith("model name"))
    return next(names, platform.machine())


def cpu_seconds(pids: Sequence[int]) -> float:
    """Return the total CPU time in seconds of ``pids`` and their children, such as Lua workers.

    A process that has exited counts only if one of these has waited for it.
    """
    total = 0.0
    children = list[int]()
    for pid in pids:
        try:
            children += map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split())
            # The result of clock_getcpuclockid(3). /proc has a resolution of only 10 ms.
            total += time.clock_gettime(~pid << 3 | _CPUCLOCK_SCHED)
            total += sum(map(int, _stat(pid)[13:15])) / _CLOCK_TICKS_PER_S
        except OSError:
            continue
    return total + (cpu_seconds(children) if children else 0.0)


def settle(pids: Sequence[int]) -> None:
    """Wait up to 3 s until the processes use less than a third of a core."""
    for _ in range(30):
        before_s = cpu_seconds(pids)
        time.sleep(0.1)
        if cpu_seconds(pids) - before_s < 0.1 / 3:
            return


@contextlib.contextmanager
def cpu_quota(pids: Sequence[int], quota: float, weight: int = 1) -> Iterator[None]:
    """Limit each process to ``quota`` of a core, with either version of cgroups.

    Within its quota, each competes for the CPU like ``weight`` other processes, at most 100.
    """
    period_us = _QUOTA_PERIOD_US
    quota_us = int(quota * _QUOTA_PERIOD_US)
    root = _CGROUPS
    limits = {"cpu.max": f"{quota_us} {period_us}", "cpu.weight": 100 * weight}
    if (_CGROUPS / "cpu").is_dir():
        root = _CGROUPS / "cpu"
        limits = {"cpu.cfs_period_us": period_us, "cpu.cfs_quota_us": quota_us}
        limits["cpu.shares"] = 1024 * weight

    def remove(cgroup: Path) -> None:
        while members := (cgroup / "cgroup.procs").read_text().split():
            with contextlib.suppress(ProcessLookupError):
                (root / "cgroup.procs").write_text(members[0])
        cgroup.rmdir()

    with contextlib.ExitStack() as stack:
        for pid in pids:
            (cgroup := root / f"raftcache-{pid}").mkdir()
            stack.callback(remove, cgroup)
            for name, value in {**limits, "cgroup.procs": pid}.items():
                (cgroup / name).write_text(str(value))
        yield


def _stat(pid: int) -> list[bytes]:
    return Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()


class CpuMonitor:
    """Context manager that measures the CPU time of the servers and of background load."""

    def __init__(self, pids: Sequence[int] = ()) -> None:
        self._pids = pids
        self.seconds = 0.0
        self.server_cpu_s = 0.0
        self.background_share = 0.0
        """Fraction of the host's CPU capacity used by unrelated processes."""
        self.steal_share = 0.0
        """Fraction of the host's CPU capacity that the hypervisor withheld."""

    def __enter__(self) -> CpuMonitor:
        self._unrelated = _unrelated_processes()
        self._before = self._sample()
        return self

    def __exit__(self, *_: object) -> None:
        self.seconds, self.server_cpu_s, steal = (
            after - before for after, before in zip(self._sample(), self._before, strict=True)
        )
        capacity = self.seconds * (os.cpu_count() or 1)
        self.background_share = _cpu_between(self._unrelated, _unrelated_processes()) / capacity
        self.steal_share = steal / capacity

    def _sample(self) -> tuple[float, float, float]:
        steal = int(Path("/proc/stat").read_text().split(maxsplit=9)[8]) / _CLOCK_TICKS_PER_S
        return time.monotonic(), cpu_seconds(self._pids), steal


def _cpu_between(before: _Ticks, after: _Ticks) -> float:
    """Return the CPU seconds that processes used between two samples.

    The totals include an exited process only if its parent waited for it. The CPU time of the
    running processes is therefore used as a lower bound.
    """
    total = sum(map(sum, after.values())) - sum(map(sum, before.values()))
    running = sum(max(0, own - before.get(pid, (0, 0))[0]) for pid, (own, _) in after.items())
    return max(total, running) / _CLOCK_TICKS_PER_S


def _unrelated_processes() -> _Ticks:
    """Sample all processes except this one, its descendants and kernel threads.

    Kernel threads are excluded because they do the servers' disk and network I/O.
    """
    parents = {}
    ticks = {}
    for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
        try:
            fields = _stat(pid)
        except OSError:
            continue
        if fields and not int(fields[6]) & _PF_KTHREAD:
            parents[pid] = int(fields[1])
            ticks[pid] = sum(map(int, fields[11:13])), sum(map(int, fields[13:15]))
    related = {os.getpid()}
    while related:
        for pid in related:
            del ticks[pid]
        related = {pid for pid, parent in parents.items() if parent in related}
    return ticks
