"""Tests of the lower charge per entry that cluster version 10 introduces."""

import pytest
from msgspec.structs import replace

from raftcache.cache import Machine
from raftcache.cache.ops import Clear, Configure, Detach, Divide, Set, Status
from tests.support.cache.operations import apply_ops
from tests.support.cache.snapshots import restore_machine
from tests.support.cache.strategies import contents, snapshot_of

KEYS = 1000
PAYLOAD_BYTES = 20 + 50
OLD_COST = PAYLOAD_BYTES + 108
NEW_COST = PAYLOAD_BYTES + 72
OLD = Configure(KEYS * OLD_COST, "allkeys-lru", 1000, 10, cluster_version=9)
NEW = replace(OLD, cluster_version=10)


def write(machine: Machine, first: int, count: int) -> None:
    apply_ops(machine, *(Set(b"%020d" % x, bytes(50)) for x in range(first, first + count)))


def full_machine(settings: Configure = OLD, shortcuts: bool = True) -> Machine:
    machine = Machine(shortcuts=shortcuts)
    apply_ops(machine, settings)
    write(machine, 0, KEYS + 10)
    return machine


@pytest.mark.parametrize("shortcuts", [False, True])
def test_switch_evicts_nothing_and_makes_room(shortcuts: bool) -> None:
    machine = full_machine(shortcuts=shortcuts)
    before = contents(machine)
    assert (len(before), machine.stats.bytes) == (KEYS, KEYS * OLD_COST)
    apply_ops(machine, NEW)
    assert machine.stats.bytes == KEYS * NEW_COST
    write(machine, 2 * KEYS, KEYS // 4)
    assert before.items() <= contents(machine).items()
    write(machine, 3 * KEYS, KEYS)
    assert len(machine.cache) == KEYS * OLD_COST // NEW_COST


@pytest.mark.parametrize(("settings", "cost"), [(OLD, OLD_COST), (NEW, NEW_COST)], ids=["9", "10"])
def test_snapshot_and_flush_keep_the_charge(settings: Configure, cost: int) -> None:
    machine = restore_machine(snapshot_of(full_machine(settings)))
    assert machine.stats.bytes == len(machine.cache) * cost
    apply_ops(machine, Clear())
    write(machine, 0, 1)
    assert machine.stats.bytes == cost


def test_switch_leaves_condemned_entries_uncounted() -> None:
    machine = full_machine(replace(OLD, lease_reads=True))
    table = machine.cache.table
    condemned = len(table.condemned(KEYS))
    assert condemned > 0
    table.entry_bytes = 72
    assert table.used == (len(table) - condemned) * NEW_COST
    assert table.condemned_bytes == condemned * NEW_COST


@pytest.mark.parametrize(("settings", "cost"), [(OLD, OLD_COST), (NEW, NEW_COST)], ids=["9", "10"])
def test_both_halves_of_a_split_have_the_same_charge(settings: Configure, cost: int) -> None:
    original = full_machine()
    apply_ops(original, Divide())
    apply_ops(original, settings)
    assert all(original.cache.tables) and original.cache.table.unclassified
    for machine in (restore_machine(snapshot_of(original)), original):
        assert machine.stats.bytes == KEYS * cost
        while apply_ops(machine, Detach(1))[0].status is not Status.OK:
            pass
        for half in (machine, machine.detach(Detach(1))):
            assert half.stats.bytes == len(half.cache) * cost > 0
