"""Application of log entries whose operations the leader must evaluate first."""

from collections.abc import Sequence
from itertools import groupby
from typing import Any

from msgspec.structs import replace

from raftcache.cache.command_batch import CommandBatch
from raftcache.cache.engine.long_replies import resolve_placeholders
from raftcache.cache.engine.registry import needs_evaluation
from raftcache.cache.engine.state_machine import Machine
from raftcache.cache.errors import KeyLockedError
from raftcache.cache.ops import LogCommand, Op, Prepare, Result, Status, encode_command
from raftcache.compat.redis.commands.spec import COMMANDS_BY_NAME, operation_for
from raftcache.compat.redis.evaluation.overlay import evaluate_prepare, overlay_on
from tests.support.cache.machine import apply_command, apply_payload


def call(name: str, *args: bytes) -> Any:
    """Return the operation for the Redis command ``name``."""
    return operation_for(COMMANDS_BY_NAME[name], args)


def evaluate(machine: Machine, command: LogCommand) -> tuple[LogCommand, list[Result]]:
    """Evaluate all operations of ``command`` on one overlay, without changing ``machine``.

    Returns:
        The log entry with their effects, and their results.
    """
    overlay = overlay_on(machine, command.now_ms, command.clock_origin_ms, command.min_version)
    results = []
    for op in command.ops:
        try:
            results.append(overlay.evaluate(op))
        except KeyLockedError:
            results.append(Result(Status.LOCKED))
    assert overlay.deferred is not None
    replies = [Result(Status.OK, value=b"".join(each)) for each in overlay.deferred.take()]
    results = [resolve_placeholders(result, replies) for result in results]
    return replace(command, ops=(overlay.effects(),)), results


def apply_entry(machine: Machine, entry: LogCommand, encoded: bool = False) -> list[Result]:
    """Apply an entry that needs no evaluation. The ``encoded`` form uses the fast path."""
    if not encoded:
        return apply_command(machine, entry)
    return [*apply_payload(machine, encode_command(entry), [CommandBatch(entry.ops)])[0]]


def apply(
    machine: Machine,
    command: LogCommand,
    *,
    encoded: bool = False,
    followers: Sequence[Machine] = (),
) -> list[Result]:
    """Apply the operations of ``command`` as a leader does, and return one result for each.

    Each run of Redis commands is evaluated and logged as effects, in a log entry of its own.

    Args:
        encoded: Whether to apply the entries in their encoded form, which uses the fast path.
        followers: Other state machines that apply the same entries.
    """

    def log(entry: LogCommand) -> list[Result]:
        for follower in followers:
            apply_payload(follower, encode_command(entry))
        return apply_entry(machine, entry, encoded)

    def kind_of(op: Op) -> object:
        return needs_evaluation(op) and (id(op) if isinstance(op, Prepare) else True)

    results = [] if command.ops else log(command)
    for evaluated, group in groupby(command.ops, kind_of):
        entry = replace(command, ops=tuple(group))
        command = replace(command, touched=())
        first = entry.ops[0]
        if not evaluated:
            results += log(entry)
        elif isinstance(first, Prepare):
            overlay = overlay_on(machine, entry.now_ms, entry.clock_origin_ms, entry.min_version)
            try:
                results += log(replace(entry, ops=(evaluate_prepare(overlay, first),)))
            except KeyLockedError:
                results.append(Result(Status.ABORTED, number=machine.time_ms))
        else:
            entry, outcomes = evaluate(machine, entry)
            assert log(entry) == [Result(Status.OK)]
            results += outcomes
    return results
