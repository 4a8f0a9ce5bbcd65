"""Restoring a state machine in one step."""

from raftcache.cache.engine.state_machine import Machine, SnapshotRestorer


def restore_machine(data: bytes, shortcuts: bool = True) -> Machine:
    """Create a state machine from a complete snapshot, or raise ``SnapshotError``."""
    restorer = SnapshotRestorer()
    restorer.add(data)
    machine = restorer.finish()
    machine.cache.shortcuts = shortcuts
    return machine
