"""Measures the resources that a node uses, on Linux.

This module imports only the standard library, because its source also runs inside containers, with
a process ID and a directory as arguments.
"""

import os
import sys

_BLOCK_BYTES = 512


def measure(pids: list[int], directory: str) -> tuple[int, int, int] | None:
    """Return the fields of ``Usage`` for ``pids``, their descendants and ``directory``.

    Return None if there is no process, or if one exits during the measurement.
    """
    parents = {}
    for name in filter(str.isdigit, os.listdir("/proc")):
        try:
            with open(f"/proc/{name}/stat", "rb") as file:
                parents[int(name)] = int(file.read().rpartition(b")")[2].split()[1])
        except OSError, IndexError:
            continue
    tree = [*pids]
    pages = 0
    descriptors = 0
    for pid in tree:
        tree += [child for child, parent in parents.items() if parent == pid]
        try:
            with open(f"/proc/{pid}/statm", "rb") as file:
                pages += int(file.read().split()[1])
            descriptors += len(os.listdir(f"/proc/{pid}/fd"))
        except OSError, IndexError:
            return None
    return (
        (pages * os.sysconf("SC_PAGE_SIZE"), descriptors, _disk_bytes(directory)) if tree else None
    )


def _disk_bytes(directory: str) -> int:
    blocks = 0
    for parent, _, names in os.walk(directory):
        for name in names:
            try:
                blocks += os.lstat(os.path.join(parent, name)).st_blocks
            except FileNotFoundError:
                continue
    return blocks * _BLOCK_BYTES


if __name__ == "__main__":
    print(*measure([int(sys.argv[1])], sys.argv[2]) or ())
