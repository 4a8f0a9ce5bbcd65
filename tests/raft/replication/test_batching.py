"""Tests for batch dispatch: lingering, sharing ticks across groups, and bounded delays."""

from collections.abc import Callable
from typing import Any

from raftcache.raft.replication.batching import (
    LARGE_OPERATIONS,
    LINGER_TICKS,
    SMALL_BATCH_WAIT_S,
    DispatchWindow,
    InFlight,
    Linger,
)


class ManualRuntime:
    """Fake runtime whose ticks and clock are advanced by the test."""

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

    def run_tick(self) -> None:
        soon, self.soon = self.soon, []
        for function, args in soon:
            function(*args)

    def finish_linger(self) -> None:
        for _ in range(LINGER_TICKS):
            self.run_tick()

    def pass_time(self, seconds: float) -> None:
        self.time += seconds
        due = [item for item in self.later if item[0] <= self.time + 1e-9]
        self.later = [item for item in self.later if item not in due]
        for _, function, args in due:
            function(*args)


class Node:
    """The dispatch window of one node. ``woken`` lists the groups whose retry callback ran."""

    def __init__(self, limit: int = 2) -> None:
        self.runtime: Any = ManualRuntime()
        self.window = DispatchWindow(self.runtime)
        self.limit = limit
        self.woken: list[str] = []

    def group(self, name: str) -> InFlight:
        return InFlight(self.window, lambda: self.woken.append(name), self.limit)


def test_linger_duration_is_not_extended_by_repeated_begin() -> None:
    runtime: Any = ManualRuntime()
    ends: list[bool] = []
    linger = Linger(runtime, lambda: ends.append(linger.active))
    assert not linger.active
    for _ in range(2):
        linger.begin()
        for _ in range(LINGER_TICKS - 1):
            runtime.run_tick()
            linger.begin()
            assert linger.active and not ends
        runtime.run_tick()
        assert ends == [False]
        runtime.run_tick()
        assert ends == [False] and not runtime.soon
        ends.clear()


def test_dispatch_shares_tick_and_waits_for_last_batch_in_flight() -> None:
    node = Node()
    a = node.group("a")
    b = node.group("b")
    c = node.group("c")
    for group in (a, b):
        assert group.may_dispatch()
        group.dispatch()
    node.runtime.run_tick()
    assert not c.may_dispatch() and not c.may_dispatch()
    a.end()
    node.runtime.finish_linger()
    assert node.woken == ["c"], "the callback runs once, regardless of the number of attempts"
    assert not c.may_dispatch(), "b is still in flight"
    b.end()
    assert not c.may_dispatch(), "the window is lingering"
    node.runtime.finish_linger()
    assert node.woken == ["c", "c"] and c.may_dispatch()


def test_dispatch_is_allowed_after_linger() -> None:
    node = Node()
    a = node.group("a")
    a.dispatch()
    node.runtime.run_tick()
    a.end()
    node.runtime.finish_linger()
    assert a.may_dispatch() and node.group("b").may_dispatch()
    assert not node.runtime.soon and not node.woken


def test_single_client_lingers_only_if_others_are_waiting() -> None:
    node = Node()
    a = node.group("a")
    a.dispatch()
    node.runtime.run_tick()
    a.end(single=True)
    assert a.may_dispatch() and not node.runtime.soon
    a.dispatch()
    node.runtime.run_tick()
    assert not node.group("b").may_dispatch()
    a.end(single=True)
    assert not a.may_dispatch()
    node.runtime.finish_linger()
    assert node.woken == ["b", "a"] and a.may_dispatch()


def test_slow_batch_delays_others_for_bounded_time() -> None:
    node = Node()
    a = node.group("a")
    b = node.group("b")
    c = node.group("c")
    a.dispatch()
    node.runtime.run_tick()
    node.runtime.pass_time(SMALL_BATCH_WAIT_S / 2)
    assert not b.may_dispatch()
    node.runtime.pass_time(SMALL_BATCH_WAIT_S / 4)
    assert not c.may_dispatch()
    node.runtime.pass_time(SMALL_BATCH_WAIT_S / 4)
    assert node.woken == ["b", "c"] and b.may_dispatch()
    b.dispatch()
    node.runtime.run_tick()
    a.end()
    node.runtime.finish_linger()
    assert not c.may_dispatch(), "completing the slow batch must not release the later one"


def test_early_timer_still_releases_waiting_batches() -> None:
    node = Node()
    node.group("a").dispatch()
    node.runtime.run_tick()
    b = node.group("b")
    assert not b.may_dispatch()
    ((_, function, args),) = node.runtime.later
    function(*args)
    assert node.woken == ["b"] and b.may_dispatch(), "otherwise b would spin until the deadline"


def test_in_flight_limit_is_higher_for_large_batches() -> None:
    node = Node(limit=3)
    a = node.group("a")
    a.dispatch()
    assert not a.may_dispatch() and a.may_dispatch(LARGE_OPERATIONS)
    a.dispatch()
    a.dispatch()
    assert a.in_flight == 3 and not a.may_dispatch(LARGE_OPERATIONS)
    node.runtime.run_tick()
    a.end()
    assert not a.may_dispatch(LARGE_OPERATIONS), "the window is lingering"
    node.runtime.finish_linger()
    assert node.woken == ["a"] and a.may_dispatch(LARGE_OPERATIONS)


def test_peer_ranking_is_shared_by_groups_with_same_replicas() -> None:
    window = DispatchWindow(ManualRuntime())  # type: ignore[arg-type]
    window.ranking_for(["b", "c"]).promote("c")
    assert window.ranking_for(["c", "b"]).nodes == ["c", "b"]
    assert window.ranking_for(["b", "d"]).nodes == ["b", "d"]
