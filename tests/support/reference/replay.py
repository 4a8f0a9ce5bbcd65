"""Evaluation of commands as by a leader, and comparison of the effects with a replay on a model."""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from msgspec.structs import replace

from raftcache.cache import Machine
from raftcache.cache.engine.registry import needs_evaluation
from raftcache.cache.errors import KeyLockedError
from raftcache.cache.ops import NOT_APPLIED, Atomic, Effects, LogCommand, Prepare, Result, Status
from raftcache.compat.redis.evaluation.overlay import evaluate_prepare, overlay_on
from tests.support.reference.model import ReferenceModel, keys_of, locks_of
from tests.support.reference.semantics import events_by_key
from tests.support.reference.sessions import DISCARDED


class Evaluation(NamedTuple):
    effects: Effects
    executed: Sequence[tuple[Any, Result]]
    """The operations behind ``effects``, each with its result."""
    reply_bytes: int = 0
    """That of the enclosing ``Prepare``, if any."""


def as_logged(
    machine: Machine, command: LogCommand, *, late: bool = False
) -> tuple[LogCommand, list[Evaluation]]:
    """Replace the Redis commands with their effects, and omit those on locked keys.

    The effects come first, or with ``late`` last, so that other operations can invalidate them.
    """
    new_overlay = partial(
        overlay_on, machine, command.now_ms, command.clock_origin_ms, command.min_version
    )
    overlay = new_overlay()
    ops = list[Any]()
    executed = []
    evaluations = []
    overlay.deferred = None
    for op in command.ops:
        with suppress(KeyLockedError):
            if not needs_evaluation(op):
                ops.append(op)
            elif type(op) is Prepare:
                vote: Any = evaluate_prepare(new_overlay(), op)
                ops.append(vote)
                part = op.part, vote.evaluated
                evaluations.append(Evaluation(vote.part, [part], op.reply_bytes))
            else:
                executed.append((op, overlay.evaluate(op)))
    if executed:
        evaluations.append(Evaluation(overlay.effects(), executed))
        ops.insert(len(ops) if late else 0, evaluations[-1].effects)
    return replace(command, ops=tuple(ops)), evaluations


def check_evaluation(model: ReferenceModel, evaluation: Evaluation) -> None:
    """Check ``evaluation`` if ``model``, which is about to install it, still has the same state."""
    if (evaluation.effects.version, evaluation.effects.time_ms) != (model.version, model.time_ms):
        return
    locked = {key for transaction in model.prepared.values() for key in transaction.locked}
    if any(locked & locks_of(op) for op, _ in evaluation.executed):
        # An operation may end before it reads a locked key, for example at an earlier key of the
        # wrong type. Its result must then be correct for either outcome of the transaction.
        _replay(_unlocked(model, commit=False), evaluation)
        _replay(_unlocked(model, commit=True), evaluation)
    else:
        _replay(model, evaluation)


def _replay(model: ReferenceModel, evaluation: Evaluation) -> None:
    effects, executed, reply_bytes = evaluation
    replayed = model.copy()
    installed = model.copy()
    replayed.on_valid_effects = installed.on_valid_effects = None
    for op, result in executed:
        if result.status in NOT_APPLIED:
            continue  # the admission of a session can change without a change of the version
        # Expired entries use memory until a log entry removes them.
        if result.status is Status.OUT_OF_MEMORY and model.changed:
            continue
        expected = replayed.evaluate(op, reply_bytes)
        # For the same reason, a write that replaces an expired entry may need no further memory.
        if expected.status is Status.OUT_OF_MEMORY and model.changed.keys() & locks_of(op):
            replayed.settings = replace(model.settings, budget_bytes=0)
            expected = replayed.evaluate(op, reply_bytes)
            replayed.settings = model.settings
        assert expected in (result, DISCARDED), op
    installed.evaluate(effects)
    for key in (*keys_of(effects), *replayed.changed):
        assert installed.entries.get(key) == replayed.entries.get(key), (key, executed)
    if {"K", "E"} & {*model.settings.events}:
        events = replayed.events[len(model.events) :]
        assert events_by_key(effects.events) == events_by_key(events), executed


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
