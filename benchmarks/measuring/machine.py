"""Description of the benchmark host, and CPU accounting for servers and background load."""

from __future__ import annotations

import os
import platform
import resource
import time
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

_CLOCK_TICKS_PER_S = os.sysconf("SC_CLK_TCK")
MAX_IDLE_LOAD_AVERAGE = 0.5
"""Load average above which results are likely to be noisy."""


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

    Processes that have exited count as 0.
    """
    total, children = 0, list[int]()
    for pid in pids:
        try:
            fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
            children += map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split())
        except OSError:
            continue
        total += int(fields[11]) + int(fields[12])
    return total / _CLOCK_TICKS_PER_S + (cpu_seconds(children) if children else 0.0)


class CpuMonitor:
    """Context manager that measures the CPU time of the servers and of background load."""

    def __init__(self, pids: Sequence[int]) -> None:
        self._pids = pids
        self.server_cpu_s = 0.0
        self.background_share = 0.0
        """Fraction of the host's CPU capacity used by neither the servers nor the load
        generator.
        """

    def __enter__(self) -> CpuMonitor:
        self._before = self._sample()
        return self

    def __exit__(self, *_: object) -> None:
        elapsed, busy, servers, client_cpu = (
            after - before for after, before in zip(self._sample(), self._before, strict=True)
        )
        self.server_cpu_s = servers
        self.background_share = max(0.0, busy - servers - client_cpu) / (
            elapsed * (os.cpu_count() or 1)
        )

    def _sample(self) -> tuple[float, float, float, float]:
        client_cpu = sum(
            usage.ru_utime + usage.ru_stime
            for usage in map(resource.getrusage, (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
        )
        return time.monotonic(), _busy_s(), cpu_seconds(self._pids), client_cpu


def _busy_s() -> float:
    """Return the busy time of all cores since boot, in seconds."""
    user, nice, system, _idle, _iowait, irq, softirq, steal = (
        int(each) for each in Path("/proc/stat").read_text().split("\n", 1)[0].split()[1:9]
    )
    return (user + nice + system + irq + softirq + steal) / _CLOCK_TICKS_PER_S
