"""Long replies of many batches are built within one memory limit."""

from __future__ import annotations

from itertools import repeat

from raftcache.cache.ops import Result
from raftcache.compat.redis.evaluation.large_replies import SMALL_BYTES, ReplyBuilder
from tests.support.cluster.busy_tick import BusyTick

CHUNK = bytes(SMALL_BYTES // 4)


def test_reply_builder_bounds_memory_and_prioritizes_small_replies() -> None:
    tick, results, size = BusyTick(), list[Result](), 50 * len(CHUNK)
    builder = ReplyBuilder(tick, limit=size)
    for count in (*[50] * 10, 2):
        builder.write([repeat(CHUNK, count)], size, results.extend)
    peak = 0
    while tick.deferred:
        tick.run()
        peak = max(peak, builder.held_bytes)
    assert [len(each.value or b"") for each in results] == [2 * len(CHUNK), *[size] * 10]
    assert peak < 3 * size
    assert builder.held_bytes == 0
