"""Plain-language descriptions of linearizability violations.

The *culprit* is the first operation whose result no linearization explains. Replaying the history
before it shows which write it missed. Clients cannot always tell whether that write was lost or
only hidden by a stale read, so a description names one cause only if later operations confirm it.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import replace
from itertools import accumulate
from typing import Any, Final

from jepsen_like.checkers.history import INITIAL_TIME, Operation
from jepsen_like.checkers.models import INITIAL, CacheModel, State

MULTI_KEY_OPS: Final = ("txn", "commands")
MAX_OMITTED_WRITES: Final = 30
"""Number of recent writes that are each left out of a replay, which takes quadratic time."""
MAX_TEXT_LENGTH: Final = 160


def explain(
    culprit: Operation, prefix: Sequence[Operation], history: Sequence[Operation], model: CacheModel
) -> str:
    """Describe a violation in one key's ``history``. ``prefix`` linearizes what came before."""
    replay = _Replay(culprit, prefix, history, model)
    anomaly, evidence = (
        replay.rejected_write()
        or replay.late_expiration()
        or replay.earlier_state()
        or replay.omitted_write()
        or replay.impossible_result()
    )
    return f"{anomaly} on key {culprit.key}: {_reply(culprit)}, {evidence}"


class _Replay:
    """Each public method returns the name of an anomaly and the evidence, if there is any."""

    def __init__(
        self,
        culprit: Operation,
        prefix: Sequence[Operation],
        history: Sequence[Operation],
        model: CacheModel,
    ) -> None:
        self._culprit = culprit
        self._prefix = prefix
        self._history = history
        self._model = model
        self._states = self._states_from(INITIAL, prefix)
        """The state before each operation of the prefix, and the final state."""
        self._acknowledged = [
            position
            for position, operation in enumerate(prefix)
            if self._states[position] != self._states[position + 1]
            and _precedes(operation, culprit)
        ]
        """Positions of the writes that the culprit must reflect."""

    def rejected_write(self) -> tuple[str, str] | None:
        writers = self._writers_of(self._culprit.result) if self._culprit.op == "get" else []
        if not writers or any(write.ok is not False for write in writers):
            return None
        return "rejected write applied", f"although {_call(writers[0])} was reported as not applied"

    def late_expiration(self) -> tuple[str, str] | None:
        state = self._states[-1]
        if self._fits(state, self._culprit) or not self._fits(State(state.value), self._culprit):
            return None
        return "late expiration", "although the TTL had ended"

    def earlier_state(self) -> tuple[str, str] | None:
        """Find what has happened since the culprit's result was last correct."""
        culprit = self._culprit
        fitting = [at for at, state in enumerate(self._states) if self._fits(state, culprit)]
        if not fitting:
            return None
        last = fitting[-1]
        state = self._states[last]
        missed = [position for position in self._acknowledged if position >= last]
        if culprit.op in MULTI_KEY_OPS:  # the later writes may concern other keys or elements
            missed = [position for position in missed if position == last]
        if missed:
            return self._missed_write(missed[-1], state)
        for other in self._prefix[last:]:
            if other.ok and not self._fits(self._model.step(state, culprit) or state, other):
                return "conflicting results", f"although {_reply(other)}"
        return None

    def omitted_write(self) -> tuple[str, str] | None:
        """Find a write that is missing although later writes, such as appends, are present."""
        candidates = []
        for position in self._acknowledged[-MAX_OMITTED_WRITES:]:
            state = self._states_from(self._states[position], self._prefix[position + 1 :])[-1]
            if self._fits(state, self._culprit):
                candidates.append((position, state))
        if len(candidates) != 1 or self._fits(self._states[-1], self._culprit):
            return None
        return self._missed_write(*candidates[0])

    def impossible_result(self) -> tuple[str, str]:
        evidence = "which no order of the operations explains"
        if self._acknowledged:
            evidence += f"; before it, {_reply(self._prefix[self._acknowledged[-1]])}"
        return "impossible result", evidence

    def _missed_write(self, position: int, seen: State) -> tuple[str, str]:
        """Describe a culprit that saw the state ``seen``, which lacks the write at ``position``."""
        write, written = self._prefix[position], self._states[position + 1]
        evidence = f"as if {_call(write)}, acknowledged {_time(write)}, had not happened"
        if any(x.op == "incr" and x.args[0] < 0 for x in self._history):
            return "wrong count", evidence  # a repeated decrement has the same effect
        if seen.value is None and written.expiry >= 0:
            return "lost write, stale read or early expiration", evidence
        later = [x for x in self._history if x.ok and _precedes(self._culprit, x)]
        reads = [x for x in later if x.op == "get" and x.result == written.value]
        if reads and self._writers_of(written.value) == [write]:
            return "stale read", f"{evidence}; a read {_time(reads[0])} returned that write"
        unchanged = all(self._model.step(seen, x) == seen for x in later)
        if unchanged and any(not self._fits(self._states[-1], x) for x in later):
            return "lost write", f"{evidence}; no later operation saw that write"
        return "lost write or stale read", evidence

    def _writers_of(self, value: str | None) -> list[Operation]:
        """Return the writes of ``value``, or none if it may have been computed."""
        if any(x.op in ("incr", "append") for x in self._history):
            return []
        return [
            x
            for x in self._history
            if (x.op == "set" and x.args[0] == value) or (x.op == "cas" and x.args[1] == value)
        ]

    def _fits(self, state: State, operation: Operation) -> bool:
        return self._model.step(state, operation) is not None

    def _states_from(self, first: State, operations: Sequence[Operation]) -> list[State]:
        """Apply ``operations`` regardless of their results, and return all states."""

        def apply(state: State, operation: Operation) -> State:
            return self._model.step(state, replace(operation, ok=None)) or state

        return list(accumulate(operations, apply, initial=first))


def _precedes(first: Operation, second: Operation) -> bool:
    """Return whether ``first`` succeeded, and must take effect before ``second``."""
    if not first.ok or first.end is None:
        return False
    same_pipeline = first.pipeline is not None and first.pipeline == second.pipeline
    return first.end < second.start or (same_pipeline and first.index < second.index)


def _call(operation: Operation) -> str:
    if operation.op in MULTI_KEY_OPS:
        parts = (" ".join(map(str, part)).strip() for part in operation.args)
        return f"[{_shorten('; '.join(parts))}]"
    return f"{operation.op}({', '.join(map(_json, operation.args))})"


def _reply(operation: Operation) -> str:
    match operation.op, operation.result:
        case ("get", None) | ("set", True) | ("del", False):
            result = "found no value"
        case ("set", False) | ("del", True):
            result = "found an existing value"
        case ("cas", False):
            result = "failed its comparison"
        case ("cas" | "set" | "del" | "append", None) | ("cas", True):
            result = "succeeded"
        case _:
            result = f"returned {_json(operation.result)}"
    return f"{_call(operation)} {result} {_time(operation)}"


def _time(operation: Operation) -> str:
    if operation.start == INITIAL_TIME:
        return "before the history began"
    return f"at {(operation.end or 0) / 1e9:.3f} s"


def _json(value: Any) -> str:
    return _shorten(json.dumps(value))


def _shorten(text: str) -> str:
    half = MAX_TEXT_LENGTH // 2
    return text if len(text) <= MAX_TEXT_LENGTH else f"{text[:half]} ... {text[-half:]}"
