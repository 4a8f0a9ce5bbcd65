"""A turn of the event loop ends with its phases in order. Clients have a part of each turn
together, and come one after the other."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable

import pytest

from raftcache.runtime.tick import APPLY, GATHER, SEND, TURN_S, WRITE, Turn


class Loop:
    """A runtime whose clock moves only when somebody works."""

    def __init__(self) -> None:
        self.time = 0.0
        self._calls: deque[Callable[[], object]] = deque()
        self.turn = Turn(self.now, self.call_soon, self.future)
        self.done: list[str] = []

    def now(self) -> float:
        return self.time

    def call_soon(self, function: Callable[..., object], *args: object) -> None:
        self._calls.append(lambda: function(*args))

    def future(self) -> asyncio.Future[None]:
        return asyncio.get_running_loop().create_future()

    def work(self, name: str, share: float) -> None:
        """Take this part of a turn's time."""
        self.time += share * TURN_S
        self.done.append(name)

    def next(self) -> list[str]:
        """What was done in the next turn."""
        self.done = []
        for _ in range(len(self._calls)):
            self._calls.popleft()()
        return self.done


def test_steps_are_done_once_in_the_order_of_their_phases() -> None:
    """A leader's proposals leave for other nodes before its own disk is written, whoever asked
    first."""
    loop = Loop()
    steps = {
        phase: lambda phase=phase: loop.work(str(phase), 0.1) for phase in (WRITE, APPLY, SEND)
    }
    for _ in range(2):
        for phase, step in steps.items():
            loop.turn.at(phase, step)  # type: ignore[arg-type]
    assert loop.next() == [str(SEND), str(WRITE), str(APPLY)]
    assert loop.next() == []


def test_what_a_step_asks_for_is_done_in_the_next_turn() -> None:
    """More may have come until then."""
    loop = Loop()

    def gather() -> None:
        loop.work("gather", 0.1)
        loop.turn.at(SEND, lambda: loop.work("send", 0.1))

    loop.turn.at(GATHER, gather)
    assert [loop.next(), loop.next()] == [["gather"], ["send"]]


def test_a_step_that_fails_stops_no_other() -> None:
    loop = Loop()
    loop.turn.at(GATHER, lambda: 1 // 0)
    loop.turn.at(SEND, lambda: loop.work("send", 0.1))
    with pytest.raises(ZeroDivisionError):
        loop.next()
    assert loop.done == ["send"]


def test_the_time_is_one_for_all_and_begins_anew_with_each_turn() -> None:
    loop = Loop()
    assert not loop.turn.over
    loop.work("a", 0.7)
    assert not loop.turn.over
    loop.work("b", 0.7)
    assert loop.turn.over
    loop.next()
    assert not loop.turn.over


def test_what_waits_is_done_in_the_order_in_which_it_came() -> None:
    loop = Loop()

    def client(name: str, left: int) -> None:
        loop.work(name, 0.6)
        if left:
            loop.turn.later(lambda: client(name, left - 1))

    for name in "abc":
        loop.turn.later(lambda name=name: client(name, 2))  # type: ignore[misc]
    turns = [loop.next() for _ in range(6)]
    assert turns == [["a", "b"], ["c", "a"], ["b", "c"], ["a", "b"], ["c"], []]


def test_who_wants_little_does_not_wait_for_all_long_work() -> None:
    """Nor does long work wait for ever while others come."""
    loop = Loop()

    def search(name: str) -> None:
        loop.work(name, 1.1)
        loop.turn.later(lambda: search(name), long=True)

    def ask() -> None:
        loop.work("little", 1.1)
        loop.turn.later(ask)

    for number in range(20):
        loop.turn.later(lambda number=number: search(str(number)), long=True)  # type: ignore[misc]
    loop.next()
    loop.turn.later(ask)
    assert [loop.next() for _ in range(4)] == [["little"], ["1"], ["little"], ["2"]]


def test_a_piece_that_takes_longer_than_a_turn_goes_alone() -> None:
    loop = Loop()
    for name in "ab":
        loop.turn.later(lambda name=name: loop.work(name, 3.0))  # type: ignore[misc]
    assert [loop.next(), loop.next(), loop.next()] == [["a"], ["b"], []]


def test_a_bug_in_one_piece_leaves_the_others_their_turn() -> None:
    loop = Loop()
    loop.turn.later(lambda: 1 / 0)
    loop.turn.later(lambda: loop.work("b", 0.1))
    try:
        loop.next()
    except ZeroDivisionError:
        assert loop.next() == ["b"]


async def test_coroutines_go_on_one_in_a_turn() -> None:
    loop = Loop()

    async def client(name: str) -> None:
        await loop.turn.pause()
        loop.work(name, 0.1)

    clients = [asyncio.create_task(client(name)) for name in "ab"]
    await asyncio.sleep(0)
    for name in "ab":
        loop.next()
        for _ in range(3):
            await asyncio.sleep(0)
        assert loop.done == [name]
    await asyncio.gather(*clients)
