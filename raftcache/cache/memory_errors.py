"""The results of writes that were rejected for lack of memory, and their text in all protocols.

A state machine does not know the ID of its group, so the router adds it (see ``with_group``).
"""

from typing import Final

from msgspec.structs import replace

from raftcache.cache.ops import Result, Status

MEMORY_ERRORS: Final = frozenset((Status.OUT_OF_MEMORY, Status.TOO_LARGE))


def with_group(result: Result, group: int) -> Result:
    """Record the rejecting ``group`` in a memory error and in the parts that caused it."""
    label = group + 1
    parts = (replace(x, flags=label) if x.status is result.status else x for x in result.parts)
    return replace(result, flags=label, parts=tuple(parts))


def as_out_of_memory(result: Result) -> Result:
    """Change a memory error, and the parts that caused it, to ``OUT_OF_MEMORY``."""
    status = Status.OUT_OF_MEMORY
    parts = (replace(x, status=status) if x.status is result.status else x for x in result.parts)
    return replace(result, status=status, parts=tuple(parts))


def rejecting_group(result: Result) -> int | None:
    """Return the group that is recorded in the memory error ``result``, or None."""
    return result.flags - 1 if result.flags else None


def group_name(result: Result) -> str:
    """Return a label such as ``Group 3`` for the group that rejected a write."""
    group = rejecting_group(result)
    return "The key's group" if group is None else f"Group {group}"


def describe_memory_error(result: Result) -> str:
    """Return the group, the cause and the remedy of the memory error ``result``, in one line."""
    if result.status is Status.TOO_LARGE:
        return (
            f"{group_name(result)} cannot hold the result of this write within its memory budget,"
            " so nothing was applied. Store less data in one key or transaction, or add"
            " memory to the nodes."
        )
    return (
        f"{group_name(result)} is out of memory, so nothing was applied. Its nodes are full of keys"
        " that start with lock: or are protected by the eviction policy (cache-lru protects"
        " sessions and job queues) or by no_evict_prefixes, or other groups did not release memory"
        " in time. Delete protected keys in any group, add memory or nodes, or change the policy."
    )
