"""Pruning rules for the linearizability search.

A rule lets the search abandon a partial order as soon as it contradicts a later read. Otherwise,
the search would try every permutation of the operations between a premature write and that read.
``known``, ``low`` and ``mask`` are those of ``linearizability._Search``.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final

from jepsen_like.checkers.history import Operation
from jepsen_like.checkers.transactions import values_of

_NEVER: Final = 2**63


class UniqueWrites:
    """Rule for register values that are written once.

    Such a value cannot return, so all its reads must precede the write that replaces it.
    """

    def __init__(self, known: Sequence[Operation], unknown: Sequence[Operation]) -> None:
        writes = Counter(_written_value(x) for x in [*known, *unknown])
        self._readers: dict[str, list[int]] = {}
        for index, operation in enumerate(known):
            value = _required_value(operation)
            if value is not None and writes[value] == 1:
                self._readers.setdefault(value, []).append(index)

    def may_replace(self, low: int, mask: int, value: str | None) -> bool:
        """Return False if ``value`` is written only once and a read of it is not yet linearized."""
        readers = self._readers.get(value, ()) if value is not None else ()
        return all(index < low or mask >> (index - low) & 1 for index in readers)


def _written_value(operation: Operation) -> str | None:
    """Return the value that an operation writes to a register if it succeeds."""
    match operation.op:
        case "set":
            return str(operation.args[0])
        case "cas" if operation.result is not False:
            return str(operation.args[1])
    return None


def _required_value(operation: Operation) -> str | None:
    """Return the value that a ``get`` or a successful ``cas`` found, and otherwise None."""
    match operation.op:
        case "get":
            return None if operation.result is None else str(operation.result)
        case "cas" if operation.result is True and operation.args[0] is not None:
            return str(operation.args[0])
    return None


class PrefixReads:
    """Rule for append-only keys, whose value must be a prefix of every later read."""

    def __init__(self, known: Sequence[Operation], unknown: Sequence[Operation]) -> None:
        self._reads: dict[str, list[tuple[int, str]]] = {}
        until = _first_resets([*known, *unknown])
        for index, operation in enumerate(known):
            for key, value in _observed_values(operation):
                if operation.end is not None and operation.end < until.get(key, _NEVER):
                    self._reads.setdefault(key, []).append((index, value))

    def allows(self, low: int, mask: int, state: str | None) -> bool:
        """Return whether ``state`` is consistent with the reads that are not yet linearized."""
        values = values_of(state)
        mask_end = low + mask.bit_length()
        for key, reads in self._reads.items():
            value = values.get(key, "")
            for position in range(bisect_left(reads, (low, "")), len(reads)):
                index, seen = reads[position]
                if not mask >> (index - low) & 1:
                    if not seen.startswith(value):
                        return False
                    if index >= mask_end:
                        break
        return True


def _first_resets(operations: Sequence[Operation]) -> dict[str, int]:
    """Return the time at which each key stops being append-only, if it does."""
    first: dict[str, int] = {}
    for operation in operations:
        for name, key, *_ in operation.args:
            if name not in ("get", "append"):
                first[key] = min(first.get(key, _NEVER), operation.start)
    return first


def _observed_values(operation: Operation) -> list[tuple[str, str]]:
    """Return a (key, value read) pair for each ``get`` in a transaction.

    A value may end with the transaction's own appends. This is harmless, because ``PrefixReads``
    only tests whether the key's earlier value is a prefix of the value read.
    """
    parts = zip(operation.args, operation.result, strict=True)
    return [(key, result or "") for (name, key, *_), result in parts if name == "get"]


def is_unobserved(operation: Operation, history: Iterable[Operation]) -> bool:
    """Return whether no result in ``history`` can depend on the transaction ``operation``.

    If its outcome is unknown, the checker can then assume that it was not applied.
    """
    values = {key: rest[0] for name, key, *rest in operation.args if name == "set"}
    if any(name not in ("get", "set") for name, *_ in operation.args):
        return False
    for other in history:
        results = other.result if other.ok is True else [None] * len(other.args)
        for (name, key, *_), result in zip(other.args, results, strict=True):
            if key not in values:
                continue
            if name not in ("get", "set", "del") or (name == "get" and result == values[key]):
                return False
    return True
