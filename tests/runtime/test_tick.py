"""Tests that end-of-tick phases run in order, and that clients share each tick's budget in FIFO
order.
"""

import asyncio
from collections import deque
from collections.abc import Callable

import pytest

from raftcache.runtime.tick import APPLY, GATHER, SEND, TICK_BUDGET_S, WRITE, Tick


class Loop:
    """A fake runtime whose clock advances only through ``work``."""

    def __init__(self) -> None:
        self.time = 0.0
        self._calls: deque[Callable[[], object]] = deque()
        self.tick = Tick(self.now, self.call_soon, self.future)
        self.done: list[str] = []

    def now(self) -> float:
        return self.time

    def call_soon(self, function: Callable[..., object], *args: object) -> None:
        self._calls.append(lambda: function(*args))

    def future(self) -> asyncio.Future[None]:
        return asyncio.get_running_loop().create_future()

    def work(self, name: str, share: float) -> None:
        """Consume the fraction ``share`` of a tick's budget."""
        self.time += share * TICK_BUDGET_S
        self.done.append(name)

    def next(self) -> list[str]:
        """Run the next tick and return the names of the work done in it."""
        self.done = []
        for _ in range(len(self._calls)):
            self._calls.popleft()()
        return self.done


def test_steps_run_once_in_phase_order() -> None:
    """A leader sends its proposals before it writes its own disk, regardless of scheduling
    order.
    """
    loop = Loop()
    steps = {
        phase: lambda phase=phase: loop.work(str(phase), 0.1) for phase in (WRITE, APPLY, SEND)
    }
    for _ in range(2):
        for phase, step in steps.items():
            loop.tick.schedule(phase, step)  # type: ignore[arg-type]
    assert loop.next() == [str(SEND), str(WRITE), str(APPLY)]
    assert loop.next() == []


def test_step_scheduled_by_a_step_runs_in_the_next_tick() -> None:
    """This lets more input arrive in the meantime."""
    loop = Loop()

    def gather() -> None:
        loop.work("gather", 0.1)
        loop.tick.schedule(SEND, lambda: loop.work("send", 0.1))

    loop.tick.schedule(GATHER, gather)
    assert [loop.next(), loop.next()] == [["gather"], ["send"]]


def test_failing_step_does_not_stop_others() -> None:
    loop = Loop()
    loop.tick.schedule(GATHER, lambda: 1 // 0)
    loop.tick.schedule(SEND, lambda: loop.work("send", 0.1))
    with pytest.raises(ZeroDivisionError):
        loop.next()
    assert loop.done == ["send"]


def test_budget_is_shared_and_resets_each_tick() -> None:
    loop = Loop()
    assert not loop.tick.exhausted
    loop.work("a", 0.7)
    assert not loop.tick.exhausted
    loop.work("b", 0.7)
    assert loop.tick.exhausted
    loop.next()
    assert not loop.tick.exhausted


def test_deferred_work_runs_in_fifo_order() -> None:
    loop = Loop()

    def client(name: str, remaining: int) -> None:
        loop.work(name, 0.6)
        if remaining:
            loop.tick.defer(lambda: client(name, remaining - 1))

    for name in "abc":
        loop.tick.defer(lambda name=name: client(name, 2))  # type: ignore[misc]
    ticks = [loop.next() for _ in range(6)]
    assert ticks == [["a", "b"], ["c", "a"], ["b", "c"], ["a", "b"], ["c"], []]


def test_short_work_does_not_wait_for_all_long_work() -> None:
    """Long work is not starved by short work either."""
    loop = Loop()

    def search(name: str) -> None:
        loop.work(name, 1.1)
        loop.tick.defer(lambda: search(name), long=True)

    def short_work() -> None:
        loop.work("little", 1.1)
        loop.tick.defer(short_work)

    for number in range(20):
        loop.tick.defer(lambda number=number: search(str(number)), long=True)  # type: ignore[misc]
    loop.next()
    loop.tick.defer(short_work)
    assert [loop.next() for _ in range(4)] == [["little"], ["1"], ["little"], ["2"]]


def test_work_longer_than_the_budget_runs_alone() -> None:
    loop = Loop()
    for name in "ab":
        loop.tick.defer(lambda name=name: loop.work(name, 3.0))  # type: ignore[misc]
    assert [loop.next(), loop.next(), loop.next()] == [["a"], ["b"], []]


def test_failing_deferred_work_does_not_block_the_rest() -> None:
    loop = Loop()
    loop.tick.defer(lambda: 1 / 0)
    loop.tick.defer(lambda: loop.work("b", 0.1))
    try:
        loop.next()
    except ZeroDivisionError:
        assert loop.next() == ["b"]


async def test_paused_coroutines_of_known_cost_share_a_tick() -> None:
    loop = Loop()
    waits = [asyncio.create_task(loop.tick.pause(0.4 * TICK_BUDGET_S)) for _ in range(5)]
    await asyncio.sleep(0)
    for resumed in (3, 5):
        loop.next()
        for _ in range(3):
            await asyncio.sleep(0)
        assert sum(each.done() for each in waits) == resumed


async def test_paused_coroutines_resume_one_per_tick() -> None:
    loop = Loop()

    async def client(name: str) -> None:
        await loop.tick.pause()
        loop.work(name, 0.1)

    clients = [asyncio.create_task(client(name)) for name in "ab"]
    await asyncio.sleep(0)
    for name in "ab":
        loop.next()
        for _ in range(3):
            await asyncio.sleep(0)
        assert loop.done == [name]
    await asyncio.gather(*clients)
