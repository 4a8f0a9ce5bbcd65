"""Restoring a state machine in one step."""

from __future__ import annotations

from raftcache.cache.engine.state_machine import Machine, SnapshotRestorer
from raftcache.cache.keyspace.table import DEFAULT_TABLE, AnyTable


def restore_machine(data: bytes, table_type: type[AnyTable] = DEFAULT_TABLE) -> Machine:
    """Create a state machine from a complete snapshot, or raise ``SnapshotError``."""
    restorer = SnapshotRestorer(table_type)
    restorer.add(data)
    return restorer.finish()
