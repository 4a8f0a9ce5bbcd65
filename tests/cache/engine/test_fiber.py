"""Tests that a fiber suspends, resumes and unwinds, and keeps its own work meter."""

import asyncio
import gc
import itertools
import socket
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import uvloop

from raftcache.cache.engine.fiber import Fiber, checkpoint, in_steps, wait
from raftcache.cache.types.meter import PAUSE_WORK, Meter, charge
from raftcache.runtime.tick import APPLY, Tick


@pytest.fixture
def calls() -> list[Callable[..., None]]:
    return []


@pytest.fixture
def tick(calls: list[Callable[..., None]]) -> Tick:
    """Return a scheduler whose clock advances by 2 ms with each reading."""
    no_future: Any = None
    return Tick(itertools.count(0.0, 0.002).__next__, calls.append, no_future)


def test_wait_returns_immediate_and_later_results(tick: Tick, calls: list[Any]) -> None:
    results: list[Any] = []
    Fiber(tick, lambda: results.extend([wait(lambda done: done(1)), wait(calls.append)])).start()
    assert results == []
    calls.pop()(2)
    calls.pop()()
    assert results == [1, 2]


def suspend(tick: Tick, action: str, on_exit: Callable[[], object]) -> Callable[[], object]:
    """Suspend a greenlet, and return a function that makes it end."""
    held: list[Any] = []

    def run(pause: Callable[[], object]) -> None:
        try:
            pause()
        finally:
            on_exit()

    if action in ("wake", "cancel"):
        fiber = Fiber(tick, lambda: run(lambda: wait(held.append)))
        fiber.start()
        return fiber.cancel if action == "cancel" else lambda: held[0](None)
    held.append(in_steps(lambda _: run(lambda: charge(0, PAUSE_WORK)), None))
    next(held[0])
    return held.clear if action == "drop" else lambda: held[0].close()


class Garbage:
    def __init__(self, finalizer: Callable[[], object]) -> None:
        self.cycle = self
        self.finalizer = finalizer

    def __del__(self) -> None:
        self.finalizer()


@pytest.mark.parametrize("action", ["wake", "cancel", "close", "drop"])
@pytest.mark.parametrize("frame", ["reader", "timer", "collector"])
def test_greenlet_never_runs_inside_a_foreign_frame(frame: str, action: str) -> None:
    async def main(readable: socket.socket) -> list[str]:
        loop = asyncio.get_running_loop()
        events = list[str]()
        tick = Tick(loop.time, loop.call_soon, loop.create_future)
        called = asyncio.Event()

        def begin() -> None:
            end = suspend(tick, action, lambda: events.append("greenlet"))

            def callback() -> None:
                called.set()
                loop.remove_reader(readable)
                end()
                events.append("callback")

            if frame == "reader":
                loop.add_reader(readable, callback)
            elif frame == "timer":
                loop.call_later(0.002, callback)
            else:
                Garbage(callback)
                gc.collect()

        tick.schedule(APPLY, begin)
        await called.wait()
        await asyncio.sleep(0)
        return events

    readable, other = socket.socketpair()
    other.close()
    with readable:
        assert uvloop.run(main(readable)) == ["callback", "greenlet"]


@pytest.mark.parametrize("started", [False, True])
async def test_in_steps_cannot_be_advanced_outside_a_tick(
    tick: Tick, calls: list[Any], started: bool
) -> None:
    steps = in_steps(lambda _: charge(0, PAUSE_WORK), None)
    if started:
        tick.schedule(APPLY, steps.__next__)
        calls.pop()()
    with pytest.raises(AssertionError, match="only a tick"):
        next(steps)


def test_greenlet_of_a_closed_loop_is_not_unwound_by_the_collector() -> None:
    held = list[object]()
    events = list[str]()

    async def main() -> None:
        loop = asyncio.get_running_loop()
        tick = Tick(loop.time, loop.call_soon, loop.create_future)
        tick.schedule(APPLY, lambda: held.append(suspend(tick, "drop", lambda: events.append(""))))
        await asyncio.sleep(0)

    uvloop.run(main())
    held.pop()
    gc.collect()
    assert not events


def test_checkpoint_spreads_work_over_iterations(tick: Tick, calls: list[Any]) -> None:
    done: list[int] = []

    def count() -> None:
        for number in range(20):
            checkpoint()
            done.append(number)

    Fiber(tick, count).start()
    assert 0 < len(done) < 20
    while calls:
        calls.pop(0)()
    assert done == [*range(20)]


def test_cancel_unwinds_the_stack_and_ignores_a_late_result(tick: Tick, calls: list[Any]) -> None:
    events: list[str] = []

    def function() -> None:
        try:
            events.append(wait(calls.append))
        finally:
            events.append("unwound")

    fiber = Fiber(tick, function)
    fiber.start()
    fiber.cancel(then=lambda: events.append("then"))
    calls.pop(0)("late")
    calls.pop()()
    assert events == ["unwound", "then"]


def test_meter_of_a_suspended_fiber_is_inactive(tick: Tick, calls: list[Any]) -> None:
    inner = Meter()
    outer = Meter()

    def function() -> None:
        wait(calls.append)
        charge(3, 0)

    Fiber(tick, lambda: inner.run(function)).start()
    charge(100, 0)
    outer.run(lambda: (calls.pop()(None), calls.pop()(), charge(5, 0)))
    assert (inner.steps, outer.steps) == (3, 5)


def test_in_steps_yields_during_metered_work_and_unwinds_when_closed() -> None:
    unwound = []

    def work(meter: Meter) -> str:
        try:
            for _ in range(3):
                charge(0, PAUSE_WORK)
            return "done"
        finally:
            unwound.append(meter.bytes // PAUSE_WORK)

    def caller() -> Iterator[str]:
        yield (yield from in_steps(work, "step"))

    assert [*caller()] == ["step", "step", "step", "done"]
    steps = in_steps(work, "step")
    next(steps)
    charge(0, PAUSE_WORK)  # the caller's work is not metered
    steps.close()
    assert unwound == [3, 1]
