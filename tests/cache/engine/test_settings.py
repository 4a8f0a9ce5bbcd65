"""Tests of how run-time overrides (``ConfigOverride``) interact with the configured settings."""

from msgspec.structs import replace

from raftcache.cache import Machine
from raftcache.cache.ops import ConfigOverride, Configure, LogCommand, Op, Status
from tests.support.cache.machine import apply_command
from tests.support.cache.snapshots import restore_machine

CONFIGURED = Configure(5000, "cache-lru", 1000, 10, configured_memory=10_000)


def run(machine: Machine, op: Op) -> Status:
    (result,) = apply_command(machine, LogCommand(0, (), (op,)))
    return result.status


def machine_with_override() -> Machine:
    machine = Machine()
    assert run(machine, CONFIGURED) is Status.OK
    assert run(machine, ConfigOverride(memory_limit=700, policy="cache-s3fifo")) is Status.OK
    return machine


def effective_settings(machine: Machine) -> tuple[int, str]:
    assert machine.cache.table.budget == machine.settings.budget_bytes
    assert machine.cache.rule[0] == machine.settings.policy
    return machine.settings.memory_limit, machine.settings.policy


def test_override_survives_leader_change_and_snapshot() -> None:
    machine = restore_machine(b"".join(machine_with_override().snapshot()))
    assert run(machine, CONFIGURED) is Status.OK
    assert effective_settings(machine) == (700, "cache-s3fifo")


def test_new_configured_value_replaces_override() -> None:
    machine = machine_with_override()
    assert run(machine, replace(CONFIGURED, policy="allkeys-lru")) is Status.OK
    assert effective_settings(machine) == (700, "allkeys-lru")
    assert run(machine, replace(CONFIGURED, budget_bytes=900)) is Status.OK
    assert effective_settings(machine) == (700, "cache-lru")
    assert run(machine, replace(CONFIGURED, configured_memory=20_000)) is Status.OK
    assert effective_settings(machine) == (0, "cache-lru")


def test_override_with_configured_value_clears_it() -> None:
    machine = machine_with_override()
    assert run(machine, ConfigOverride(memory_limit=0, policy="cache-lru")) is Status.OK
    assert machine.settings == CONFIGURED


def test_override_waits_for_initial_settings() -> None:
    """Otherwise, the machine's defaults would be recorded as the configured values."""
    assert run(Machine(), ConfigOverride(memory_limit=700)) is Status.LOCKED
