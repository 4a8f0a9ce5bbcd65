"""When a batch may leave: after a pause, with those of other groups, and never much later."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from raftcache.raft.batching import (
    LARGE_OPERATIONS,
    LINGER_TURNS,
    SMALL_BATCH_WAIT_S,
    BatchLimits,
    DispatchWindow,
    InFlight,
    Linger,
)
from tests.support.raft.harness import Cluster


class Turns:
    """A runtime whose turns and time the test ends."""

    def __init__(self) -> None:
        self.time = 100.0
        self.soon: list[tuple[Callable[..., object], tuple[Any, ...]]] = []
        self.later: list[tuple[float, Callable[..., object], tuple[Any, ...]]] = []

    def now(self) -> float:
        return self.time

    def call_soon(self, function: Callable[..., object], *args: Any) -> None:
        self.soon.append((function, args))

    def call_later(self, delay: float, function: Callable[..., object], *args: Any) -> None:
        self.later.append((self.time + delay, function, args))

    def end_turn(self) -> None:
        soon, self.soon = self.soon, []
        for function, args in soon:
            function(*args)

    def pause(self) -> None:
        for _ in range(LINGER_TURNS):
            self.end_turn()

    def pass_time(self, seconds: float) -> None:
        self.time += seconds
        due = [item for item in self.later if item[0] <= self.time + 1e-9]
        self.later = [item for item in self.later if item not in due]
        for _, function, args in due:
            function(*args)


class Node:
    """Groups of one node; ``woken``: those that were told to ask again."""

    def __init__(self, limits: BatchLimits | None = None) -> None:
        self.turns: Any = Turns()
        self.window = DispatchWindow(self.turns)
        self.limits = limits or BatchLimits()
        self.woken: list[str] = []

    def group(self, name: str) -> InFlight:
        return InFlight(self.window, lambda: self.woken.append(name), self.limits)


def test_a_pause_lasts_for_some_turns_however_often_it_is_begun() -> None:
    turns: Any = Turns()
    ends: list[bool] = []
    pause = Linger(turns, lambda: ends.append(pause.active))
    assert not pause.active
    for _ in range(2):
        pause.begin()
        for _ in range(LINGER_TURNS - 1):
            turns.end_turn()
            pause.begin()
            assert pause.active and not ends
        turns.end_turn()
        assert ends == [False]
        turns.end_turn()
        assert ends == [False] and not turns.soon
        ends.clear()


def test_batches_of_one_turn_leave_together_and_others_wait_for_the_last_of_them() -> None:
    node = Node()
    a, b, c = node.group("a"), node.group("b"), node.group("c")
    for group in (a, b):
        assert group.may_leave()
        group.leave()
    node.turns.end_turn()
    assert not c.may_leave() and not c.may_leave()
    a.end()
    node.turns.pause()
    assert node.woken == ["c"], "once, however often it asked"
    assert not c.may_leave(), "b is still on its way"
    b.end()
    assert not c.may_leave(), "somebody is about to ask"
    node.turns.pause()
    assert node.woken == ["c", "c"] and c.may_leave()


def test_after_a_pause_nobody_waits() -> None:
    node = Node()
    a = node.group("a")
    a.leave()
    node.turns.end_turn()
    a.end()
    node.turns.pause()
    assert a.may_leave() and node.group("b").may_leave()
    assert not node.turns.soon and not node.woken


def test_a_single_client_is_not_kept_waiting_for_others_unless_there_are_some() -> None:
    node = Node()
    a = node.group("a")
    a.leave()
    node.turns.end_turn()
    a.end(single=True)
    assert a.may_leave() and not node.turns.soon
    a.leave()
    node.turns.end_turn()
    assert not node.group("b").may_leave()
    a.end(single=True)
    assert not a.may_leave()
    node.turns.pause()
    assert node.woken == ["b", "a"] and a.may_leave()


def test_a_slow_batch_keeps_others_waiting_for_a_bounded_time() -> None:
    node = Node()
    a, b, c = node.group("a"), node.group("b"), node.group("c")
    a.leave()
    node.turns.end_turn()
    node.turns.pass_time(SMALL_BATCH_WAIT_S / 2)
    assert not b.may_leave()
    node.turns.pass_time(SMALL_BATCH_WAIT_S / 4)
    assert not c.may_leave()
    node.turns.pass_time(SMALL_BATCH_WAIT_S / 4)
    assert node.woken == ["b", "c"] and b.may_leave()
    b.leave()
    node.turns.end_turn()
    a.end()
    node.turns.pause()
    assert not c.may_leave(), "the end of the slow one says nothing of the next"


def test_an_early_timer_is_as_good_as_one_in_time() -> None:
    node = Node()
    node.group("a").leave()
    node.turns.end_turn()
    b = node.group("b")
    assert not b.may_leave()
    ((_, function, args),) = node.turns.later
    function(*args)
    assert node.woken == ["b"] and b.may_leave(), "or it would ask again and again until then"


def test_a_group_has_few_small_batches_on_their_way_and_some_more_that_are_large() -> None:
    node = Node(BatchLimits(in_flight=3, small_in_flight=1))
    a = node.group("a")
    a.leave()
    assert not a.may_leave() and a.may_leave(LARGE_OPERATIONS)
    a.leave()
    a.leave()
    assert a.in_flight == 3 and not a.may_leave(LARGE_OPERATIONS)
    node.turns.end_turn()
    a.end()
    assert not a.may_leave(LARGE_OPERATIONS), "those who were answered are about to ask"
    node.turns.pause()
    assert node.woken == ["a"] and a.may_leave(LARGE_OPERATIONS)


def test_groups_of_the_same_nodes_ask_the_same_one_first() -> None:
    window = DispatchWindow(Turns())  # type: ignore[arg-type]
    window.order_of(["b", "c"]).won("c")
    assert window.order_of(["c", "b"]).nodes == ["c", "b"]
    assert window.order_of(["b", "d"]).nodes == ["b", "d"]


def test_a_read_of_a_group_waits_while_another_groups_round_is_under_way_and_no_longer() -> None:
    c = Cluster()
    leader = c.elect("a")
    c.flow(0.5)
    elsewhere = InFlight(leader.batching.reads, lambda: None, BatchLimits())
    elsewhere.leave()
    c.turn()
    before = leader.group.reads.rounds
    read = leader.read()
    c.turn()
    assert leader.group.reads.rounds == before and read.confirmed is None
    elsewhere.end()
    c.turn()
    assert leader.group.reads.rounds == before + 1
    c.until(lambda: read.confirmed is True)


def test_a_read_waits_for_no_other_group_that_does_not_answer() -> None:
    c = Cluster()
    leader = c.elect("a")
    c.flow(0.5)
    InFlight(leader.batching.reads, lambda: None, BatchLimits()).leave()
    c.turn()
    read = leader.read()
    assert c.until(lambda: read.confirmed is True) < 10 * SMALL_BATCH_WAIT_S


def test_rounds_that_fail_keep_no_other_group_waiting() -> None:
    c = Cluster()
    leader = c.elect("a")
    c.flow(0.5)
    c.isolate("a")
    read = leader.read()
    c.turn()
    other = InFlight(leader.batching.reads, lambda: None, BatchLimits())
    assert not other.may_leave()
    leader.group.engine.step_down(leader.term + 1)
    leader.group.schedule()
    c.turn()
    assert read.confirmed is False and other.may_leave()
