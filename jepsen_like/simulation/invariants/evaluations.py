"""A record of the client operations behind each logged ``Effects``, for ``at_most_once``."""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple
from unittest.mock import patch

from msgspec.msgpack import encode
from msgspec.structs import replace

from raftcache.cache.engine.effects import keys_of, rebase
from raftcache.cache.ops import Effects, Prepare, Result, Status
from raftcache.cluster.batches import Batch
from raftcache.compat.redis.evaluation.evaluator import CommandEvaluator
from raftcache.compat.redis.evaluation.overlay import Overlay, Savepoint

Executed = tuple[tuple[Any, Result], ...]
"""Operations, each with its result."""


class _Evaluation(NamedTuple):
    executed: Executed
    for_prepare: bool
    proposed: bool = False


class Evaluations:
    """The operations that leaders have evaluated, kept until their effects are applied."""

    def __init__(self) -> None:
        self._pending: dict[object, list[_Evaluation]] = {}

    @contextlib.contextmanager
    def recording(self) -> Iterator[None]:
        """Record the evaluations of all groups for the duration of the context."""
        pending = self._pending
        finish = CommandEvaluator.finish

        class RecordingOverlay(Overlay):
            def __init__(self, *args: Any) -> None:
                super().__init__(*args)
                self.executed: Executed = ()
                self.saved: dict[int, Executed] = {}

            def evaluate(self, op: Any) -> Result:
                return self.record(super().evaluate, op)

            def evaluate_part(self, op: Any, reply_bytes: int) -> Result:
                return self.record(super().evaluate_part, op, reply_bytes)

            def record(self, evaluate: Callable[..., Result], op: Any, *args: Any) -> Result:
                before = self.executed
                try:
                    result = evaluate(op, *args)
                finally:
                    self.executed = before  # nested operations are part of ``op``
                self.executed += ((op, _without_values(result)),)
                return result

            def savepoint(self) -> Savepoint:
                savepoint = super().savepoint()
                self.saved[id(savepoint)] = self.executed
                return savepoint

            def roll_back(self, to: Savepoint) -> None:
                super().roll_back(to)
                self.executed = self.saved.get(id(to), self.executed)

            def effects(self, *, list_reads: bool = False) -> Effects:
                effects = super().effects(list_reads=list_reads)
                evaluation = _Evaluation(self.executed, for_prepare=list_reads)
                pending.setdefault(_identity(effects), []).append(evaluation)
                return effects

        def recording_finish(evaluator: CommandEvaluator) -> tuple[list[Batch], int]:
            batches, operations = finish(evaluator)
            if batches and type(effects := batches[0].ops[0]) is Effects:
                self.on_proposed(effects)
            return batches, operations

        with (
            patch(f"{Overlay.__module__}.Overlay", RecordingOverlay),
            patch.object(CommandEvaluator, "finish", recording_finish),
        ):
            yield

    def on_proposed(self, effects: Effects) -> None:
        if waiting := self._pending.get(_identity(effects)):
            waiting[-1] = waiting[-1]._replace(proposed=True)

    def take(self, op: Any, result: Result) -> list[tuple[Any, Result]]:
        """Return the submitted operations that the logged ``op`` executed, with their results."""
        effects = op.part if type(op) is Prepare else op
        if type(effects) is not Effects:
            return [(op, result)]
        if not (waiting := self._pending.get(_identity(effects))):
            return []  # part of an evaluation over several groups
        # Evaluations can have identical effects. Those for a ``Prepare`` are logged in order, and
        # so are the others that the leader has proposed.
        fits = [each.for_prepare if type(op) is Prepare else each.proposed for each in waiting]
        executed = waiting.pop(fits.index(True) if any(fits) else 0).executed
        if result.status is not Status.OK:
            return []
        if type(op) is Prepare:
            return [(replace(op, part=part, evaluated=None), result) for part, _ in executed]
        return [(each, rebase(x, effects.version, result.number)) for each, x in executed]


def _identity(effects: Effects) -> object:
    """Return an identifier that distinguishes evaluations that start from the same state."""
    times = effects.time_ms, effects.unix_ms
    sessions = [(use.session, use.seq, use.digest) for use in effects.sessions]
    content = encode((effects.changes, effects.events, sessions))
    return effects.version, effects.steps, times, content, *keys_of(effects)


def _without_values(result: Result) -> Result:
    """Drop the values, which a node counts as client memory while they are referenced."""
    return replace(result, value=None, parts=tuple(map(_without_values, result.parts)))
