"""``operation``: declares an operation on keys, beside the function that does it.

A transaction consists of such operations. What the others in this room have to know of one is in
its declaration, and they find it in ``OPERATIONS``.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple, TypeVar

from raftcache.cache.ops import Result, Status

_Function = TypeVar("_Function", bound=Callable[..., Any])


def _key(op: Any) -> Sequence[bytes]:
    return (op.key,)


class Operation(NamedTuple):
    """The declaration of an operation."""

    function: Callable[..., Any]
    """A ``strings.Evaluate`` for one key, a method of ``Transaction`` for several."""
    reads: bool = False
    """Changes nothing. All others may be in a ``Once``."""
    may_miss: bool = False
    """``NOT_FOUND`` does not fail an atomic batch."""
    needs_memory: bool | Callable[[Any], bool] = False
    """Refused when memory is full of entries that may not be evicted, as Redis's ``denyoom``
    commands are. A new time to live never is, a new name hardly ever."""
    edits: bool = False
    """Changes parts of a value. The operation has ``size_after`` and ``max_bytes``."""
    copies: bool | Callable[[Any], bool] = False
    """May make a new value of the whole old one."""
    keys: Callable[[Any], Sequence[bytes]] = _key
    """Every key that it reads or writes."""
    several: bool = False
    """Has several keys."""
    work: Callable[[Any, Callable[[bytes], int]], int] | None = None
    """Its ``Work``, given the lengths of keys' values, and without what it edits. ``None``: that of
    a change of one short value."""


OPERATIONS: Final[dict[type, Operation]] = {}
"""Operations on keys, by type."""


def operation(kind: type, **facts: Any) -> Callable[[_Function], _Function]:
    """Declare that the decorated function does operations of this ``kind``. ``facts``: the other
    fields of ``Operation``."""

    def add(function: _Function) -> _Function:
        OPERATIONS[kind] = Operation(function, **facts)
        return function

    return add


_OTHER: Final = Operation(
    lambda transaction, op: Result(Status.INVALID),
    several=True,
    keys=lambda op: (op.key,) if hasattr(op, "key") else (),
)


def declared(op: Any) -> Operation:
    """The declaration of ``op``. A transaction may have no operation that is not in
    ``OPERATIONS``."""
    return OPERATIONS.get(type(op), _OTHER)


def needs_memory(op: Any) -> bool:
    """``Operation.needs_memory`` of ``op``."""
    needs = declared(op).needs_memory
    return needs if isinstance(needs, bool) else needs(op)


def copies(op: Any) -> bool:
    """``Operation.copies`` of ``op``."""
    known = declared(op).copies
    return known if isinstance(known, bool) else known(op)


def keys_used(op: Any) -> Sequence[bytes]:
    """``Operation.keys`` of ``op``."""
    return declared(op).keys(op)
