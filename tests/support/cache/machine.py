"""Application of log entries to a state machine that belongs to no replica."""

from raftcache.cache import Machine
from raftcache.cache.command_batch import CommandBatch, Results, decode_entry
from raftcache.cache.ops import LogCommand, Result


def apply_command(machine: Machine, command: LogCommand) -> list[Result]:
    """Apply a decoded log entry without the shortcuts, and return one result per operation."""
    return [*machine.apply_each(command)]


def apply_payload(
    machine: Machine, payload: bytes | memoryview, proposed: list[CommandBatch] | None = None
) -> list[Results]:
    """Decode and apply a log entry, as a replica does."""
    return machine.apply_entry(decode_entry(payload, proposed), len(payload), proposed)
