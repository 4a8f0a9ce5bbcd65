"""The registry of operations on keys.

The ``operation`` decorator declares an operation's properties next to its handler. The other
modules of this package look them up in ``OPERATIONS``. Transactions consist of these operations.

Higher layers register the handlers of Redis commands and scripts. An operation without a handler
gets the result ``INVALID``.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

from raftcache.cache.ops import (
    Atomic,
    Eval,
    Execute,
    ExecuteMany,
    Idempotent,
    Packed,
    Prepare,
    Query,
    Result,
    SetMany,
    Status,
)
from raftcache.config.limits import MAX_ATOMIC_OPERATIONS

EVALUATED: Final = frozenset((Execute, ExecuteMany, Query, Eval, Packed))
"""The types of the operations that only an ``Overlay`` evaluates. They are never logged."""
_WRAPPERS: Final = frozenset((Atomic, Idempotent, Prepare))


def _key(op: Any) -> Sequence[bytes]:
    return (op.key,)


class OperationSpec(NamedTuple):
    """The handler and properties of an operation type."""

    function: Callable[..., Any]
    """Takes the cache, the operation, the unexpired entry and the next version, and returns an
    ``apply.Evaluated``. It reads only the time, the budget and the refresh leases from the cache.

    If ``multi_key`` is set, it takes the transaction and the operation.
    """
    native: str = ""
    """The shortcuts that usually run instead of the handler (see ``raftcache.native``)."""
    reads: bool = False
    """Whether the operation is read-only. Only writes can be wrapped in ``Idempotent``."""
    may_miss: bool = False
    """Whether a transaction treats the result ``NOT_FOUND`` as success instead of aborting."""
    needs_memory: bool | Callable[[Any], bool] = False
    """Whether the operation is rejected when memory is full of pinned entries (``denyoom``).

    A rename lacks the flag, but is rejected if a longer name would far exceed the budget.
    """
    edits: bool = False
    """Whether it overwrites parts of a string. It then needs ``size_after`` and ``max_bytes``."""
    copies: bool | Callable[[Any], bool] = False
    """Whether the operation may copy the whole value."""
    keys: Callable[[Any], Sequence[bytes]] = _key
    """Returns every key that the operation reads or writes."""
    reads_other_keys: Callable[[Any], bool] = lambda op: False
    """Returns whether the operation may also read keys that are only known at run time."""
    multi_key: bool = False
    work: Callable[[Any, Callable[[bytes], int]], int] | None = None
    """Estimates the operation's work, given a function that returns the length of a value.

    ``WorkEstimator`` adds the cost of edits. None means the cost of changing one short value.
    """
    repeats: Callable[[Any], int | None] = lambda op: None
    """Returns how often the reply can contain each stored element, or None if there is no bound."""
    serve: Callable[..., Result] = lambda *args: Result(Status.INVALID)
    """Evaluates a ``Query`` outside a transaction.

    It takes the cache, the operation, a lookup of live entries, the time, the ``LongReplies`` and
    the ``Meter`` of the read batch.
    """


OPERATIONS: Final[dict[type, OperationSpec]] = {}


def operation[Function: Callable[..., Any]](
    kind: type, **properties: Any
) -> Callable[[Function], Function]:
    """Register the handler for ``kind``, with the remaining fields of ``OperationSpec``."""

    def register(function: Function) -> Function:
        OPERATIONS[kind] = OperationSpec(function, **properties)
        return function

    return register


_UNREGISTERED: Final = OperationSpec(
    lambda transaction, op: Result(Status.INVALID),
    multi_key=True,
    keys=lambda op: (op.key,) if hasattr(op, "key") else (),
)


def spec_of(op: Any) -> OperationSpec:
    """Return the spec of ``op``. The handler of an unregistered type returns ``INVALID``."""
    return OPERATIONS.get(type(op), _UNREGISTERED)


# native="needs_memory"
def needs_memory(op: Any) -> bool:
    needs = spec_of(op).needs_memory
    return needs if isinstance(needs, bool) else needs(op)


def copies(op: Any) -> bool:
    flag = spec_of(op).copies
    return flag if isinstance(flag, bool) else flag(op)


def keys_used(op: Any) -> Sequence[bytes]:
    """Return every key that ``op`` reads or writes."""
    return spec_of(op).keys(op)


def needs_evaluation(op: Any) -> bool:
    """Return whether the leader must evaluate ``op`` on an ``Overlay`` and log its effects."""
    kind = type(op)
    if kind not in _WRAPPERS:
        return kind in EVALUATED
    if kind is Atomic:
        if len(op.ops) > MAX_ATOMIC_OPERATIONS:
            return True
        kinds = {*map(type, op.ops)}
        return not EVALUATED.isdisjoint(kinds) or (
            SetMany in kinds
            and sum(len(x.items) for x in op.ops if type(x) is SetMany) > MAX_ATOMIC_OPERATIONS
        )
    return needs_evaluation(op.op if kind is Idempotent else op.part)
