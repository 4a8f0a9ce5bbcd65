"""Tests that snapshots are complete and deterministic, restore exactly, and are rejected if
corrupt.
"""

import random
from itertools import islice
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftcache.cache import Machine, SnapshotError, SnapshotRestorer
from raftcache.cache.engine.snapshot import CHUNK_BYTES, FRAME_ENTRIES, MAGIC, VERSION
from raftcache.cache.keyspace.table import Entry, rows
from raftcache.cache.ops import Delete, Idempotent, Incr, LogCommand, Set
from tests.support.cache.machine import apply_command
from tests.support.cache.snapshots import restore_machine
from tests.support.cache.strategies import (
    ALLKEYS,
    at_pace,
    configured,
    contents,
    logs,
    operations,
    paces,
    pinned_keys,
    policies,
    simple,
    snapshot_of,
)

each_policy = pytest.mark.parametrize("policy", ALLKEYS)


def order(machine: Machine) -> Any:
    """Return the state of the eviction policy."""
    table = machine.cache.table
    frozen = table.freeze()
    ghosts = [*table.ghosts.freeze()]
    return frozen.small, frozen.read(False, 10**6, 2**40)[4], ghosts


def missing_key_state(machine: Machine) -> Any:
    """Return the state kept about missing keys, and the refresh leases."""
    table = machine.cache.table
    return table.cleared, table.removals, [*machine.cache.refresh_leases.table.items()]


def filled(policy: str, entries: int = 300) -> Machine:
    """Return a machine with a history of evictions, expirations, sessions, flags and varied
    accesses.
    """
    rng = random.Random(1)
    machine = configured(policy, entries * 500)
    for now in range(entries):
        key = b"key:%d" % rng.randrange(entries)
        apply_command(
            machine,
            LogCommand(
                now,
                (b"key:%d" % rng.randrange(entries), b"key:0"),
                (
                    Set(key, bytes(rng.randrange(1500)), rng.randrange(1000), now % 3),
                    Set(b"key:%d" % now, b"v"),
                    Idempotent(b"%d" % (now % 7), now, Incr(b"n")),
                    Delete(b"key:%d" % rng.randrange(entries)),
                ),
            ),
        )
    return machine


@settings(deadline=None)
@given(policies, st.integers(0, 4000), logs(), logs(max_batches=20), paces)
def test_snapshot_plus_log_suffix_equals_full_replay(
    policy: str, budget: int, first: list[LogCommand], rest: list[LogCommand], pace: int
) -> None:
    """This also holds for a snapshot taken during a policy change."""
    with at_pace(pace):
        compare_with_restored(policy, budget, first, rest)


def compare_with_restored(
    policy: str, budget: int, first: list[LogCommand], rest: list[LogCommand]
) -> None:
    whole = configured(policy, budget)
    for batch in first:
        apply_command(whole, batch)
    restored = restore_machine(snapshot_of(whole))
    assert snapshot_of(restored) == snapshot_of(whole)
    for batch in rest:
        assert apply_command(restored, batch) == apply_command(whole, batch)
        assert snapshot_of(restored) == snapshot_of(whole)
        assert restored.next_deadline_ms() == whole.next_deadline_ms()


@settings(deadline=None)
@given(logs(operations), logs(operations))
def test_different_states_have_different_snapshots(
    a: list[LogCommand], b: list[LogCommand]
) -> None:
    first, second = Machine(), Machine()
    for batch in a:
        apply_command(first, batch)
    for batch in b:
        apply_command(second, batch)
    same = (
        list(contents(first).items()) == list(contents(second).items())
        and pinned_keys(first) == pinned_keys(second)
        and first.time_ms == second.time_ms
        and first.settings == second.settings
        and first.cache.table.version == second.cache.table.version
        and order(first) == order(second)
        and missing_key_state(first) == missing_key_state(second)
        and [(x.version, *rows(x)) for x in first.sessions.tables]
        == [(x.version, *rows(x)) for x in second.sessions.tables]
    )
    assert (snapshot_of(first) == snapshot_of(second)) == same


@each_policy
def test_eviction_order_and_counts_survive_restore(policy: str) -> None:
    machine = filled(policy)
    restored = restore_machine(snapshot_of(machine))
    assert order(restored) == order(machine)
    assert restored.settings == machine.settings
    assert (restored.stats.entries, restored.stats.bytes, restored.sessions.used) == (
        machine.stats.entries,
        machine.stats.bytes,
        machine.sessions.used,
    )


@each_policy
def test_restored_machine_evicts_the_same_keys(policy: str) -> None:
    machine = configured(policy, 5000)
    writes = tuple(Set(b"%d" % n, b"") for n in range(70))
    apply_command(machine, LogCommand(0, (), writes[:30]))
    apply_command(machine, LogCommand(0, (b"0", b"1", b"20") * 2, writes[30:60]))
    restored = restore_machine(snapshot_of(machine))
    for each in (machine, restored):
        apply_command(each, LogCommand(0, (), writes[60:]))
    assert restored.stats.evictions and snapshot_of(restored) == snapshot_of(machine)


@each_policy
def test_snapshot_is_unaffected_by_concurrent_writes(policy: str) -> None:
    machine = filled(policy)
    expected = snapshot_of(machine)
    chunks = machine.snapshot()
    received = [*islice(chunks, 2)]
    for number in range(500):
        ops = (Set(b"other:%d" % number, b"x" * 300, ttl_ms=5), Delete(b"key:%d" % number))
        apply_command(machine, LogCommand(400 + number, (b"key:%d" % number,), ops))
        apply_command(machine, LogCommand(400, (), (Idempotent(b"%d" % number, 1, Incr(b"n")),)))
        received.extend(islice(chunks, 1))
    received.extend(chunks)
    assert b"".join(received) == expected != snapshot_of(machine)


def test_snapshot_of_small_keys_has_a_chunk_per_frame() -> None:
    machine = Machine()
    empty = len([*machine.snapshot()])
    apply_command(
        machine, LogCommand(0, (), tuple(Set(b"%d" % n, b"") for n in range(4 * FRAME_ENTRIES)))
    )
    assert len([*machine.snapshot()]) == empty + 4


def test_snapshot_chunks_are_bounded_for_any_value_size() -> None:
    machine = Machine()
    apply_command(
        machine, LogCommand(0, (), (Set(b"big", bytes(3_000_000)), Set(b"b" * 400_000, b"")))
    )
    apply_command(
        machine, LogCommand(0, (), tuple(Set(b"%d" % n, bytes(5_000)) for n in range(1000)))
    )
    chunks = list(machine.snapshot())
    assert max(map(len, chunks)) <= CHUNK_BYTES
    assert snapshot_of(restore_machine(b"".join(chunks))) == b"".join(chunks)


@settings(deadline=None)
@given(st.integers(1, 3000), st.sampled_from(ALLKEYS))
def test_restore_accepts_arbitrary_chunk_boundaries(step: int, policy: str) -> None:
    data = snapshot_of(filled(policy, 60))
    restorer = SnapshotRestorer()
    for offset in range(0, len(data), step):
        restorer.add(data[offset : offset + step])
    assert snapshot_of(restorer.finish()) == data


@each_policy
def test_any_flipped_bit_is_detected(policy: str) -> None:
    data = snapshot_of(filled(policy, 12))
    rng = random.Random(2)
    for offset in range(len(data)):
        corrupted = bytearray(data)
        corrupted[offset] ^= 1 << rng.randrange(8)
        with pytest.raises(SnapshotError):
            restore_machine(bytes(corrupted))


@pytest.mark.parametrize("value", [-1, 2**63 - 1])
@pytest.mark.parametrize("field", ["time_ms", "clock_origin_ms", "deadline"])
def test_time_out_of_range_is_rejected(field: str, value: int) -> None:
    machine = Machine(shortcuts=False)
    if field == "deadline":
        machine.cache.store(b"key", Entry(b"value", 1, value))
    else:
        setattr(machine.cache if field == "clock_origin_ms" else machine.cache.table, field, value)
    with pytest.raises(SnapshotError, match=r"Expected `int`|malformed frame"):
        restore_machine(snapshot_of(machine))


@each_policy
def test_truncated_snapshot_is_rejected(policy: str) -> None:
    data = snapshot_of(filled(policy, 12))
    for length in range(len(data)):
        with pytest.raises(SnapshotError):
            restore_machine(data[:length])


@given(st.binary(max_size=300), st.binary(max_size=30))
def test_non_snapshot_data_is_rejected(data: bytes, tail: bytes) -> None:
    for candidate in (
        data,
        MAGIC + data,
        MAGIC + VERSION.to_bytes(2) + data,
        snapshot_of(Machine()) + b"x" + tail,
    ):
        with pytest.raises(SnapshotError):
            restore_machine(candidate)


def test_newer_snapshot_format_is_rejected() -> None:
    data = bytearray(snapshot_of(Machine()))
    data[len(MAGIC) + 1] = 9
    with pytest.raises(SnapshotError, match="format 9"):
        restore_machine(bytes(data))


def test_reordered_frames_are_rejected() -> None:
    machine = Machine()
    apply_command(
        machine, LogCommand(0, (), tuple(Set(b"%d" % n, bytes(1000)) for n in range(300)))
    )
    chunks = list(machine.snapshot())
    assert len(chunks) > 4
    chunks[2], chunks[3] = chunks[3], chunks[2]
    with pytest.raises(SnapshotError):
        restore_machine(b"".join(chunks))


@given(logs(simple))
def test_hit_and_miss_counters_are_not_in_the_snapshot(log: list[LogCommand]) -> None:
    machine = Machine()
    for batch in log:
        apply_command(machine, batch)
    before = snapshot_of(machine)
    machine.reader.read(b"a")
    machine.reader.read(b"none")
    assert machine.stats.hits + machine.stats.misses >= 2
    assert snapshot_of(machine) == before


def test_snapshot_with_pre_release_magic_is_rejected() -> None:
    data = b"raftcache\n" + snapshot_of(Machine()).removeprefix(MAGIC)
    with pytest.raises(SnapshotError, match="not a raftcache snapshot"):
        restore_machine(data)
