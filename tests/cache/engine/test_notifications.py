"""The keyspace notifications of writes that take effect after they were evaluated."""

from typing import Any

import pytest

from raftcache.cache import Machine, SnapshotRestorer
from raftcache.cache.ops import Atomic, Configure, Decide, Incr, LogCommand, Prepare, Set
from raftcache.compat.redis.evaluation.overlay import overlay_on
from tests.support.cache.machine import apply_command
from tests.support.cache.overlay import apply, call


def configure(budget_bytes: int) -> Configure:
    return Configure(
        budget_bytes, "allkeys-lru", idempotency_key_ttl_ms=1, max_idempotency_keys=1, events="KA"
    )


def events_of(machine: Machine, *ops: Any) -> list[str]:
    machine.cache.table.events = []
    apply_command(machine, LogCommand(1, (), ops))
    return [event for event, _ in machine.cache.table.events]


def test_notifications_of_transaction_survive_snapshot_between_phases() -> None:
    machine = Machine()
    restorer = SnapshotRestorer()
    prepare = Prepare(b"t", ((0, 100), (1, 100)), 100, Atomic((Incr(b"k", 1),)))
    assert events_of(machine, configure(2**20), prepare) == []
    for chunk in machine.snapshot():
        restorer.add(chunk)
    assert events_of(restorer.finish(), Decide(b"t", 100, True)) == ["new", "incrby"]


def test_notifications_of_effects_precede_eviction_of_their_key() -> None:
    machine = Machine()
    events_of(machine, configure(2**20))
    overlay = overlay_on(machine, 1, 0, 0)
    overlay.evaluate(Set(b"k", bytes(1000)))
    effects = overlay.effects()
    assert events_of(machine, configure(500), effects) == ["new", "set", "evicted"]


@pytest.mark.parametrize("cross_group", [False, True])
def test_notification_for_unchanged_key_precedes_its_eviction(cross_group: bool) -> None:
    machine = Machine()
    create = call("xgroup", b"create", b"stream", b"group", b"0", b"MKSTREAM")
    apply(machine, LogCommand(1, (), (configure(1200), create)))
    op = Atomic((call("xgroup", b"setid", b"stream", b"group", b"0"), Set(b"k", bytes(1000))))
    two_phases = Prepare(b"t", ((0, 100), (1, 100)), 100, op), Decide(b"t", 100, True)
    machine.cache.table.events = []
    apply(machine, LogCommand(1, (), two_phases if cross_group else (op,)))
    events = [event for event, _ in machine.cache.table.events]
    assert events == ["xgroup-setid", "new", "set", "evicted"]
