"""Plain-language descriptions of linearizability violations.

The *culprit* is the first operation whose result no linearization explains. Replaying the history
before it shows which write it missed. Clients cannot always tell whether that write was lost or
only hidden by a stale read, so a description names one cause only if later operations confirm it.
"""

import json
from collections.abc import Sequence
from dataclasses import replace
from itertools import accumulate
from typing import Any, Final

from jepsen_like.checkers.history import INITIAL_TIME, Evidence, Operation
from jepsen_like.checkers.models import INITIAL, CacheModel, State

MULTI_KEY_OPS: Final = ("txn", "commands")
MAX_OMITTED_WRITES: Final = 30
"""Number of recent writes that are each left out of a replay, which takes quadratic time."""
MAX_TEXT_LENGTH: Final = 160
MAX_CONCURRENT: Final = 6
"""Number of concurrent operations in the evidence of a violation without a single cause."""

_Finding = tuple[str, str, Evidence]
"""The name of an anomaly, the reason in words, and the operations that contradict the culprit."""


def explain(
    culprit: Operation, prefix: Sequence[Operation], history: Sequence[Operation], model: CacheModel
) -> tuple[str, Evidence]:
    """Describe a violation in one key's ``history``. ``prefix`` linearizes what came before."""
    replay = _Replay(culprit, prefix, history, model)
    anomaly, reason, others = (
        replay.rejected_write()
        or replay.late_expiration()
        or replay.earlier_state()
        or replay.omitted_write()
        or replay.impossible_result()
    )
    # The prefix lacks the results of the operations that ended after the culprit.
    recorded = {x.index: x for x in history}
    evidence = [(recorded[x.index], role) for x, role in others if x.index != culprit.index]
    text = f"{anomaly} on key {culprit.key}: {_reply(culprit)}, {reason}"
    return text, ((culprit, "Wrong result"), *evidence)


class _Replay:
    """Each public method returns a finding, if the history shows that anomaly."""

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

    def rejected_write(self) -> _Finding | None:
        writers = self._writers_of(self._culprit.result) if self._culprit.op == "get" else []
        if not writers or any(write.ok is not False for write in writers):
            return None
        reason = f"although {_call(writers[0])} was reported as not applied"
        return "rejected write applied", reason, ((writers[0], "Rejected write"),)

    def late_expiration(self) -> _Finding | None:
        state = self._states[-1]
        if self._fits(state, self._culprit) or not self._fits(State(state.value), self._culprit):
            return None
        writes = ((x, "Write with a TTL (ms)") for x in self._history if x.index == state.expiry)
        return "late expiration", "although the TTL had ended", (*writes,)

    def earlier_state(self) -> _Finding | None:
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
            return self._missed_write(missed[-1], state, self._source(last))
        for other in self._prefix[last:]:
            if other.ok and not self._fits(self._model.step(state, culprit) or state, other):
                evidence = (*self._source(last), (other, "Conflicting result"))
                return "conflicting results", f"although {_reply(other)}", evidence
        return None

    def omitted_write(self) -> _Finding | None:
        """Find a write that is missing although later writes, such as appends, are present."""
        candidates = []
        for position in self._acknowledged[-MAX_OMITTED_WRITES:]:
            state = self._states_from(self._states[position], self._prefix[position + 1 :])[-1]
            if self._fits(state, self._culprit):
                candidates.append((position, state))
        if len(candidates) != 1 or self._fits(self._states[-1], self._culprit):
            return None
        return self._missed_write(*candidates[0])

    def impossible_result(self) -> _Finding:
        reason = "which no order of the operations explains"
        if not self._acknowledged:
            return "impossible result", reason, self._concurrent(self._culprit)
        write = self._prefix[self._acknowledged[-1]]
        evidence = ((write, "Last acknowledged write"), *self._concurrent(write))
        return "impossible result", f"{reason}; before it, {_reply(write)}", evidence

    def _concurrent(self, since: Operation) -> Evidence:
        """Return operations that overlap the time from ``since`` to the culprit, writes first."""
        found = [
            x
            for x in self._history
            if x.index not in (since.index, self._culprit.index)
            and (x.end is None or x.end >= since.start)
            and not _precedes(self._culprit, x)
        ]
        found.sort(key=lambda x: (self._model.is_read_only(x), -x.start))
        role = "Concurrent" + f" (one of {len(found)})" * (len(found) > MAX_CONCURRENT)
        return tuple((x, role) for x in found[:MAX_CONCURRENT])

    def _source(self, position: int) -> Evidence:
        """Return the write that produced the state before ``position``, if there is one."""
        changes = [at for at in range(position) if self._states[at] != self._states[at + 1]]
        if not changes or self._prefix[changes[-1]].op in ("expire", *MULTI_KEY_OPS):
            return ()
        return ((self._prefix[changes[-1]], "Older write"),)

    def _missed_write(self, position: int, seen: State, source: Evidence = ()) -> _Finding:
        """Describe a culprit that saw the state ``seen``, which lacks the write at ``position``."""
        write = self._prefix[position]
        written = self._states[position + 1]
        reason = f"as if {_call(write)}, acknowledged {_time(write)}, had not happened"
        evidence = (*source, (write, "Missed write"))
        if any(x.op == "incr" and x.args[0] < 0 for x in self._history):
            # A repeated decrement has the same effect.
            return "wrong count", reason, ((write, "Acknowledged write"), *self._concurrent(write))
        if seen.value is None and written.expiry >= 0:
            return "lost write, stale read or early expiration", reason, evidence
        later = [x for x in self._history if x.ok and _precedes(self._culprit, x)]
        reads = [x for x in later if x.op == "get" and x.result == written.value]
        if reads and self._writers_of(written.value) == [write]:
            reason += f"; a read {_time(reads[0])} returned that write"
            return "stale read", reason, (*evidence, (reads[0], "Sees the write"))
        unchanged = all(self._model.step(seen, x) == seen for x in later)
        if unchanged and (missing := [x for x in later if not self._fits(self._states[-1], x)]):
            reason += "; no later operation saw that write"
            return "lost write", reason, (*evidence, (missing[-1], "Still misses the write"))
        return "lost write or stale read", reason, evidence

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
    return f"{describe(operation)} {_time(operation)}"


def describe(operation: Operation) -> str:
    """Return the call and its outcome, such as ``get() found no value``."""
    match operation.op, operation.result:
        case _ if not operation.ok:
            result = "has an unknown outcome" if operation.ok is None else "was rejected"
        case ("get" | "stale", None) | ("del", False):
            result = "found no value"
        case ("set", True):
            result = "created the key"
        case ("set", False):
            result = "replaced a value"
        case ("del", True):
            result = "removed a value"
        case ("cas", False):
            result = "failed its comparison"
        case ("cas" | "set" | "del" | "append", None) | ("cas", True):
            result = "succeeded"
        case _:
            result = f"returned {_json(operation.result)}"
    return f"{_call(operation)} {result}"


def _time(operation: Operation) -> str:
    if operation.start == INITIAL_TIME:
        return "before the history began"
    return f"at {(operation.end or 0) / 1e9:.3f} s"


def _json(value: Any) -> str:
    return _shorten(json.dumps(value))


def _shorten(text: str) -> str:
    half = MAX_TEXT_LENGTH // 2
    return text if len(text) <= MAX_TEXT_LENGTH else f"{text[:half]} ... {text[-half:]}"
