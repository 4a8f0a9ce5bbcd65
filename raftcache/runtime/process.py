"""Open files and memory of this process, and the environment of its children."""

from __future__ import annotations

import os
import resource
from pathlib import Path
from typing import Final

OTHER_OPEN_FILES: Final = 1_000
"""Open files kept for peers, logs and snapshots."""
_LIBRARY_PATHS: Final = ("LD_LIBRARY_PATH", "DYLD_LIBRARY_PATH")
"""Variables without which a program may not find its shared libraries."""


def child_environment(*names: str) -> dict[str, str]:
    """Return the environment for a helper process: only the library search path and the variables
    in ``names``. Any other variable may contain a credential."""
    return {name: os.environ[name] for name in (*_LIBRARY_PATHS, *names) if name in os.environ}


def resident_bytes() -> int | None:
    """Memory that this process has now; ``None`` where the system does not say."""
    try:
        pages = int(Path("/proc/self/statm").read_text().split()[1])
    except OSError:
        return None
    return pages * resource.getpagesize()


def system_bytes() -> int | None:
    """Memory of the machine; ``None`` where the system does not say."""
    try:
        return os.sysconf("SC_PHYS_PAGES") * resource.getpagesize()
    except (ValueError, OSError):
        return None


def allow_clients(count: int) -> int:
    """Let this process have connections to ``count`` clients, or to as many as the system allows.
    Returns their number."""
    allowed = allow_open_files(count + OTHER_OPEN_FILES)
    if allowed >= count + OTHER_OPEN_FILES:
        return count
    return max(1, allowed - OTHER_OPEN_FILES if allowed > 2 * OTHER_OPEN_FILES else allowed // 2)


def allow_open_files(count: int) -> int:
    """Raise the limit of open files (``RLIMIT_NOFILE``) of this process and its children to
    ``count``, or as far as the system allows. Returns the limit.

    Most systems start programs with a limit of 1,024 and let them raise it. A node that did not
    would take a thousand clients and then refuse the other nodes, too."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft == resource.RLIM_INFINITY:
        return count
    if soft < count:
        soft = count if hard == resource.RLIM_INFINITY else min(count, hard)
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
    return soft
