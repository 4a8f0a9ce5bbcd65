"""Tests that a kill or power failure at any point during startup is recoverable."""

import pytest

from tests.support.storage import NodeStorageHost, commands, fill


def start_and_crash(machine: NodeStorageHost, changes: int, *, power: bool) -> bool:
    """Start a node that crashes after ``changes`` disk changes, and return whether it crashed."""
    runtime = machine.runtime = machine.boot()
    machine.disk.crash_after(changes, lambda: runtime.process.crash(power))
    try:
        machine.open_all()
        machine.run()
    except Exception:
        assert not runtime.process.alive
    machine.disk.crash_after(-1, lambda: None)
    return not runtime.process.alive


@pytest.mark.parametrize("power", [False, True])
def test_interrupted_first_start_causes_no_corruption(power: bool) -> None:
    changes = 0
    while True:
        machine = NodeStorageHost(changes)
        machine.runtime.process.crash()
        if not start_and_crash(machine, changes, power=power):
            break
        machine.runtime = machine.boot()
        for log in machine.open_all():
            fill(log, b"x")
        machine.run()
        assert [commands(log) for log in machine.restart_all()] == [[b"x"]] * 3
        changes += 1
    assert changes > 30


def test_interrupted_restart_loses_nothing() -> None:
    """A kill, which leaves data in the page cache, is followed by a power failure."""
    changes = 0
    while True:
        machine = NodeStorageHost(changes)
        for log in machine.open_all():
            fill(log, b"x")
        machine.run()
        machine.runtime.process.crash()
        if not start_and_crash(machine, changes, power=False):
            break
        start_and_crash(machine, changes // 2, power=True)
        machine.runtime = machine.boot()
        assert [commands(log) for log in machine.open_all()] == [[b"x"]] * 3
        changes += 1
    assert changes > 5
