"""Tests of partial value updates: against a ``bytearray``, and with and without shortcuts."""

from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st

from raftcache.cache import Machine
from raftcache.cache.keyspace.table import Edit, Entry, Ghosts, Table
from raftcache.cache.ops import Append, Atomic, Configure, Get, LogCommand, Set
from tests.support.cache.long_values import apply_ops, bit, set_range
from tests.support.cache.machine import apply_command
from tests.support.cache.strategies import snapshot_of
from tests.support.repetitions import EXAMPLES

long_edits = st.one_of(
    st.builds(Set, st.just(b"a"), st.integers(4000, 4200).map(bytes), st.integers(0, 9)),
    st.builds(Set, st.just(b"b"), st.integers(0, 5000).map(bytes)),
    st.builds(Append, st.sampled_from([b"a", b"b"]), st.binary(max_size=200), st.just(9000)),
    st.builds(set_range, st.sampled_from([b"a", b"b"]), st.integers(0, 9000), st.binary()),
    st.builds(bit, st.sampled_from([b"a", b"b"]), st.integers(0, 40_000), st.integers(0, 1)),
    st.builds(Get, st.sampled_from([b"a", b"b"])),
)


@settings(deadline=None, max_examples=EXAMPLES)
@given(
    st.sampled_from(["cache-lru", "cache-s3fifo", "volatile-lru", "noeviction"]),
    st.sampled_from([0, 9_000, 14_000]),
    st.lists(st.one_of(long_edits, st.lists(long_edits, max_size=3)), max_size=20),
    st.integers(0, 20),
)
def test_edits_match_python_during_snapshot(
    policy: str, budget: int, edits: list[Any], moment: int
) -> None:
    machines = [Machine(shortcuts=False), Machine()]
    images = []
    snapshots = []
    returned_values = []
    for machine in machines:
        apply_ops(machine, Configure(budget, policy, 1000, 10))
    for number, edit in enumerate(edits):
        if number == moment:
            images = [snapshot_of(machine) for machine in machines]
            snapshots = [machine.snapshot() for machine in machines]
        op = Atomic(tuple(edit), independent=True) if isinstance(edit, list) else edit
        first, second = (
            apply_command(machine, LogCommand(number, (), (op,))) for machine in machines
        )
        assert first == second
        assert snapshot_of(machines[0]) == snapshot_of(machines[1])
        returned_values += [(each.value, bytearray(each.value or b"")) for each in first]
    assert all((value or b"") == copy for value, copy in returned_values)
    assert [b"".join(each) for each in snapshots] == images


@settings(deadline=None, max_examples=EXAMPLES)
@given(st.integers(0, 5000), st.lists(st.tuples(st.integers(0, 9000), st.binary(min_size=1))))
def test_table_edits_like_a_bytearray(size: int, chunks: list[tuple[int, bytes]]) -> None:
    table = Table("lru", Ghosts())
    model = bytearray(b"v" * size)
    table.store(b"k", Entry(bytes(model), 1, 5, 6, 7, 8), False, False)
    for version, (offset, new) in enumerate(chunks, 2):
        model = model.ljust(offset, b"\0")
        model[offset : offset + len(new)] = new
        table.edit(b"k", Edit(((offset, new),), len(model), version), False, False)
        assert tuple(table.get(b"k")) == (model, version, 5, 6, 7, 0)
        assert table.used == 1 + len(model)
