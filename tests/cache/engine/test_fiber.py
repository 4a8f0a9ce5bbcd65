"""Tests that a fiber suspends, resumes and unwinds, and keeps its own work meter."""

from __future__ import annotations

import asyncio
import itertools
import socket
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import uvloop
from greenlet import getcurrent

from raftcache.cache.engine.fiber import Fiber, checkpoint, in_steps, wait
from raftcache.cache.types.meter import PAUSE_WORK, Meter, charge
from raftcache.runtime.tick import Tick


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
    assert results == [1, 2]


@pytest.mark.parametrize("nested", [False, True])
def test_fiber_leaves_the_stack_of_an_io_callback_in_place(tick: Tick, nested: bool) -> None:
    async def moved_bytes(readable: socket.socket) -> int:
        loop, main = asyncio.get_running_loop(), getcurrent()
        moved: asyncio.Future[int] = loop.create_future()

        def run() -> None:
            wait(lambda finish: loop.add_reader(readable, finish, None))
            moved.set_result(main._stack_saved)

        Fiber(tick, Fiber(tick, run).start if nested else run).start()
        return await moved

    readable, other = socket.socketpair()
    other.close()
    with readable:
        assert uvloop.run(moved_bytes(readable)) == 0


def test_in_steps_leaves_the_stack_of_an_io_callback_in_place() -> None:
    async def moved_bytes(readable: socket.socket) -> int:
        loop, main = asyncio.get_running_loop(), getcurrent()
        moved: asyncio.Future[int] = loop.create_future()

        def run(meter: Meter) -> None:
            charge(PAUSE_WORK, 0)
            moved.set_result(main._stack_saved)

        next(steps := in_steps(run, None))
        loop.add_reader(readable, next, steps, None)
        return await moved

    readable, other = socket.socketpair()
    other.close()
    with readable:
        assert uvloop.run(moved_bytes(readable)) == 0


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
    fiber.cancel()
    calls.pop()("late")
    assert events == ["unwound"]


def test_meter_of_a_suspended_fiber_is_inactive(tick: Tick, calls: list[Any]) -> None:
    inner, outer = Meter(), Meter()

    def function() -> None:
        wait(calls.append)
        charge(3, 0)

    Fiber(tick, lambda: inner.run(function)).start()
    charge(100, 0)
    outer.run(lambda: (calls.pop()(None), charge(5, 0)))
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
