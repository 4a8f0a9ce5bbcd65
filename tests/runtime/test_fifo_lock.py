"""Mutual exclusion, order and cancellation of ``FifoLock``."""

import asyncio

import pytest

from raftcache.runtime.fifo_lock import FifoLock


@pytest.mark.parametrize("canceled", range(3))
@pytest.mark.parametrize("ticks", range(8))
async def test_lock_admits_tasks_in_order_despite_cancellation(canceled: int, ticks: int) -> None:
    lock = FifoLock()
    events = list[int]()

    async def hold(number: int) -> None:
        async with lock:
            events.append(number)
            try:
                await asyncio.sleep(0)
            finally:
                events.append(number)

    tasks = [asyncio.create_task(hold(number)) for number in range(4)]
    for _ in range(ticks):
        await asyncio.sleep(0)
    tasks[canceled].cancel()
    await asyncio.wait(tasks, timeout=10)
    assert events == sorted(events)
    assert {canceled, *events} == {0, 1, 2, 3}


async def test_queue_delay_is_the_age_of_the_holder() -> None:
    lock = FifoLock()
    async with lock:
        await asyncio.sleep(0.01)
        assert lock.queue_delay_s() > 0
    assert lock.queue_delay_s() == 0
