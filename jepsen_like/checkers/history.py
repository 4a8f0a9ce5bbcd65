"""Operations as observed by clients, and the history file format."""

import json
from collections.abc import Iterable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

from jepsen_like.checkers import collections
from jepsen_like.checkers.transactions import canonical

OPS: Final = {
    "get": (0, 0),
    "set": (1, 2),
    "cas": (2, 2),
    "incr": (0, 1),
    "append": (1, 1),
    "del": (0, 0),
    "stale": (1, 1),
    "txn": (1, 1000),
    "commands": (1, 1000),
}
"""Minimum and maximum argument counts. ``expire`` is omitted, since only the model adds it."""

INITIAL_TIME: Final = -(2**62)
"""Timestamp of the operations that declare initial values. It precedes all real timestamps."""


class HistoryError(ValueError):
    """A history file is malformed. The message includes the line number."""


@dataclass(frozen=True, slots=True)
class Operation:
    """A client operation. The package docstring describes the fields."""

    process: int
    op: str
    key: str
    args: tuple[Any, ...]
    result: Any
    start: int
    end: int | None
    ok: bool | None
    index: int = -1
    """Position in the history. Reports identify operations by this index."""
    pipeline: int | None = None

    def __str__(self) -> str:
        arguments = ", ".join(json.dumps(argument) for argument in self.args)
        result = "?" if self.ok is None else json.dumps(self.result)
        if self.start == INITIAL_TIME:
            return f"[{self.index}] initial state: {self.op}({arguments})"
        end = "?" if self.end is None else f"{self.end / 1e9:.6f}"
        return (
            f"[{self.index}] process {self.process}: {self.op}({arguments}) -> {result}"
            f"  {self.start / 1e9:.6f} .. {end} s"
        )

    def to_json(self) -> str:
        names = ("process", "op", "key", "args", "result", "start", "end", "ok")
        fields = {name: getattr(self, name) for name in names}
        if self.pipeline is not None:
            fields["pipeline"] = self.pipeline
        if self.start == INITIAL_TIME:
            fields["start"] = fields["end"] = None
        return json.dumps(fields)


Evidence = tuple[tuple[Operation, str], ...]
"""The operations that show a violation, each with its role. The first has the wrong result."""


def parse(line: str, index: int) -> Operation:
    """Parse the line at the zero-based position ``index``, or raise ``HistoryError``."""
    try:
        fields = json.loads(line)
        if fields["start"] is None:
            fields = {
                "process": 0,
                "ok": True,
                **fields,
                "start": INITIAL_TIME,
                "end": INITIAL_TIME,
            }
        operation = Operation(
            process=int(fields["process"]),
            op=fields["op"],
            key=fields["key"],
            args=tuple(fields.get("args") or ()),
            result=fields.get("result"),
            start=int(fields["start"]),
            end=None if fields.get("end") is None else int(fields["end"]),
            ok=fields["ok"],
            index=index,
            pipeline=None if fields.get("pipeline") is None else int(fields["pipeline"]),
        )
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise HistoryError(f"line {index + 1}: {type(error).__name__}: {error}") from error
    return validate(operation)


def validate(operation: Operation) -> Operation:
    """Return a copy of ``operation`` in canonical form, or raise ``HistoryError``."""

    def invalid(reason: str) -> HistoryError:
        return HistoryError(f"line {operation.index + 1}: {reason}: {operation}")

    if operation.op not in OPS:
        raise invalid(f"unknown op {operation.op!r}")
    if not isinstance(operation.key, str) or operation.ok not in (True, False, None):
        raise invalid("key must be a string, and ok must be true, false or null")
    min_args, max_args = OPS[operation.op]
    if not min_args <= len(operation.args) <= max_args:
        raise invalid("wrong number of arguments")
    if operation.ok is True and operation.end is None:
        raise invalid("a successful operation must have an end time")
    if operation.start == INITIAL_TIME and (not operation.ok or _has_ttl(operation)):
        raise invalid(
            "an operation that declares an initial value (null start) must have ok set to true"
            " and no TTL"
        )
    if operation.end is not None and operation.end < operation.start:
        raise invalid("the end time must not precede the start time")
    try:
        args, result = _canonical(operation)
    except TypeError as error:
        raise invalid(str(error)) from error
    return replace(operation, args=args, result=result)


def _canonical(operation: Operation) -> tuple[tuple[Any, ...], Any]:
    args = operation.args
    result = operation.result
    if operation.op == "set":
        args = (_value(args[0]), *(_integer(argument) for argument in args[1:]))
        if args[0] is None:
            raise TypeError("set requires a value")
        result = result if isinstance(result, bool) else None
    elif operation.op == "cas":
        args = (_value(args[0]), _value(args[1]))
        result = _flag(result, "cas")
        if operation.ok and result is None:
            result = True
    elif operation.op == "incr":
        args = (_integer(args[0]) if args else 1,)
        if operation.ok and result is not None:
            result = _integer(result)
    elif operation.op == "append":
        args = (_value(args[0]),)
        if args[0] is None:
            raise TypeError("append requires a value")
        result = None if result is None else _integer(result)
    elif operation.op == "stale":
        args = (None if args[0] is None else _integer(args[0]),)
        result = _value(result)
    elif operation.op in ("txn", "commands"):
        args = tuple(map(canonical if operation.op == "txn" else collections.canonical, args))
        if operation.ok:
            if not isinstance(result, list | tuple) or len(result) != len(args):
                raise TypeError("a transaction must have one result per argument")
            result = tuple(result)
    elif operation.op == "get":
        result = _value(result)
    elif operation.op == "del":
        result = _flag(result, "del")
    return args, result


def _has_ttl(operation: Operation) -> bool:
    return operation.op == "set" and len(operation.args) == 2


def _flag(value: Any, op: str) -> bool | None:
    """Convert a result to True, False or None, also accepting 1 and 0."""
    if value not in (True, False, None):
        raise TypeError(f"the result of {op} must be true, false or null")
    return None if value is None else bool(value)


def _value(value: Any) -> str | None:
    """Return a string or None unchanged, and any other value as JSON text."""
    return value if value is None or isinstance(value, str) else json.dumps(value)


def _integer(value: Any) -> int:
    if isinstance(value, bool) or not isinstance(value, int):
        raise TypeError(f"expected an integer, got {value!r}")
    return value


def load(path: str | Path) -> list[Operation]:
    with open(path, encoding="utf-8") as file:
        lines = [(number, line) for number, line in enumerate(file) if line.strip()]
    return [parse(line, number) for number, line in lines]


def dump(history: Iterable[Operation], path: str | Path) -> None:
    with open(path, "w", encoding="utf-8") as file:
        file.writelines(operation.to_json() + "\n" for operation in history)


def by_key(history: Iterable[Operation]) -> dict[str, list[Operation]]:
    parts: dict[str, list[Operation]] = {}
    for operation in history:
        parts.setdefault(operation.key, []).append(operation)
    return parts
