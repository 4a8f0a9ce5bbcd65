"""Model of transactions on the keys of one hash tag, as operations on a single object.

The object's state consists of all keys with that hash tag and their values. Checking the object for
linearizability therefore verifies strict serializability: some total order of the transactions must
be consistent with every result and with real time. The state is stored as JSON text, which is
hashable and readable in reports.
"""

import json
from collections.abc import Sequence
from functools import lru_cache
from typing import Any, Final

MICRO_OP_ARITY: Final = {"get": 0, "set": 1, "append": 1, "incr": 1, "del": 0}
"""Number of arguments after the key."""

MicroOp = tuple[Any, ...]
"""A micro-operation (one read or write within a transaction), as name, key and arguments."""


def canonical(micro_op: Any) -> MicroOp:
    """Return the micro-operation as a tuple, or raise ``TypeError`` if it is invalid."""
    if (
        not isinstance(micro_op, list | tuple)
        or len(micro_op) < 2
        or micro_op[0] not in MICRO_OP_ARITY
    ):
        raise TypeError(f"{micro_op!r} is not a valid operation within a transaction")
    name, key, *arguments = micro_op
    if not isinstance(key, str) or len(arguments) != MICRO_OP_ARITY[name]:
        raise TypeError(f"{micro_op!r} has invalid arguments")
    kind = int if name == "incr" else str
    if any(not isinstance(argument, kind) or argument is True for argument in arguments):
        raise TypeError(f"{micro_op!r} has invalid arguments")
    return tuple(micro_op)


def is_read_only(micro_ops: Sequence[MicroOp]) -> bool:
    return all(micro_op[0] == "get" for micro_op in micro_ops)


def run(state: str | None, micro_ops: Sequence[MicroOp]) -> tuple[str | None, list[Any]]:
    """Return the new state (None if no key exists) and the result of each micro-operation.

    As in Redis, an ``incr`` of a non-integer fails alone. Its result is None.
    """
    values = dict(values_of(state))
    results = []
    for name, key, *arguments in micro_ops:
        result: Any = None
        if name == "get":
            result = values.get(key)
        elif name == "set":
            values[key] = arguments[0]
        elif name == "append":
            values[key] = values.get(key, "") + arguments[0]
        elif name == "del":
            values.pop(key, None)
        else:
            result = _increment(values.get(key, "0"), arguments[0])
            if result is not None:
                values[key] = str(result)
        results.append(result)
    return json.dumps(values, sort_keys=True) if values else None, results


def _increment(value: str, delta: int) -> int | None:
    try:
        return int(value) + delta
    except ValueError:
        return None


@lru_cache(maxsize=4096)
def values_of(state: str | None) -> dict[str, str]:
    """Decode a state into its keys and values. The result is cached and must not be modified."""
    return {} if state is None else json.loads(state)
