"""Stands in for ``_core`` in pure Python: an extension that supports nothing.

With these definitions, callers need no test for the extension. The types and functions that have a
Python implementation are absent on purpose: their modules select one by ``ENABLED``.
"""

MOST_GROUPS = 0
REDIS_COMMANDS: list[str] = []
MEMCACHED_COMMANDS: list[tuple[str, int]] = []


def set_operations(*types_and_codecs: object) -> None:
    """Ignore the registration."""


def declare_collection(kind: type, number: int, queue: bool, slots: list[object], /) -> None:
    """Ignore the registration."""


def set_knob(name: str, value: int, /) -> int:
    """Ignore the limit."""
    return value


def decode_entry(payload: bytes | memoryview, batches: object, /) -> None:
    """Leave every log entry to the Python decoder."""


def free_elements(limit: int, /) -> bool:
    """Report that nothing is left to free."""
    return False


def count_blocks() -> int:
    """Report that no memory is allocated."""
    return 0
