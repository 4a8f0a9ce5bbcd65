"""Checker that the logged effects of commands equal their replay on the reference model.

The log contains only ``Effects``, so the operations behind them are recorded when a leader
evaluates them. When the effects are installed, the model executes the same operations on a copy of
its state. The results and the changed keys must be equal. The model cannot run Lua, so evaluations
with scripts are left to ``read_sets`` and the clients' checkers.

An evaluation over several groups is replayed once every group has validated its part, on the
entries that the groups' models had at those moments.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Any
from unittest.mock import patch

from msgspec.msgpack import encode
from msgspec.structs import replace

from jepsen_like.reference.model import (
    ReferenceEntry,
    ReferenceModel,
    Step,
    detached,
    effects_in,
    keys_of,
    locks_of,
    shifted,
)
from jepsen_like.reference.semantics import Event, events_by_key
from jepsen_like.reference.sessions import DISCARDED
from raftcache.cache.engine import state_machine
from raftcache.cache.engine.long_replies import PLACEHOLDER
from raftcache.cache.engine.registry import needs_evaluation
from raftcache.cache.errors import KeyLockedError
from raftcache.cache.ops import (
    NOT_APPLIED,
    Atomic,
    Effects,
    Eval,
    Idempotent,
    LogCommand,
    Prepare,
    Result,
    Status,
)
from raftcache.compat.redis.evaluation import cross_group
from raftcache.compat.redis.evaluation.cross_group_overlay import UNCOMMITTED, ClusterOverlay
from raftcache.compat.redis.evaluation.overlay import (
    Overlay,
    Savepoint,
    evaluate_prepare,
    overlay_on,
)


class Evaluation(list[tuple[Any, Result]]):
    """The operations evaluated on one ``Overlay`` of a state machine, each with its result."""

    for_prepare = False

    def __init__(
        self, evaluated: Iterable[tuple[Any, Result]], notifies: bool, reply_bytes: int = 0
    ) -> None:
        super().__init__(evaluated)
        self.notifies = notifies
        """Whether keyspace notifications were recorded during the evaluation."""
        self.reply_bytes = reply_bytes
        """``Prepare.reply_bytes``, if the operation is a slice of a cross-group transaction."""

    def events_difference(self, found: Iterable[Event], steps: Iterable[Step]) -> str:
        """Describe how the logged notifications differ from those of a replay, if they do."""
        logged, expected = map(events_by_key, (found, (x for step in steps for x in step.events)))
        if not self.notifies or logged == expected:
            return ""
        return f"the notifications of {self} are {logged}, expected {expected}"


@dataclass
class _CrossGroupEvaluation:
    """An evaluation by the sequencer, and the parts of its effects validated so far."""

    evaluation: Evaluation
    unix_ms: int
    read: dict[bytes, tuple[int, int] | None]
    """``Entry.deadline`` and ``Entry.date`` of each key read, as Unix times. None if missing."""
    remaining: int
    """Number of parts of the effects that still await validation by their group."""
    keys: dict[bytes, tuple[ReferenceEntry | None, ReferenceEntry | None, int]] = field(
        default_factory=dict
    )
    """Each key's entry before and after the effects, and its group clock at the time."""
    events: list[Event] = field(default_factory=list)

    def add(self, model: ReferenceModel, part: Effects) -> str:
        """Record a validated ``part``. After the last one, replay and describe any difference."""
        installed = model.copy()
        installed.on_valid_effects = None
        # The group may still vote no for lack of memory. The model checks that vote separately.
        installed.settings = replace(model.settings, budget_bytes=0)
        installed.evaluate(part)
        for key in keys_of(part):
            self.keys[key] = model.entries.get(key), installed.entries.get(key), model.time_ms
        self.events += part.events
        self.remaining -= 1
        return "" if self.remaining else self._replay()

    def _replay(self) -> str:
        model = ReferenceModel()
        model.time_ms, model.version = self.unix_ms, UNCOMMITTED
        for key, read in self.read.items():
            if key not in self.keys:
                return f"no group checked the version of {key!r}, which {self.evaluation} used"
            if (entry := self.keys[key][0]) is not None and read is not None:
                model.entries[key] = entry._replace(deadline=read[0], unix_ms=read[1])
        initial = dict(model.entries)
        for op, result in self.evaluation:
            # This model does not know whether a missing key has existed in the meantime.
            if type(op) is Atomic and op.watched and result.status is Status.PRECONDITION_FAILED:
                continue
            if not _same_result(result, expected := model.evaluate(op)):
                return f"the sequencer evaluated {op} to {result}, expected {expected}"
        for key, (before, found, time_ms) in self.keys.items():
            entry, old = model.entries.get(key), initial.get(key)
            if found is None or entry is None:
                same = found is entry
            else:
                kept = before and old and entry.deadline == old.deadline
                same = (found.value, found.flags) == (entry.value, entry.flags) and (
                    found.deadline == (entry.deadline and entry.deadline - self.unix_ms + time_ms)
                    or found.unix_ms == entry.unix_ms != 0
                    or bool(kept and before and found.deadline == before.deadline)
                )
            if not same:
                return (
                    f"the effects of {self.evaluation} at Unix time {self.unix_ms} leave {key!r} as"
                    f" {found} at time {time_ms}, expected {entry}"
                )
        return self.evaluation.events_difference(self.events, model.steps)


class Evaluations:
    """A record of the commands that leaders have executed, kept until their effects are applied."""

    def __init__(self) -> None:
        self._pending: dict[Any, list[Evaluation]] = {}
        self._parts: dict[Any, list[_CrossGroupEvaluation]] = {}
        """The pending cross-group evaluations, by each unvalidated part of their effects."""
        self.on_read_set: Callable[[Any, dict[bytes, int]], None] = lambda op, versions: None
        """Called with each evaluated script or cross-group operation and its read set so far."""

    @contextlib.contextmanager
    def recording(self) -> Iterator[None]:
        """Record the evaluations of all state machines for the duration of the context."""
        pending, pending_parts, on_read_set = self._pending, self._parts, self.on_read_set

        class Recorder(Overlay):
            evaluated: tuple[tuple[Any, Result], ...] = ()
            reserved_reply_bytes = depth = 0

            def evaluate(self, op: Any) -> Result:
                return self._record(super().evaluate, op)

            def evaluate_part(self, op: Any, reply_bytes: int) -> Result:
                self.reserved_reply_bytes = reply_bytes
                return self._record(super().evaluate_part, op, reply_bytes)

            def savepoint(self) -> Savepoint:
                savepoint = super().savepoint()
                self.__dict__.setdefault("saved", {})[id(savepoint)] = self.evaluated
                return savepoint

            def roll_back(self, to: Savepoint) -> None:
                super().roll_back(to)
                self.evaluated = self.__dict__.get("saved", {}).get(id(to), self.evaluated)

            def _record(self, function: Any, op: Any, *args: Any) -> Result:
                before = self.evaluated
                self.depth += 1
                try:
                    result: Result = function(op, *args)
                finally:
                    self.evaluated = before  # nested operations are part of ``op``
                    self.depth -= 1
                if (
                    not self.depth
                    and type(op) is not Idempotent
                    and (self.all_groups or _has_script(op))
                ):
                    on_read_set(op, {key: x[1] if x else 0 for key, x in self._stored.items()})
                self.evaluated += ((op, detached(result)),)
                return result

        class RecordingOverlay(Recorder):
            def effects(self, **options: Any) -> Effects:
                effects = super().effects(**options)
                evaluation = Evaluation(
                    self.evaluated, self.cache.notifies, self.reserved_reply_bytes
                )
                evaluation.for_prepare = options.get("list_reads", False)
                pending.setdefault(_identity(effects), []).append(evaluation)
                return effects

        class RecordingClusterOverlay(Recorder, ClusterOverlay):
            def parts(self) -> list[tuple[int, Effects]]:
                read = {key: x and (x.deadline, x.date) for key, x in self._stored.items()}
                parts = super().parts()
                if not any(_has_script(op) for op, _ in self.evaluated):
                    used = [part for _, part in parts if keys_of(part)]
                    whole = _CrossGroupEvaluation(
                        Evaluation(self.evaluated, self.cache.notifies),
                        self.cache.time_ms,
                        read,
                        len(used),
                    )
                    for part in used:
                        pending_parts.setdefault((_identity(part), part.reads), []).append(whole)
                return parts

        with (
            patch(f"{Overlay.__module__}.Overlay", RecordingOverlay),
            patch.object(cross_group, "ClusterOverlay", RecordingClusterOverlay),
        ):
            yield

    def difference(self, model: ReferenceModel, effects: Effects) -> str:
        """Describe how ``effects``, about to be installed on ``model``, differs from a replay."""
        if effects.version == UNCOMMITTED:
            waiting = self._parts.pop((_identity(effects), effects.reads), ())
            return max((each.add(model, effects) for each in waiting), default="")
        evaluation = next(iter(self._pending.get(_identity(effects), ())), None)
        same_state = (effects.version, effects.time_ms) == (model.version, model.time_ms)
        if not evaluation or not same_state or any(_has_script(op) for op, _ in evaluation):
            return ""
        # A stored result may be evicted after a retry has used it, without a change of the version.
        # Only the first use of a session can depend on it.
        first_uses = {use.session: use for use in reversed(effects.sessions)}
        if retried := [name for name, use in first_uses.items() if use.result is None]:
            model = model.with_evicted_sessions(retried)
        locked = {key for transaction in model.prepared.values() for key in transaction.locked}
        if not any(locked & locks_of(op) for op, _ in evaluation):
            return _replay(model, evaluation, effects)
        # An operation may end before it reads a locked key, for example at an earlier key of the
        # wrong type. Its result must then be correct for either outcome of the transaction.
        aborted, committed = _unlocked(model, commit=False), _unlocked(model, commit=True)
        return _replay(aborted, evaluation, effects) or _replay(committed, evaluation, effects)

    def take(self, op: Any, result: Result) -> list[tuple[Any, Result]]:
        """Return the client operations and results from which the logged ``op`` was computed."""
        effects = effects_in(op)
        waiting = None if effects is None else self._pending.get(_identity(effects))
        if effects is None or not waiting:
            return []
        # A ``Prepare`` can be logged before an earlier evaluation with identical effects.
        waiting.sort(key=lambda each: each.for_prepare != (type(op) is Prepare))
        evaluation = waiting.pop(0)
        if result.status is not Status.OK:
            return []
        if type(op) is Prepare:
            return [(replace(op, part=part, evaluated=None), result) for part, _ in evaluation]
        return [(each, shifted(x, effects.version, result.number)) for each, x in evaluation]


def as_logged(
    machine: state_machine.Machine, command: LogCommand, *, late: bool = False
) -> LogCommand:
    """Return ``command`` with its Redis commands on unlocked keys evaluated, as by a leader.

    The effects come first, or with ``late`` last, so that other operations can invalidate them.
    """
    new_overlay = partial(
        overlay_on, machine, command.now_ms, command.epoch_ms, command.min_version
    )
    overlay, ops, evaluated = new_overlay(), list[Any](), False
    overlay.deferred = None
    for op in command.ops:
        with contextlib.suppress(KeyLockedError):
            if not needs_evaluation(op):
                ops.append(op)
            elif type(op) is Prepare:
                ops.append(evaluate_prepare(new_overlay(), op))
            else:
                overlay.evaluate(op)
                evaluated = True
    if evaluated:
        ops.insert(len(ops) if late else 0, overlay.effects())
    return replace(command, ops=tuple(ops))


def _replay(model: ReferenceModel, evaluation: Evaluation, effects: Effects) -> str:
    """Replay ``evaluation`` on a copy of ``model``, and describe how ``effects`` differs."""
    replayed, installed = model.copy(), model.copy()
    replayed.on_valid_effects = installed.on_valid_effects = None
    for op, result in evaluation:
        if result.status in NOT_APPLIED:
            continue  # the admission of a session can change without a change of the version
        # Expired entries use memory until a log entry removes them.
        if result.status is Status.OUT_OF_MEMORY and model.changed:
            continue
        expected = replayed.evaluate(op, evaluation.reply_bytes)
        # For the same reason, a write that replaces an expired entry may need no further memory.
        if expected.status is Status.OUT_OF_MEMORY and model.changed.keys() & locks_of(op):
            settings, replayed.settings = replayed.settings, replace(model.settings, budget_bytes=0)
            expected = replayed.evaluate(op, evaluation.reply_bytes)
            replayed.settings = settings
        if expected != DISCARDED and not _same_result(result, expected):
            return f"the leader evaluated {op} to {result}, expected {expected}"
    installed.evaluate(effects)
    for key in (*keys_of(effects), *replayed.changed):
        found, entry = installed.entries.get(key), replayed.entries.get(key)
        if found != entry:
            return f"the effects of {evaluation} leave {key!r} as {found}, expected {entry}"
    return evaluation.events_difference(effects.events, replayed.steps[len(model.steps) :])


def _unlocked(model: ReferenceModel, *, commit: bool) -> ReferenceModel:
    """Return a copy with the undecided writes committed or aborted. Sessions remain locked."""
    other = model.copy()
    for txn, transaction in model.prepared.items():
        if transaction.committed:
            continue
        other.prepared[txn] = transaction._replace(op=replace(transaction.op, part=Atomic(())))
        for key, entry in transaction.writes.items() if commit else ():
            other.entries.pop(key, None)
            if entry is not None and not 0 < entry.deadline <= model.time_ms:
                other.entries[key] = entry
    return other


def _identity(effects: Effects) -> Any:
    """Return an identifier that distinguishes evaluations that start from the same state."""
    times = effects.time_ms, effects.unix_ms
    sessions = [(use.session, use.seq, use.digest) for use in effects.sessions]
    content = encode((effects.changes, effects.events, sessions))
    return effects.version, effects.steps, times, content, *keys_of(effects)


def _has_script(op: Any) -> bool:
    inner = op.op if type(op) is Idempotent else op
    return Eval in map(type, inner.ops if type(inner) is Atomic else (inner,))


def _same_result(found: Result, expected: Result) -> bool:
    """Return whether two results are equal, except for replies whose encoding was deferred."""
    if found.parts and len(found.parts) == len(expected.parts):
        return found.status is expected.status and all(
            map(_same_result, found.parts, expected.parts)
        )
    deferred = found.status is Status.OK and found.value is None and found.flags == PLACEHOLDER
    return found == expected or (deferred and found.version == expected.version)
