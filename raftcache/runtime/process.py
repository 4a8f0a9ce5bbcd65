"""Resource limits and memory usage of this process, and the environment of its children."""

import ctypes
import math
import os
import resource
from collections.abc import Iterator
from pathlib import Path
from typing import Final

OTHER_OPEN_FILES: Final = 1_000
"""Number of file descriptors reserved for listeners, peers, logs and snapshots."""
_LIBRARY_PATHS: Final = ("LD_LIBRARY_PATH", "DYLD_LIBRARY_PATH")
"""Environment variables that a child process may need to find its shared libraries."""
_INHERITED_LIMIT: Final = "hierarchical_memory_limit"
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


def cgroup_limit_bytes(root: Path = Path("/"), *, hard: bool = False) -> int | None:
    """Return the lowest memory limit of this process's cgroup and its ancestors, if any.

    ``hard`` ignores ``memory.high``, above which the kernel throttles a process but never kills it.
    """
    limits = []
    for directory in _cgroups(root, "memory"):
        limits += _memory_limits(directory, hard=hard)
        # In version 1, this includes the ancestors that a container does not mount.
        statistics = _words(directory / "memory.stat")
        if _INHERITED_LIMIT in statistics:
            limits += _reachable([statistics[statistics.index(_INHERITED_LIMIT) + 1]])
    return min(limits, default=None)


def has_own_memory_limit(root: Path = Path("/")) -> bool:
    """Return whether this process's cgroup has a limit, rather than only an ancestor."""
    directory = next(_cgroups(root, "memory"), None)
    return directory is not None and bool(_memory_limits(directory, hard=False))


def _memory_limits(directory: Path, *, hard: bool) -> list[int]:
    names = ("limit_in_bytes", "max") if hard else ("limit_in_bytes", "max", "high")
    return _reachable([word for name in names for word in _words(directory / f"memory.{name}")])


def _reachable(limits: list[str]) -> list[int]:
    """Return the limits other than "max" and those above the host's memory."""
    return [int(each) for each in limits if each.isdigit() and int(each) < (system_bytes() or 0)]


def cpu_quota(root: Path = Path("/")) -> float:
    """Return the share of a core that this process's cgroups allow it, at most 1."""
    shares = [1.0]
    for directory in _cgroups(root, "cpu"):
        names = "max", "cfs_quota_us", "cfs_period_us"
        words = [word for name in names for word in _words(directory / f"cpu.{name}")]
        if len(words) == 2 and words[0].isdigit():
            shares.append(int(words[0]) / int(words[1]))
    return min(shares)


def _cgroups(root: Path, controller: str) -> Iterator[Path]:
    """Yield the directories of this process's cgroup and of its ancestors, innermost first.

    A container may have its own cgroup mounted as the root, so missing directories are skipped.
    """
    try:
        lines = (root / "proc/self/cgroup").read_text().splitlines()
    except OSError:
        return
    for _, controllers, path in (line.split(":", 2) for line in lines):
        if controller in controllers.split(","):
            mount = root / "sys/fs/cgroup" / controller
        elif not controllers:
            mount = root / "sys/fs/cgroup"
        else:
            continue
        cgroup = Path(path.lstrip("/"))
        yield from filter(Path.is_dir, (mount / each for each in (cgroup, *cgroup.parents)))


def _words(file: Path) -> list[str]:
    try:
        return file.read_text().split()
    except OSError:  # the controller is disabled, or has the other version
        return []


def memory_file_system_bytes(path: Path) -> float:
    """Return the size of the file system of ``path`` if its files count as memory, or else 0."""
    try:
        existing = next(filter(Path.exists, (path, *path.absolute().parents)))
        device = existing.stat().st_dev
        usage = os.statvfs(existing)
        mounts = Path("/proc/self/mountinfo").read_bytes().splitlines()
    except OSError:
        return 0
    number = b"%d:%d" % (os.major(device), os.minor(device))
    for fields in map(bytes.split, mounts):
        if fields[2] == number and fields[fields.index(b"-") + 1] in (b"tmpfs", b"ramfs"):
            return usage.f_blocks * usage.f_frsize or math.inf
    return 0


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
