"""Fuzzers and examples in which the state machine must match the reference model."""

from collections import Counter
from itertools import product
from random import Random
from unittest.mock import patch

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from jepsen_like.simulation.knobs import randomized_knobs
from raftcache.cache import Machine
from raftcache.cache.engine import sessions
from raftcache.cache.ops import (
    Atomic,
    Clear,
    Condition,
    Configure,
    Decide,
    Delete,
    Detach,
    Divide,
    Evict,
    Execute,
    Expire,
    Get,
    Idempotent,
    LogCommand,
    Match,
    Op,
    Prepare,
    Query,
    Result,
    Set,
    Simple,
    Status,
)
from raftcache.cluster.slots import SlotMap
from raftcache.compat.redis.evaluation.overlay import evaluate_prepare, overlay_on
from tests.components.cases import run_cases
from tests.support.cache.machine import apply_command
from tests.support.cache.overlay import evaluate
from tests.support.cache.snapshots import restore_machine
from tests.support.cache.strategies import (
    logs,
    no_evict_prefixes,
    operations,
    policies,
    snapshot_of,
    wild_logs,
)
from tests.support.reference.comparison import Comparison
from tests.support.reference.generator import EntryGenerator
from tests.support.reference.model import RULES, EvictionError, ReferenceModel
from tests.support.reference.semantics import check_backup
from tests.support.repetitions import EXAMPLES

KEYS = [b"key-%03d" % number for number in range(200)]
FILL: tuple[Op, ...] = (
    Configure(15_000, "allkeys-lru", 1000, 10),
    *(Set(key, bytes(35)) for key in KEYS[:100]),
)
ENTRIES = 30


def machine_matches_model(rng: Random) -> None:
    """Apply operations of every kind, with snapshot restores and perhaps a split in between."""
    with randomized_knobs(rng.getrandbits(32), 0.25), patch.object(sessions, "CLIENT_TTL_MS", 1000):
        pair = Comparison(encoded=True)
        policy = rng.choice(("cache-lru", rng.choice(RULES)))
        first = Configure(
            rng.choice((0, 6000, 10**6)),
            policy,
            idempotency_key_ttl_ms=rng.choice((500, 600_000)),
            max_idempotency_keys=rng.choice((1, 4, 100)),
            events=rng.choice(("", "", "KEAn")),
        )
        pair.apply(LogCommand(0, (), (first,), clock_origin_ms=10**6))
        apply_random_entries(rng, pair, ENTRIES)
        if rng.random() < 0.3:
            pair.apply(LogCommand(0, (), (Divide(),)))
            while pair.machine.cache.table.unclassified:  # the model sweeps all keys at once
                pair.apply(LogCommand(0, (), ()))
            apply_random_entries(rng, pair, ENTRIES // 6)
            pair.detach(Detach(1, rng.random() < 0.5), follow_child=rng.random() < 0.5)
            apply_random_entries(rng, pair, ENTRIES // 6)


def apply_random_entries(rng: Random, pair: Comparison, count: int) -> None:
    generator = EntryGenerator(rng, pair.model)
    for _ in range(count):
        pair.apply(generator.command(), late=rng.random() < 0.3, staged=rng.random() < 0.2)
        if rng.random() < (0.3 if pair.machine.participant.locks else 0.05):
            data = snapshot_of(pair.machine)
            pair.machine = restore_machine(data, rng.choice((True, False)))
            assert snapshot_of(pair.machine) == data
    sessions = pair.model.sessions.items()
    retries = [Idempotent(name, x.seq, x.op) for name, x in sessions if type(x.op) is not bytes]
    pair.apply(LogCommand(0, (), tuple(retries)))
    for entry in pair.model.entries.values():
        if type(entry.value) is not bytes:
            check_backup(entry.value)


def test_every_operation_type_matches_the_model() -> None:
    run_cases(machine_matches_model, 80)


@settings(max_examples=2 * EXAMPLES, deadline=None)
@given(policies, st.sampled_from([0, 1200, 6000]), no_evict_prefixes, logs(operations))
def test_machine_results_and_state_match_the_model(
    policy: str, budget: int, prefixes: tuple[bytes, ...], log: list[LogCommand]
) -> None:
    pair = Comparison()
    first = Configure(
        budget,
        policy,
        idempotency_key_ttl_ms=50,
        max_idempotency_keys=3,
        no_evict_prefixes=prefixes,
    )
    for command in [LogCommand(0, (), (first,)), *log]:
        pair.apply(LogCommand(command.now_ms, command.touched, command.ops, clock_origin_ms=1000))


@settings(deadline=None)
@given(wild_logs())
def test_invalid_operations_are_rejected_as_in_the_model(log: list[LogCommand]) -> None:
    pair = Comparison()
    for command in log:
        pair.apply(command)


@pytest.mark.parametrize("encoded", [False, True])
def test_every_condition_matches_the_model(encoded: bool) -> None:
    pair = Comparison(encoded=encoded)
    key = b"k"
    states: list[Op] = [Delete(key), Set(key, b"1"), Set(key, b"2", 5), Set(key, b"1", 9)]
    for state, match, get in product(states, Match, (False, True)):
        for write in (Set(key, b"3", 5), Expire(key, 5), Delete(key)):
            condition = Condition(match, (pair.model.version + 1,), b"1")
            pair.apply(LogCommand(0, (), (state, replace(write, condition=condition, get=get))))


@pytest.mark.parametrize("events", ["", "KEA"])
@pytest.mark.parametrize(
    "change",
    [
        pytest.param(LogCommand(5, (), ()), id="expiration"),
        pytest.param(LogCommand(0, (), (Clear(),)), id="flush"),
        pytest.param(LogCommand(0, (), (Configure(500, "cache-lru", 50, 3),)), id="smaller budget"),
        pytest.param(LogCommand(5, (), (Divide(),)), id="expiration in a split"),
    ],
)
def test_commit_after_a_change_matches_the_model(change: LogCommand, events: str) -> None:
    pair = Comparison(encoded=True)
    writes = Atomic(tuple(Set(key, b"", 5) for key in KEYS[:30]))
    for op in (Configure(0, "cache-lru", 50, 3, events=events), Prepare(b"txn", (), 100, writes)):
        pair.apply(LogCommand(0, (), (op,)))
    pair.apply(change)
    pair.apply(LogCommand(0, (), (Decide(b"txn", 100, commit=True),)))


@pytest.mark.parametrize(
    "op", [Execute("hget", b"k", (b"f",)), Query("hset", b"k", (b"f", b"v"))], ids=["read", "write"]
)
def test_command_in_wrong_operation_type_is_invalid(op: Execute | Query) -> None:
    assert overlay_on(Machine(), 0).evaluate(op) == Result(Status.INVALID)


@pytest.mark.parametrize(
    "change",
    [
        Set(b"k", b"new"),
        Prepare(b"txn", (), 100, Atomic((Delete(b"k"),))),
        Configure(0, "noeviction", 50, 3),
        Configure(0, "cache-lru", 50, 3, no_evict_prefixes=(b"k",)),
    ],
)
def test_outdated_eviction_keeps_the_key(change: Op) -> None:
    pair = Comparison()
    (written,) = pair.apply(LogCommand(0, (), (Set(b"k", b"old"),)))
    pair.apply(LogCommand(0, (), (change, Evict((b"k",), written.version))))
    assert b"k" in pair.machine.cache.table


def test_retry_is_not_applied_again_if_its_stored_result_was_evicted_earlier() -> None:
    pair = Comparison()
    settings = Configure(0, "cache-lru", idempotency_key_ttl_ms=50, max_idempotency_keys=1)
    push = Idempotent(b"\0cfirst", 1, Execute("rpush", b"k", (b"a",)))
    for op in (settings, push, Idempotent(b"\0csecond", 1, Execute("lpop", b"missing", ()))):
        pair.apply(LogCommand(0, (), (op,)))
    pair.apply(LogCommand(0, (), (push, push)))
    assert overlay_on(pair.machine, 0).evaluate(Query("llen", b"k", ())).value == b":1\r\n"


@pytest.mark.parametrize("delay", [0, 1])
def test_effects_are_validated_and_installed_as_in_the_model(delay: int) -> None:
    """With a delay, the effects are outdated by one log entry, so that some fail validation."""
    pair = Comparison()
    statuses = Counter[Status]()
    model = pair.model
    machine = pair.machine
    drawing = EntryGenerator(Random(2), model)
    for _ in range(120):
        command = drawing.command()
        prepare = next((op for op in command.ops if type(op) is Prepare), None)
        ops = [op for op in command.ops if isinstance(op, Simple | Atomic | Idempotent)]
        entry, _ = evaluate(machine, replace(command, ops=tuple(ops)))
        if prepare is not None and not machine.participant.locks:
            overlay = overlay_on(
                machine, command.now_ms, command.clock_origin_ms, command.min_version
            )
            entry = replace(entry, ops=(evaluate_prepare(overlay, prepare),))
        if delay:
            pair.apply(drawing.command())
        (result,) = pair.apply(entry)
        statuses[result.status] += type(entry.ops[0]) is not Prepare
        if not delay:
            pair.apply(drawing.command())
    assert statuses[Status.OK] > 30 and bool(statuses[Status.PRECONDITION_FAILED]) == delay


def test_prepared_transaction_locks_the_keys_that_it_reads() -> None:
    pair = Comparison()
    write = Set(b"read", b"v")
    prepare = Prepare(b"txn", (), 100, Atomic((Get(b"read"), Set(b"written", b"v"))))
    for op in (prepare, write):
        pair.apply(LogCommand(1, (), (op,)))
    assert pair.model.evaluate(write).status is Status.LOCKED


def test_idempotent_read_is_invalid_while_its_session_is_locked() -> None:
    pair = Comparison()
    prepare = Prepare(b"txn", (), 100, Atomic(()), session=(b"session", 1, bytes(16)))
    read = Idempotent(b"session", 2, Query("llen", b"jobs", ()))
    for op in (prepare, read):
        pair.apply(LogCommand(1, (), (op,)))
    assert pair.model.evaluate(read).status is Status.INVALID
    assert pair.model.evaluate(replace(read, op=Set(b"k", b"v"))).status is Status.LOCKED


@pytest.mark.parametrize(("budget", "vote"), [(10, Status.TOO_LARGE), (2000, Status.OUT_OF_MEMORY)])
def test_prepare_is_replayed_with_the_settings_of_its_evaluation(budget: int, vote: Status) -> None:
    pair = Comparison()
    fill = Configure(2000, "allkeys-lru", 50, 3), Set(b"k", bytes(1500))
    pair.apply(LogCommand(1, (), fill))
    prepare = Prepare(b"txn", (), 100, Atomic((Execute("rpush", b"jobs", (bytes(600),)),)))
    command = LogCommand(1, (), (Configure(budget, "noeviction", 50, 3), prepare))
    assert pair.apply(command)[1].status is vote


@pytest.mark.parametrize("half", [0, 1])
def test_sweep_must_evict_the_oldest_key_of_a_half(half: int) -> None:
    model = ReferenceModel()
    write = LogCommand(0, (), (Set(b"new", b""),))
    model.apply(LogCommand(0, (), (*FILL, Divide())))
    oldest, second, *_ = (key for key in KEYS if SlotMap(2).group_of(key) == half)
    model.copy().apply(write, [oldest])
    with pytest.raises(EvictionError, match="wrong eviction order"):
        model.apply(write, [second])


@pytest.mark.parametrize("policy", ["cache-lru", "cache-s3fifo"])
def test_key_condemned_ahead_of_the_sweep_ends_in_its_own_half(policy: str) -> None:
    machine = Machine()
    near = Configure(20_000, policy, 1000, 10, near_cache_prefixes=(b"key",))
    apply_command(
        machine, LogCommand(0, (), (near, *FILL[1:], Divide(), Set(b"lock:a", bytes(15_000))))
    )
    while machine.cache.table.unclassified:
        apply_command(machine, LogCommand(0, (), ()))
    tables = machine.detach(Detach(1)).cache.table, machine.cache.table
    assert all(table.condemned_bytes for table in tables)
    assert all(key in tables[1 - SlotMap(2).group_of(key)] for key in KEYS[:100])


def test_model_accepts_the_evictions_of_a_slow_sweep(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftcache.cache.keyspace.store.SWEEP_KEYS", 1)
    machine = Machine()
    model = ReferenceModel()
    rng = Random(1)
    for ops in (FILL, (Divide(),), *((Set(key, b""),) for key in rng.sample(KEYS, 200))):
        command = LogCommand(0, (rng.choice(KEYS),), ops)
        machine.cache.table.evicted = evicted = list[bytes]()
        assert apply_command(machine, command) == model.apply(command, evicted)
