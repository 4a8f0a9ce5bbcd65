"""Resource limits and memory usage of this process, and the environment of its children."""

from __future__ import annotations

import ctypes
import os
import resource
from collections.abc import Iterator
from pathlib import Path
from typing import Final

OTHER_OPEN_FILES: Final = 1_000
"""Number of file descriptors reserved for listeners, peers, logs and snapshots."""
_LIBRARY_PATHS: Final = ("LD_LIBRARY_PATH", "DYLD_LIBRARY_PATH")
"""Environment variables that a child process may need to find its shared libraries."""
_malloc_trim: Final = getattr(ctypes.CDLL(None), "malloc_trim", lambda padding: 0)


def child_environment(*names: str) -> dict[str, str]:
    """Return only the library path and ``names``, as other variables may hold credentials."""
    return {name: os.environ[name] for name in (*_LIBRARY_PATHS, *names) if name in os.environ}


def resident_bytes() -> int | None:
    """Return the resident set size of this process in bytes, or None if it is unavailable."""
    try:
        # This runs frequently, and an unbounded read would fragment the ``malloc`` heap.
        with open("/proc/self/statm", "rb", buffering=0) as file:
            pages = int(file.read(256).split()[1])
    except OSError:
        return None
    return pages * resource.getpagesize()


def trim_heap() -> None:
    """Return the free pages of glibc's heap, which holds the memory of Lua and OpenSSL."""
    _malloc_trim(0)


def system_bytes() -> int | None:
    """Return the host's physical memory in bytes, or None if it is unavailable."""
    try:
        return os.sysconf("SC_PHYS_PAGES") * resource.getpagesize()
    except ValueError, OSError:
        return None


def cgroup_limit_bytes(root: Path = Path("/")) -> int | None:
    """Return the lowest memory limit of this process's cgroup and its ancestors, if any."""
    return min(filter(None, _memory_limits(root)), default=None)


def has_own_memory_limit(root: Path = Path("/")) -> bool:
    """Return whether this process's cgroup has a limit, rather than only an ancestor."""
    return next(_memory_limits(root), None) is not None


def _memory_limits(root: Path) -> Iterator[int | None]:
    """Yield the limits, innermost first. One that the host's memory cannot reach is None."""
    for numbers in _cgroup_limits(root, "memory", "limit_in_bytes"):
        is_limited = numbers and numbers[0] < (system_bytes() or 0)
        yield numbers[0] if is_limited else None


def cpu_quota(root: Path = Path("/")) -> float:
    """Return the share of a core that this process's cgroups allow it, at most 1."""
    limits = filter(None, _cgroup_limits(root, "cpu", "cfs_quota_us", "cfs_period_us"))
    return min([1.0, *(quota / period for quota, period in limits if quota > 0)])


def _cgroup_limits(root: Path, controller: str, *v1_names: str) -> Iterator[list[int]]:
    """Yield the numbers in the limit files of this process's cgroup and of each ancestor.

    A cgroup without a limit yields an empty list. A container may have its own cgroup mounted as
    the root, so missing directories are skipped.
    """
    try:
        lines = (root / "proc/self/cgroup").read_text().splitlines()
    except OSError:
        return
    for _, controllers, path in (line.split(":", 2) for line in lines):
        if controller in controllers.split(","):
            mount = f"sys/fs/cgroup/{controller}"
            names = v1_names
        elif not controllers:
            mount = "sys/fs/cgroup"
            names = ("max",)
        else:
            continue
        cgroup = Path(path.lstrip("/"))
        for directory in (root / mount / each for each in (cgroup, *cgroup.parents)):
            if not directory.is_dir():
                continue
            files = (directory / f"{controller}.{name}" for name in names)
            try:
                yield [int(word) for file in files for word in file.read_text().split()]
            except OSError, ValueError:  # the controller is disabled, or the limit is "max"
                yield []


def allow_clients(count: int) -> int:
    """Raise the open file limit to fit ``count`` clients, and return how many clients it allows."""
    allowed = allow_open_files(count + OTHER_OPEN_FILES)
    if allowed >= count + OTHER_OPEN_FILES:
        return count
    return max(1, allowed - OTHER_OPEN_FILES if allowed > 2 * OTHER_OPEN_FILES else allowed // 2)


def allow_open_files(count: int) -> int:
    """Raise ``RLIMIT_NOFILE`` toward ``count``, and return the resulting limit.

    At the usual default of 1,024, clients could use up the descriptors that peers need.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY:
        return count
    if soft < count:
        soft = count if hard == resource.RLIM_INFINITY else min(count, hard)
        try:
            resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
        except ValueError, OSError:  # macOS has a lower maximum than its hard limit
            return allow_open_files(soft // 2)
    return soft
