"""Limits in the code under test that a run may reduce, called *knobs* as in FoundationDB.

Batches, replies, snapshots and scans are processed in chunks to bound latency. With production
limits, the small values of a simulated run fit in the first chunk, so chunk boundaries are never
exercised. Likewise, long timeouts never expire in a run of a few seconds. Some runs therefore
shrink a random subset of limits and intervals. Limits that are settings, such as
``idempotency_key_ttl``, are randomized in the ``options`` module instead.

A limit is never reduced if the reference model does the limited work in a single step, because the
replicas would then differ from the model. An example is ``PURGES_PER_BATCH``, the number of expired
keys that one log entry removes.
"""

from __future__ import annotations

import contextlib
import random
from collections.abc import Iterator
from importlib import import_module
from typing import Final

from raftcache.native import core

KNOBS: Final[dict[str, dict[str, float]]] = {
    "cache.types.btree": {"FANOUT": 4},
    "cache.types.packed": {"INLINE_PART_BYTES": 24},
    "cache.types.runs": {"RUN_ITEMS": 2},
    "cache.engine.staging": {"STAGE_BYTES": 40, "STAGE_ITEMS": 3},
    "cache.engine.execute": {"IMMEDIATE_STEPS": 10},
    "cache.keyspace.eviction": {"_SLACK": 0},
    "cache.engine.records": {"PAGE_ROWS": 16},
    "cache.engine.state_machine": {"MAX_APPLIED_WORK": 500, "MAX_READ_WORK": 1},
    "cache.commands.replies": {"CHUNK_ELEMENTS": 24},
    "cache.keyspace.scan": {"SLICE_KEYS": 5, "_SLACK": 0},
    "cache.engine.snapshot": {
        "FRAME_ENTRIES": 10,
        "CHUNK_BYTES": 4_000,
        "_FRAME_BYTES": 200,
        "_FRAME_OUTCOMES": 2,
        "_FRAME_SESSIONS": 2,
    },
    "cache.keyspace.store": {"_CHANGE_BUCKETS": 4},
    "cache.keyspace.table": {"_SLACK": 0},
    "cluster.control.leader_balancer": {
        "BALANCE_INTERVAL_S": 0.3,
        "FLAPPING_INTERVALS": 1,
        "MAX_LAG_ENTRIES": 5,
        "MIN_OPERATIONS": 3,
        "RETURN_INTERVALS": 2,
        "MIN_ADVERTISED_S": 0.5,
        "RELEASE_AFTER_INTERVALS": 2,
    },
    "cluster.batches": {"MAX_BATCH_OPERATIONS": 2},
    "cluster.blocking.wait_queues": {"MAX_SERVED_BYTES": 1, "MAX_KEYS_PER_TICK": 1},
    "cluster.packing": {"CHUNK_ITEMS": 2},
    "cluster.prefix_deletion": {"SCAN_KEYS": 5, "MAX_CHUNK_KEYS": 1},
    "cluster.pubsub.channels": {"WINDOW_BYTES": 1},
    "cluster.routing.client_memory": {"LARGE_BATCH_BYTES": 200, "MIN_WAITING_BYTES": 100},
    "cluster.routing.forwarder": {"MAX_CHUNK_BYTES": 50, "FRAGMENT_BYTES": 20},
    "cluster.replica.evaluation": {
        "MAX_EVALUATION_OPERATIONS": 3,
        "MAX_HELD_BYTES": 10,
        "MAX_HOLD_S": 0.005,
    },
    "cluster.replica.replica": {
        "APPLY_STEP_S": 0,
        "MAX_ENTRY_BYTES": 200,
        "FREED_PER_TIMER": 64,
        "MAX_ENTRY_WORK": 8_192,
        "MAX_TICK_READ_WORK": 1,
    },
    "cluster.overview": {"STEP_S": 0.5},
    "cluster.replica.lock_table": {"LARGE_BATCH_OPERATIONS": 2},
    "cluster.replica.near_leases": {"IDLE_LEASES": 2, "MAX_REVOKED_BYTES": 150, "MAX_WAIT_S": 0.02},
    "cluster.replica.scans": {"INDEX_IDLE_TIMEOUT_S": 0.01, "MAX_EXTRA_PAGE_KEYS": 2},
    "cluster.metadata.script_cache": {"MAX_BYTES": 1_000},
    "cluster.txn.sequencer": {
        "EPOCH_BYTES": 100,
        "EPOCH_TIMEOUT_S": 0.002,
        "MAX_QUEUE_S": 0.02,
        "MAX_SHARED_WAIT_S": 0.0,
        "STALL_S": 0.02,
    },
    "cluster.txn.slices": {"KEYS_PER_STEP": 2, "MAX_ATOMIC_OPERATIONS": 5, "SLICE_KEYS": 1},
    "cluster.replica.touches": {
        "MAX_MESSAGE_BYTES": 20,
        "MAX_TOUCHES_PER_ENTRY": 2,
        "MAX_GENERATION": 2,
    },
    "cluster.watch.recorder": {"PAGE_BYTES": 1},
    "cluster.watch.watchers": {"TAKE_BYTES": 1, "WAKEUPS_PER_TICK": 1, "WAKEUP_BUDGET_S": -1.0},
    "raft.batching": {"LARGE_OPERATIONS": 2},
    "raft.group": {"MAX_APPLY_BYTES": 1, "MAX_READ_LAG": 1, "MAX_COPY_BYTES": 10},
    "raft.transport.peers": {"ATTACHMENT_BYTES": 50},
    "raft.transport.secure_stream": {"MAX_SESSION_BYTES": 50_000},
    "raft.thrifty": {"LARGE_BYTES": 100},
    "runtime.disk": {"TRUNCATE_STEP_BYTES": 500},
    "server.net.limits": {"ACCOUNTING_BYTES": 1},
    "server.http.keyspace": {"STEP": 3},
    "server.http.batch": {"CHUNK_OPERATIONS": 2},
    "server.http.protocol": {"CHUNK_BYTES": 10},
    "server.resp.commands.keyspace.scan": {"PAGE_SIZE": 20, "CHUNK_KEYS": 2},
    "server.resp.commands.transactions": {"LARGE_BYTES": 500},
    "server.resp.connection": {"MAX_BATCH_EDITS": 1, "MAX_BATCH_OPERATIONS": 2},
    "server.resp.fastpath": {"DEFERRED_BYTES": 4},
    "server.resp.parser": {"MAX_BATCH_COMMANDS": 2, "MAX_CHUNK_BYTES": 50},
    "server.net.output_buffer": {"CHUNK_BYTES": 20, "TICK_BYTES": 50, "ZERO_COPY_BYTES": 10},
    "storage.group_log": {"SNAPSHOT_INTERVAL_S": 0.5, "STORE_RETRY_S": 0.3},
    "storage.member_file": {"RETRY_S": 0.05},
    "storage.segments": {"MAX_REUSABLE": 1, "REUSE_WITHIN_S": 0.5, "LARGE_BLOCK_BYTES": 200},
    "storage.snapshot_files": {"SYNC_BYTES": 1_000},
}
"""Reduced values that a run may use for raftcache's limits, by module and constant name.

``MAX_ATOMIC_OPERATIONS`` is not reduced below 5, because simulated HTTP batches have up to 5
operations. A lower limit would split those batches into several steps.
"""
RARELY_REACHED_MODULES: Final = (
    "cache.commands.replies",
    "cache.engine.staging",
    "cache.engine.state_machine",
    "cache.keyspace.scan",
    "cache.types.packed",
    "cluster.metadata.script_cache",
    "cluster.packing",
    "cluster.prefix_deletion",
    "cluster.pubsub.channels",
    "cluster.watch.recorder",
    "cluster.watch.watchers",
    "server.http.batch",
    "storage.member_file",
)
"""Modules in ``KNOBS`` whose code is exercised by only a few kinds of clients or faults.

To compensate, runs lower the limit constants of these modules more often than others: each with
probability ``FREQUENT_PROBABILITY``.
"""
TRANSACTION_TIMEOUTS: Final = {
    "cache.engine.participant": ("MAX_AHEAD_MS",),
    "cluster.replica.lock_table": ("MAX_WAIT_S",),
    "cluster.txn.coordinator": (
        "ATTEMPT_TIMEOUT_S",
        "LIFETIME_MS",
        "RECOVER_MS",
        "RECOVER_SLICE_MS",
        "RECOVERY_RETRY_S",
        "STEP_TIMEOUT_S",
    ),
}
"""Names of the transaction timeout constants, by module.

The timeouts depend on each other, so a run divides either all or none of them by
``TIMEOUT_DIVISOR``.
"""
TIMEOUT_DIVISOR: Final = 10
"""Factor by which a run may shorten all ``TRANSACTION_TIMEOUTS``.

This leaves the groups in a two-phase commit 1 s to vote. With a larger factor, a commit attempt
would time out much earlier than the client's request, and could fail even without faults.
"""
NATIVE_KNOBS: Final[dict[str, tuple[int, ...]]] = {
    "chunk_slots": (2, 5, 12),
    "inline_bytes": (0, 3, 8),
    "inline_part_bytes": (0, 24, 60),
    "min_index_slots": (4,),
    "rehash_step": (4,),
    "snapshot_free_step": (1,),
    "release_step_bytes": (1_024,),
    "leaf_bytes": (16, 64),
    "fanout": (4,),
    "tree_free_bytes": (0,),
    "max_operations": (2, 5),
    "max_idle_operations": (0,),
    "max_buffered_bytes": (100,),
    "max_batch_bytes": (50,),
    "max_pipeline_bytes": (60,),
    "max_tick_operations": (1,),
    "small_pipeline_bytes": (20,),
}
"""Reduced values for the limits of the C extension (``native/base/tunables.h``)."""
REMOVAL_CELLS: Final = 64
"""Reduced size of the hash table that records recently removed keys, in buckets.

Unlike the other limits that a run may reduce, this size must be the same in the Python code, the C
extension and the reference model.
"""
UNINDEXED_MEMBERS: Final = 2
"""Reduced number of members up to which a sorted set has no index by name.

It determines the memory that a sorted set is charged, so it must also be the same in Python and C.
"""
FREQUENT_PROBABILITY: Final = 0.5
"""Probability that a run lowers each limit in ``NATIVE_KNOBS`` and ``RARELY_REACHED_MODULES``, and
that it shortens the ``TRANSACTION_TIMEOUTS``.

These limits are lowered more often than the others in ``KNOBS``, either because few runs reach them
or because lowering them does not slow down the run.
"""


@contextlib.contextmanager
def randomized_knobs(seed: int, fraction: float) -> Iterator[None]:
    """Reduce a random subset of limits for the duration of the context.

    Each limit has its own random generator, so adding a limit does not change which other limits a
    seed reduces.

    Args:
        fraction: Probability of reducing each limit in ``KNOBS``.
    """

    def knob_rng(name: str) -> random.Random:
        return random.Random(f"{seed}/limits/{name}")

    with contextlib.ExitStack() as restore:

        def set_knob(name: str, limit: str, value: float) -> None:
            module = import_module(f"raftcache.{name}")
            restore.callback(setattr, module, limit, getattr(module, limit))
            setattr(module, limit, value)

        def set_native_knob(limit: str, value: int) -> None:
            restore.callback(core.set_knob, limit, core.set_knob(limit, value))

        for name, limits in KNOBS.items():
            for limit, reduced in limits.items():
                if knob_rng(f"{name}.{limit}").random() < (
                    FREQUENT_PROBABILITY if name in RARELY_REACHED_MODULES else fraction
                ):
                    set_knob(name, limit, reduced)
        if knob_rng("transactions").random() < FREQUENT_PROBABILITY:
            for name, times in TRANSACTION_TIMEOUTS.items():
                for limit in times:
                    time = getattr(import_module(f"raftcache.{name}"), limit)
                    set_knob(name, limit, type(time)(time / TIMEOUT_DIVISOR))
        for limit, values in NATIVE_KNOBS.items():
            if (rng := knob_rng(limit)).random() < FREQUENT_PROBABILITY:
                set_native_knob(limit, rng.choice(values))
        if knob_rng("removals").random() < fraction:
            set_knob("cache.keyspace.table", "REMOVAL_BUCKETS", REMOVAL_CELLS)
            set_native_knob("removal_cells", REMOVAL_CELLS)
        if knob_rng("sorted sets").random() < FREQUENT_PROBABILITY:
            module = "cache.commands.sorted_sets.sorted_set"
            set_knob(module, "MAX_UNINDEXED_MEMBERS", UNINDEXED_MEMBERS)
            set_native_knob("max_unindexed_members", UNINDEXED_MEMBERS)
        set_native_knob("random_hash_seed", 0)
        yield
