"""Differential tests of the state machine's shortcuts against its Python rules."""

import random
from collections.abc import Iterator
from itertools import product
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from raftcache.cache import Machine
from raftcache.cache.command_batch import CommandBatch, Results, decode_commands, decode_results
from raftcache.cache.engine.reader import CacheReader
from raftcache.cache.engine.registry import spec_of
from raftcache.cache.engine.transaction import run_atomic
from raftcache.cache.keyspace.eviction import RULES
from raftcache.cache.keyspace.table import rows
from raftcache.cache.ops import (
    INT64_MAX,
    INT64_MIN,
    MAX_TTL_MS,
    Atomic,
    Check,
    Condition,
    Configure,
    Delete,
    Expire,
    Get,
    Idempotent,
    Incr,
    Inspect,
    LogCommand,
    Match,
    ReadUnchanged,
    Set,
    SetMany,
    encode_command,
)
from raftcache.native import core
from raftcache.runtime.cluster_version import CLUSTER_VERSION
from tests.support.cache.machine import apply_command, apply_payload
from tests.support.cache.snapshots import restore_machine
from tests.support.cache.strategies import (
    at_pace,
    fastpath_operations,
    fastpath_transactions,
    keys,
    logs,
    no_evict_prefixes,
    operations,
    paces,
    policies,
    snapshot_of,
    ttls,
    values,
)
from tests.support.native.log_entries import assert_applied_identically
from tests.support.native.shortcuts import comparing
from tests.support.repetitions import EXAMPLES, seeds

only_sets = logs(st.builds(Set, keys, values, ttls), max_ops=30)

CONDITIONS = [
    None,
    *map(Condition, Match),
    *(Condition(x, (n,)) for x in (Match.VERSION_IN, Match.VERSION_NOT_IN) for n in (1, 9)),
    *(Condition(Match.FENCING_TOKEN, (n,)) for n in (1, 2)),
    Condition(Match.VALUE, value=b"5"),
]
TTLS = 0, 1, 70_000, MAX_TTL_MS
EXPIRATIONS = [*product((0, 70), (False, True), (0, 1, 5000, INT64_MAX))]
SAMPLES: list[Any] = [
    Get(b"k"),
    Inspect(b"k"),
    *(Set(b"k", value, ttl, len(value)) for value in (b"", b"v", bytes(5000)) for ttl in TTLS),
    *(Set(b"k", b"v", condition=each) for each in CONDITIONS),
    *(Set(b"k", b"v", ttl, 0, None, keep, False, at) for ttl, keep, at in EXPIRATIONS),
    *(Expire(b"k", ttl, each, False, at) for ttl, _, at in EXPIRATIONS[::3] for each in CONDITIONS),
    *(Check(b"k", each) for each in CONDITIONS[1:]),
    *(Delete(b"k", each) for each in CONDITIONS),
    *(Incr(b"k", by, None, ttl) for by in (0, 1, -7, INT64_MIN, INT64_MAX) for ttl in (0, 70)),
    *(
        Incr(b"k", by, bound=bound)
        for by in (0, 1, -1, INT64_MIN, INT64_MAX)
        for bound in (0, 1, -1, INT64_MIN, INT64_MAX)
    ),
    *(Incr(b"k", 1, each) for each in CONDITIONS),
    *(Expire(b"k", ttl) for ttl in TTLS),
    SetMany(((b"k", b"v"), (b"other", b""))),
]
SETUPS: list[tuple[Any, ...]] = [
    (),
    (Set(b"k", b"5"),),
    (Set(b"k", b"text", at_ms=4000),),
    (Set(b"k", b"-5", 0, 3), Expire(b"k", 900)),
]


@pytest.mark.parametrize("kind", [Get, Inspect, Check, Set, Delete, Incr, Expire, SetMany])
def test_shortcut_operation_matches_python(kind: type) -> None:
    samples = [op for op in SAMPLES if type(op) is kind]
    assert samples
    for setup, sample in product(SETUPS, samples):
        variants = [sample, Atomic((sample, Get(b"k")))]
        if not spec_of(sample).reads:
            variants.append(Idempotent(b"session", 1, sample))
        for op in variants:
            log = [LogCommand(1, (), (*setup, op, op))]
            compare("cache-lru", 0, (), [log], always_leads=True)


@settings(deadline=None, max_examples=EXAMPLES)
@given(
    policies,
    st.sampled_from([0, 1200, 6000]),
    no_evict_prefixes,
    st.lists(st.one_of(only_sets, logs(operations, max_batches=4)), max_size=4),
    paces,
)
def test_tables_have_same_entries_and_eviction_order(
    policy: str, budget: int, keep: tuple[bytes, ...], parts: list[list[LogCommand]], pace: int
) -> None:
    """Python applies the decoded operations, and C applies the encoded entry."""
    with at_pace(pace), comparing(Machine._execute):
        compare(policy, budget, keep, parts)


@settings(deadline=None, max_examples=2 * EXAMPLES)
@given(
    policies,
    st.sampled_from([0, 600, 1200, 6000]),
    no_evict_prefixes,
    logs(fastpath_transactions),
    paces,
)
def test_tables_apply_fast_path_transactions_identically(
    policy: str, budget: int, keep: tuple[bytes, ...], log: list[LogCommand], pace: int
) -> None:
    with at_pace(pace), comparing(run_atomic):
        compare(policy, budget, keep, [log])


@st.composite
def retried_writes(draw: st.DrawFn) -> list[LogCommand]:
    """Draw a log whose few writes, names and sequence numbers often form a retry or a conflict."""
    write = st.sampled_from(draw(st.lists(fastpath_operations, min_size=1, max_size=3)))
    names = st.sampled_from([b"", b"s", b"u" * 300, b"\0cs", b"\0ct", b"\0cu", b"\0rs"])
    idempotent = st.builds(
        Idempotent, names, st.sampled_from([0, 1, 1, 2, 3, 60_000, 2**63 - 1, -1]), write
    )
    limits = st.builds(
        Configure,
        st.sampled_from([0, 300, 3000]),
        policies,
        st.sampled_from([0, 30, 10_000]),
        st.sampled_from([0, 2, 100]),
    )
    return draw(logs(st.one_of(*[idempotent] * 8, write, limits), max_ops=10))


@settings(deadline=None, max_examples=2 * EXAMPLES)
@given(retried_writes(), st.sampled_from([0, 1, 4096]))
def test_tables_apply_idempotent_writes_identically(log: list[LogCommand], inline: int) -> None:
    previous = core.set_knob("inline_bytes", inline)
    try:
        with comparing(Machine._execute_idempotent):
            compare("cache-lru", 0, (), [log])
    finally:
        core.set_knob("inline_bytes", previous)


def test_c_table_applies_idempotent_writes_and_retries_without_python() -> None:
    machine = Machine()
    write = Set(b"k", b"v")
    ops = [Idempotent(b"s", seq, op) for seq, op in [(1, write), (1, write), (0, write)]]
    batch = decode_commands(CommandBatch(ops).encode())
    results = Results()
    cache = machine.cache.native
    assert cache is not None
    assert core.apply_commands(cache, batch, 0, 3, results, 1, machine.sessions.native, {}) == 3
    assert [each.status.name for each in results] == ["CREATED", "CREATED", "DATE_SUPERSEDED"]
    assert (batch.heavy, batch.changes) == (0, 3)


def compare(
    policy: str,
    budget: int,
    keep: tuple[bytes, ...],
    parts: list[list[LogCommand]],
    always_leads: bool = False,
) -> None:
    python = Machine(shortcuts=False)
    native = Machine()
    first = LogCommand(0, (), (Configure(budget, policy, 10_000, 100, no_evict_prefixes=keep),))
    for command in [first, *(each for part in parts for each in part)]:
        payload = encode_command(command)
        proposed = None  # follower
        if always_leads or len(payload) % 2:
            split = len(command.ops) // 2
            proposed = [CommandBatch(command.ops[:split]), CommandBatch(command.ops[split:])]
        results = apply_payload(native, payload, proposed)
        expected = apply_command(python, command)
        if proposed is not None:
            assert [each for batch in results for each in batch] == expected
        assert (native.stats.hits, native.stats.misses) == (python.stats.hits, python.stats.misses)
        assert python.cache.meter.work == native.cache.meter.work
        assert python.cache.table.unclassified == native.cache.table.unclassified
        assert snapshot_of(python) == snapshot_of(native)
        assert python.next_deadline_ms() == native.next_deadline_ms()
        assert python.cache.table.databases() == native.cache.table.databases()
        versions = {b"never written": 0}
        versions |= {key: entry.version for key, entry in rows(python.cache.table)}
        for machine in (python, native):
            assert machine.cache.table.versions([*versions] * 2) == versions
        for key, _ in rows(python.cache.table):
            assert python.reader.read(key) == native.reader.read(key)


@settings(deadline=None, max_examples=EXAMPLES)
@given(logs(st.one_of(operations, fastpath_transactions)), st.lists(keys, max_size=4), ttls)
def test_shortcut_read_unchanged_matches_python(
    log: list[LogCommand], read_keys: list[bytes], later_ms: int
) -> None:
    python = Machine(shortcuts=False)
    native = Machine()
    for command in log:
        apply_command(python, command)
        apply_payload(native, encode_command(command), None)
    versions = range(python.cache.table.version + 1)
    now_ms = python.time_ms + later_ms
    ops = CommandBatch(
        [ReadUnchanged((key,), each) for key in read_keys for each in versions[-30:]]
    )
    expected, expired = python.reader.query(ops, now_ms)
    results, native_expired = native.reader.query(decode_commands(ops.encode()), now_ms)
    with comparing(CacheReader._query_one):
        assert ([*decode_results(results.encode())], native_expired) == ([*expected], expired)


@settings(deadline=None, max_examples=EXAMPLES)
@given(
    policies,
    st.lists(
        st.tuples(logs(operations, max_batches=2), st.integers(0, 3), st.integers(0, 2)),
        max_size=12,
    ),
    paces,
)
def test_overlapping_snapshots_equal_immediate_ones(
    policy: str, steps: list[tuple[list[LogCommand], int, int]], pace: int
) -> None:
    """Snapshots are started, read and abandoned at arbitrary times while others are in progress."""
    with at_pace(pace):
        compare_overlapping_snapshots(policy, steps)


def compare_overlapping_snapshots(
    policy: str, steps: list[tuple[list[LogCommand], int, int]]
) -> None:
    machine = Machine()
    readers = []
    for commands, action, number in steps:
        apply_command(machine, LogCommand(0, (), (Configure(6000, policy, 10_000, 100),)))
        for command in commands:
            apply_command(machine, command)
        if action == 0:
            readers.append((iter([*machine.snapshot()]), machine.snapshot()))
        elif readers:
            expected, chunks = readers[number % len(readers)]
            if action == 1:
                assert next(expected, b"") == next(chunks, b"")
            elif action == 2:
                assert b"".join(expected) == b"".join(chunks)
            else:
                del readers[number % len(readers)]
    for expected, chunks in readers:
        assert b"".join(expected) == b"".join(chunks)


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(1, 4))
def test_eviction_order_of_large_table_survives_restores(seed: int) -> None:
    """The queues span several chunks, and snapshots start and finish meanwhile."""
    rng = random.Random(seed)
    machines = [Machine(), Machine()]
    readers: list[tuple[Iterator[bytes], bytes]] = []
    budget = 250_000
    names = sorted(RULES)
    with at_pace(100):
        for now in range(0, 600, 10):
            settings = Configure(
                budget, rng.choice(names), 100, 10, cluster_version=CLUSTER_VERSION
            )
            written = [b"%d" % rng.randrange(3000) for _ in range(300)]
            ops = [Set(key, b"v", rng.choice([0, 200])) for key in written[:50]]
            first = (settings, *ops) if now % 50 == 0 else ()
            writes = (Set(key, b"v" * (now % 40)) for key in written)
            command = LogCommand(now, tuple(written[-100:]), (*first, *writes))
            machines[0] = restore_machine(snapshot_of(machines[0]))  # has compact queues
            for machine in machines:
                apply_command(machine, command)
            assert snapshot_of(machines[0]) == snapshot_of(machines[1])
            readers.append((machines[1].snapshot(), snapshot_of(machines[0])))
            if len(readers) > 3:
                chunks, expected = readers.pop(rng.randrange(4))
                assert b"".join(chunks) == expected


@settings(deadline=None, max_examples=4 * EXAMPLES)
@given(
    logs(operations, max_batches=1),
    st.lists(st.tuples(st.integers(0, 400), st.integers(0, 255)), max_size=3),
    st.binary(),
)
@example([], [(7, 5)], bytes(5))  # malformed receipts
def test_corrupt_log_entries_are_handled_identically(
    log: list[LogCommand], damage: list[tuple[int, int]], tail: bytes
) -> None:
    data = bytearray(encode_command(log[0] if log else LogCommand(0, (), ())))
    for index, byte in damage:
        data[index % len(data)] = byte
    payload = bytes(data) + (tail if damage else b"")
    assert_applied_identically(payload)
