"""No-op replacement for ``_core`` in pure Python.

With these definitions, callers need not check whether the extension is loaded. Types and functions
that have a Python implementation are deliberately absent: their modules select an implementation
according to ``ENABLED``.
"""

MAX_CALL_ARGS = MAX_GROUPS = 0
REDIS_COMMANDS: list[str] = []
MEMCACHED_COMMANDS: list[tuple[str, int]] = []


def set_operations(*types_and_codecs: object) -> None:
    """Do nothing, since only the C extension needs the operation types and their codecs."""


def declare_collection(kind: type, number: int, queue: bool, slots: list[object], /) -> None:
    """Do nothing, since only the C extension needs the layout of a collection type."""


def declare_command(name: str, arity: int, writes: bool, /) -> None:
    """Do nothing, since only the C extension has a fast path."""


def set_change_type(kind: type, /) -> None:
    """Do nothing, since only the C extension needs the layout of ``ops.Change``."""


def set_overlay_types(*types_and_names: object) -> None:
    """Do nothing, since only the C extension needs the layout of an overlay."""


def set_knob(name: str, value: int, /) -> int:
    """Return ``value`` without storing it. Tunable limits exist only in the C extension."""
    return value


def decode_entry(payload: bytes | memoryview, batches: object, /) -> None:
    """Return None, which leaves every log entry to the Python decoder."""


def free_elements(limit: int, /) -> bool:
    """Return False, since pure Python has no unreferenced C tree nodes to free."""
    return False


def count_blocks() -> int:
    """Return 0, since no C extension is loaded that could have allocated memory blocks."""
    return 0
