"""Limits in the code under test that a run may make small.

Much is done in pieces so that nobody waits long: batches, replies, snapshots, iterations. With the
usual limits the small values of a simulated run fit into the first piece, and what happens between
two pieces is never seen. Some runs make some of these limits tiny ("knobs" in FoundationDB).
"""

from __future__ import annotations

import contextlib
import random
from collections.abc import Iterator
from importlib import import_module
from typing import Final

KNOBS: Final[dict[str, dict[str, float]]] = {
    "cache.scan": {"SLICE_KEYS": 5},
    "cache.snapshot": {"FRAME_ENTRIES": 10, "PIECE_BYTES": 4_000},
    "cluster.batches": {"BATCH_OPERATIONS": 2},
    "cluster.forwarder": {"PART_BYTES": 50},
    "cluster.replica": {"MAX_ENTRY_WORK": 8_192},
    "cluster.scans": {"KEEP_S": 0.01},
    "cluster.script_cache": {"MAX_BYTES": 1_000},
    "cluster.slices": {"CUT_KEYS": 2, "MAX_ATOMIC_OPERATIONS": 5, "SLICE_KEYS": 1},
    "raft.group": {"APPLY_BYTES": 1, "SHORT_BYTES": 10},
    "raft.peers": {"LONG_FRAME_BYTES": 50},
    "runtime.disk": {"FREED_AT_ONCE": 500},
    "server.clients": {"NOTICE_BYTES": 1},
    "server.http.all_keys": {"STEP": 3},
    "server.http.batch": {"PIECE_OPERATIONS": 2},
    "server.http.parser": {"PIECE_BYTES": 10},
    "server.resp.commands.scan": {"PAGE": 20, "PIECE_KEYS": 2},
    "server.resp.connection": {"MAX_BATCH_EDITS": 1, "MAX_BATCH_OPERATIONS": 2},
    "server.resp.parser": {"MAX_BATCH_COMMANDS": 2, "MAX_PIECE_BYTES": 50},
    "server.writer": {"PIECE_BYTES": 20, "TURN_BYTES": 50, "UNCOPIED_BYTES": 10},
    "storage.snapshot_files": {"SYNC_BYTES": 1_000},
}
"""Modules of raftcache -> their limits, and how small each may be. HTTP batches, which have 5
operations at most here, are never so long that they are done in slices."""


@contextlib.contextmanager
def small_knobs(seed: int, share: float) -> Iterator[None]:
    """Make about a ``share`` of ``KNOBS`` small as long as this context lasts."""
    draw, usual = random.Random(f"{seed}/limits"), []
    try:
        for name, limits in KNOBS.items():
            module = import_module(f"raftcache.{name}")
            for limit, small in limits.items():
                if draw.random() < share:
                    usual.append((module, limit, getattr(module, limit)))
                    setattr(module, limit, small)
        yield
    finally:
        for module, limit, value in usual:
            setattr(module, limit, value)
