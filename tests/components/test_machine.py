"""Fuzzers of the state machine that need no model: two machines must agree.

They cover what the reference model leaves open: every eviction order, and cleanup that takes
several log entries.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import islice
from random import Random
from typing import Any
from unittest.mock import patch

from jepsen_like.simulation.invariants.shadow import is_within
from jepsen_like.simulation.knobs import randomized_knobs
from raftcache.cache import Machine, ops
from raftcache.cache.command_batch import CommandBatch, decode_commands
from raftcache.cache.engine import sessions, snapshot
from raftcache.cache.engine.participant import all_keys
from raftcache.cache.engine.sessions import CLIENT_PREFIX
from raftcache.cache.keyspace import scan, store
from raftcache.cache.keyspace.eviction import RULES
from raftcache.cache.keyspace.table import DEFAULT_TABLE, Table
from tests.components.cases import run_cases
from tests.support.cache.overlay import apply, call
from tests.support.cache.snapshots import restore_machine
from tests.support.cache.strategies import snapshot_of

CLOCK_ORIGIN_MS = 10**6
ENTRIES = 40
TTLS_MS = (0, 0, 5, 5, 30)


class Workload:
    """Random log entries on a few keys, which refer to the current state of ``machine``."""

    def __init__(self, rng: Random, machine: Machine) -> None:
        self._rng, self._machine = rng, machine
        self.keys = [b"k%d" % number for number in rng.sample(range(99), rng.choice((2, 6, 30)))]
        self._sent: list[ops.Idempotent] = []

    def entry(self, *operations: Any) -> ops.LogCommand:
        """Return an entry with ``operations``, or with random ones."""
        rng = self._rng
        now_ms = self._machine.time_ms + rng.choice((0, 0, 1, 5))
        operations = operations or tuple(self._operation() for _ in range(rng.randint(1, 4)))
        return ops.LogCommand(now_ms, (rng.choice(self.keys),), operations, CLOCK_ORIGIN_MS)

    def fill(self) -> ops.LogCommand:
        return self.entry(*(ops.Set(key, b"0", self._rng.choice(TTLS_MS)) for key in self.keys))

    def settings(self, *, evicts: bool) -> ops.LogCommand:
        rng = self._rng
        budget = len(self.keys) * rng.choice((60, 120, 300)) if evicts else 0
        near = rng.choice(((), (), (b"k",), (*self.keys[::2],)))
        policy, max_keys = rng.choice([*RULES]), rng.choice((1, 100))
        return self.entry(ops.Configure(budget, policy, 50, max_keys, near_cache_prefixes=near))

    def _operation(self) -> Any:
        rng, machine = self._rng, self._machine
        match rng.randrange(12):
            case 0:
                key = rng.choice(self.keys)
                return ops.TakeRefreshLease(key, machine.read(key).version, 50)
            case 1:
                session = CLIENT_PREFIX + b"%d" % rng.randrange(4)
                now_us = 1000 * (CLOCK_ORIGIN_MS + machine.time_ms) + len(self._sent)
                self._sent.append(ops.Idempotent(session, now_us, self._write()))
                return self._sent[-1]
            case 2 if retries := [op for op in self._sent if {*all_keys(op)} <= {*self.keys}]:
                return rng.choice(retries)
            case 3:
                return self._atomic()
            case 4 | 5 | 6 if machine.participant.locks:
                txn = rng.choice([*machine.participant.locks.values()])
                return ops.Decide(txn, 0, commit=rng.random() < 0.7)
            case 4:
                until_ms = machine.time_ms + 100
                return ops.Prepare(rng.randbytes(8), ((0, until_ms),), until_ms, self._atomic())
            case 7 if victims := [*dict(machine.cache.table.condemned(4))]:
                return ops.Evict((*victims[1:],), machine.cache.table.version, (victims[0],))
        return self._write()

    def _atomic(self) -> ops.Atomic:
        parts = tuple(self._write() for _ in range(self._rng.randint(1, 3)))
        return ops.Atomic(parts, independent=self._rng.random() < 0.5)

    def _write(self) -> Any:
        rng, cache = self._rng, self._machine.cache
        key, other, ttl_ms = rng.choice(self.keys), rng.choice(self.keys), rng.choice(TTLS_MS)
        value = b"%d" % rng.randrange(10) * rng.choice((1, 1, 40))
        token = cache.refresh_leases.token(key, cache.time_ms) or 1
        writes = (
            ops.Set(key, value, ttl_ms),
            ops.Set(key, value, condition=ops.Condition(ops.Match.REFRESH_LEASE, (token,))),
            ops.SetMany(((key, value), (other, value))),
            ops.Incr(key, ttl_ms=ttl_ms),
            ops.Append(key, value, 100),
            ops.Expire(key, ttl_ms),
            ops.Expire(key, 0, at_ms=CLOCK_ORIGIN_MS + cache.time_ms + ttl_ms),
            ops.Delete(key),
            ops.Move(key, other, copy=rng.random() < 0.5),
            call("hset", key, other, value),
            call("rpush", key, value),
        )
        return rng.choice(writes)


@contextmanager
def tiny_limits(rng: Random) -> Iterator[None]:
    with (
        randomized_knobs(rng.getrandbits(32), 0.5),
        patch.object(sessions, "CLIENT_TTL_MS", 1000),
        patch.object(store, "PURGES_PER_BATCH", rng.choice((1, 1, 100))),
        patch.object(snapshot, "FRAME_ENTRIES", rng.choice((1, 3, 100))),
    ):
        yield


def observe(machine: Machine, entry: ops.LogCommand, keys: list[bytes]) -> dict[str, object]:
    """Apply ``entry``, and return all that a replica can observe of it."""
    cache = machine.cache
    reads = CommandBatch([ops.ReadUnchanged((key,), cache.table.version) for key in keys])
    evicted, changed = list[bytes](), list[bytes]()
    cache.table.evicted, cache.table.changed = evicted, changed
    results = apply(machine, entry, encoded=True)
    values, expiry_pending = machine.query(CommandBatch([*map(ops.Get, keys)]), entry.now_ms + 3)
    return {
        "results": results,
        "reads": ([*values], expiry_pending),
        "validated reads": [*machine.query(decode_commands(reads.encode()), entry.now_ms)[0]],
        "evicted": evicted,
        "changed": {*changed},
        "bytes": (cache.table.used, cache.table.pinned_bytes),
        "surveys": [x.survey((0, min(keys)), (1, b""), 4, 2) for x in cache.tables],
        "leases": cache.refresh_leases.table,
        "work": cache.meter.work,
        "next cleanup": machine.next_deadline_ms(),
    }


def replicas_agree(rng: Random) -> None:
    """One replica is pure Python. The other uses C if available, and is restored from snapshots."""
    with tiny_limits(rng):
        plain, other = Machine(table_type=Table), Machine()
        workload = Workload(rng, plain)

        def apply_to_both(entry: ops.LogCommand) -> None:
            keys = rng.sample(workload.keys, 2)
            assert observe(other, entry, keys) == observe(plain, entry, keys), entry

        apply_to_both(workload.settings(evicts=rng.random() < 0.7))
        apply_to_both(workload.fill())
        for _ in range(4):
            expected, unread, chunks = snapshot_of(plain), other.snapshot(), list[bytes]()
            for _ in range(ENTRIES // 4):
                apply_to_both(workload.entry())
                chunks += islice(unread, 1)
            assert b"".join((*chunks, *unread)) == expected, "the snapshots differ"
            if rng.random() < 0.3:
                apply_to_both(workload.settings(evicts=True))
            elif rng.random() < 0.2:
                apply_to_both(workload.entry(rng.choice((ops.Divide(), ops.Clear()))))
            if rng.random() < 0.5:
                table_type = rng.choice((DEFAULT_TABLE, DEFAULT_TABLE, Table))
                other = restore_machine(snapshot_of(other), table_type)
        assert snapshot_of(other) == snapshot_of(plain)


def scanned(machine: Machine, op: ops.Scan) -> list[bytes]:
    table = machine.cache.table
    return [key for _, key in scan.candidates(lambda: table, op) if table.get(key)]


def split_agrees_with_whole(rng: Random) -> None:
    """One group stays whole. The other is split, and continues as either half."""
    with tiny_limits(rng):
        whole, split = Machine(), Machine()
        workload = Workload(rng, whole)

        def apply_to_both(entry: ops.LogCommand) -> None:
            assert apply(split, entry, encoded=True) == apply(whole, entry, encoded=True), entry
            op = ops.Scan(0, 99, in_key_order=rng.random() < 0.5)
            assert scanned(split, op) == [key for key in scanned(whole, op) if key in workload.keys]
            for key in workload.keys:
                assert split.cache.table.get(key) == whole.cache.table.get(key), key

        apply_to_both(workload.settings(evicts=False))
        apply_to_both(workload.fill())
        for _ in range(ENTRIES):
            apply_to_both(workload.entry())
            if rng.random() < 0.1:
                split = restore_machine(snapshot_of(split))
            if rng.random() < 0.2:
                step = ops.Divide() if split.cache.outgoing is None else ops.Detach(1)
                whole.apply(ops.LogCommand(0, (), ()))
                split.apply(ops.LogCommand(0, (), (step,)))
            if isinstance(split.arc_change, ops.Detach):
                child, split.arc_change = split.detach(split.arc_change), None
                split = child if is_within(workload.keys[0], child.cache.arc) else split
                workload.keys = [key for key in workload.keys if is_within(key, split.cache.arc)]


def test_replicas_agree_across_implementations_and_snapshots() -> None:
    run_cases(replicas_agree, 80)


def test_split_group_agrees_with_a_whole_one() -> None:
    run_cases(split_agrees_with_whole, 30)
