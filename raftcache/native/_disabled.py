"""No-op replacement for ``_core`` in pure Python.

With these definitions, callers need not check whether the extension is loaded. Types and functions
that have a Python implementation are deliberately absent: their modules select an implementation
according to ``ENABLED``.
"""

MAX_CALL_ARGS = 0
REDIS_COMMANDS: list[str] = []
MEMCACHED_COMMANDS: list[tuple[str, int]] = []


def set_operations(*types_and_codecs: object) -> None: ...


def declare_collection(kind: type, number: int, queue: bool, slots: list[object], /) -> None: ...


def declare_command(name: str, arity: int, writes: bool, /) -> None: ...


def set_change_type(kind: type, /) -> None: ...


def set_overlay_types(*types_and_names: object) -> None: ...


def set_knob(name: str, value: int, /) -> int:
    return value


def decode_entry(payload: bytes | memoryview, batches: object, /) -> None:
    """Return None, which leaves every log entry to the Python decoder."""


def untracked(items: tuple[bytes, int, int], /) -> tuple[bytes, int, int]:
    return items


def install_allocator() -> bool:
    return False


def free_dropped(limit: int, /) -> bool:
    return False


def count_blocks() -> int:
    return 0
