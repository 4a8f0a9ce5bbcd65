"""A node may be killed, or lose power, at any moment of its start: the next one goes as well."""

from __future__ import annotations

import pytest

from tests.support.storage import NodeMachine, commands, fill


def cut_short(machine: NodeMachine, changes: int, *, power: bool) -> bool:
    """Start a node that dies before the change after the next ``changes`` ones of its disk. Returns
    whether it did."""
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
def test_a_first_start_cut_short_at_any_change_of_the_disk_is_no_damage(power: bool) -> None:
    changes = 0
    while True:
        machine = NodeMachine(changes)
        machine.runtime.process.crash()
        if not cut_short(machine, changes, power=power):
            break
        machine.runtime = machine.boot()
        for journal in machine.open_all():
            fill(journal, b"x")
        machine.run()
        assert [commands(journal) for journal in machine.restart_all()] == [[b"x"]] * 3
        changes += 1
    assert changes > 30


def test_a_later_start_cut_short_at_any_change_of_the_disk_loses_nothing() -> None:
    """First by a kill, which leaves what it did in the page cache, then by a power failure."""
    changes = 0
    while True:
        machine = NodeMachine(changes)
        for journal in machine.open_all():
            fill(journal, b"x")
        machine.run()
        machine.runtime.process.crash()
        if not cut_short(machine, changes, power=False):
            break
        cut_short(machine, changes // 2, power=True)
        machine.runtime = machine.boot()
        assert [commands(journal) for journal in machine.open_all()] == [[b"x"]] * 3
        changes += 1
    assert changes > 5
