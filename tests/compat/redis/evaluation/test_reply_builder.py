"""Long replies of many batches are built within one memory limit."""

from itertools import repeat

from raftcache.cache.ops import Result
from raftcache.compat.redis.evaluation.large_replies import MAX_YIELD_S, SMALL_BYTES, ReplyBuilder
from tests.support.cluster.busy_tick import BusyTick

CHUNK = bytes(SMALL_BYTES // 4)


def test_reply_builder_bounds_memory_and_prioritizes_small_replies() -> None:
    tick = BusyTick()
    results = list[Result]()
    size = 50 * len(CHUNK)
    builder = ReplyBuilder(tick, size, now=lambda: 0.0, is_backlogged=lambda: False)
    for count in (*[50] * 10, 2):
        builder.write([repeat(CHUNK, count)], size, results.extend)
    peak = 0
    while tick.deferred:
        tick.run()
        peak = max(peak, builder.held_bytes)
    assert [len(each.value or b"") for each in results] == [2 * len(CHUNK), *[size] * 10]
    assert peak < 3 * size
    assert builder.held_bytes == 0


def test_reply_builder_omits_replies_beyond_its_limit_only_on_request() -> None:
    tick = BusyTick()
    size = 10 * len(CHUNK)
    builder = ReplyBuilder(tick, size, now=lambda: 0.0, is_backlogged=lambda: False)
    for may_omit, expected in ((True, 2), (False, 3)):
        results = list[Result]()
        replies = [repeat(CHUNK, 10) for _ in range(3)]
        builder.write(replies, size, results.extend, may_omit=may_omit)
        while tick.deferred:
            tick.run()
        assert len(results) == expected


def test_reply_builder_waits_for_unsent_replies_for_a_limited_time() -> None:
    tick = BusyTick()
    results = list[Result]()
    size = 50 * len(CHUNK)
    clock = [0.0]
    builder = ReplyBuilder(tick, size, now=lambda: clock[0], is_backlogged=lambda: True)
    builder.write([repeat(CHUNK, 50)], size, results.extend)
    for _ in range(3):
        assert not results and builder.held_bytes < size / 2
        builder.on_timer()
        while tick.deferred:
            tick.run()
        clock[0] += MAX_YIELD_S / 2
    assert len(results[0].value or b"") == size
