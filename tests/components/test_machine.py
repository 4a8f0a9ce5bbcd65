"""Fuzzers of the state machine that need no model: two machines must agree.

They cover what the reference model leaves open: every eviction order, and cleanup that takes
several log entries.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import islice
from random import Random
from unittest.mock import patch

from jepsen_like.simulation.invariants.shadow import is_within
from jepsen_like.simulation.knobs import randomized_knobs
from raftcache.cache import Machine, ops
from raftcache.cache.command_batch import CommandBatch, decode_commands
from raftcache.cache.engine import sessions, snapshot
from raftcache.cache.keyspace import scan, store
from tests.components.cases import run_cases
from tests.support.cache.machine import apply_command
from tests.support.cache.overlay import apply
from tests.support.cache.snapshots import restore_machine
from tests.support.cache.strategies import snapshot_of
from tests.support.cache.workload import Workload

ENTRIES = 40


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
    evicted = list[bytes]()
    changed = list[bytes]()
    cache.table.evicted = evicted
    cache.table.changed = changed
    results = apply(machine, entry, encoded=True)
    values, expiry_pending = machine.reader.query(
        CommandBatch([*map(ops.Get, keys)]), entry.now_ms + 3
    )
    return {
        "results": results,
        "reads": ([*values], expiry_pending),
        "validated reads": [
            *machine.reader.query(decode_commands(reads.encode()), entry.now_ms)[0]
        ],
        "evicted": evicted,
        "changed": {*changed},
        "bytes": (cache.table.used, cache.table.pinned_bytes),
        "surveys": [x.survey((0, min(keys)), (1, b""), 4, 2) for x in cache.tables],
        "leases": cache.refresh_leases.table,
        "work": cache.meter.work,
        "next cleanup": machine.next_deadline_ms(),
    }


def replicas_agree(rng: Random) -> None:
    """One replica has no shortcuts. The other usually does, and is restored from snapshots."""
    with tiny_limits(rng):
        plain = Machine(shortcuts=False)
        other = Machine()
        workload = Workload(rng, plain)

        def apply_to_both(entry: ops.LogCommand) -> None:
            keys = rng.sample(workload.keys, 2)
            assert observe(other, entry, keys) == observe(plain, entry, keys), entry

        apply_to_both(workload.settings(evicts=rng.random() < 0.7))
        apply_to_both(workload.fill())
        for _ in range(4):
            expected = snapshot_of(plain)
            unread = other.snapshot()
            chunks = list[bytes]()
            for _ in range(ENTRIES // 4):
                apply_to_both(workload.entry())
                chunks += islice(unread, 1)
            assert b"".join((*chunks, *unread)) == expected, "the snapshots differ"
            if rng.random() < 0.3:
                apply_to_both(workload.settings(evicts=True))
            elif rng.random() < 0.2:
                apply_to_both(workload.entry(rng.choice((ops.Divide(), ops.Clear()))))
            if rng.random() < 0.5:
                shortcuts = rng.choice((True, True, False))
                other = restore_machine(snapshot_of(other), shortcuts)
        assert snapshot_of(other) == snapshot_of(plain)


def scanned(machine: Machine, op: ops.Scan) -> list[bytes]:
    table = machine.cache.table
    return [key for _, key in scan.candidates(lambda: table, op) if table.get(key)]


def split_agrees_with_whole(rng: Random) -> None:
    """One group stays whole. The other is split, and continues as either half."""
    with tiny_limits(rng):
        whole = Machine()
        split = Machine()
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
                apply_command(whole, ops.LogCommand(0, (), ()))
                apply_command(split, ops.LogCommand(0, (), (step,)))
            if isinstance(split.arc_change, ops.Detach):
                child = split.detach(split.arc_change)
                split.arc_change = None
                split = child if is_within(workload.keys[0], child.cache.arc) else split
                workload.keys = [key for key in workload.keys if is_within(key, split.cache.arc)]


def test_replicas_agree_across_implementations_and_snapshots() -> None:
    run_cases(replicas_agree, 80)


def test_split_group_agrees_with_a_whole_one() -> None:
    run_cases(split_agrees_with_whole, 30)
