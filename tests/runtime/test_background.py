"""Tests of the background scheduler, on a clock that only the work advances."""

import itertools
from collections import Counter
from collections.abc import Callable
from functools import partial

import pytest

from raftcache.runtime.background import LINGER_S, MAX_BALANCE_S, SHARE, Background

STEP_S = 0.001


class Loop:
    def __init__(self, jobs: int = 0, clients: bool = True) -> None:
        self.time = self.longest_s = 0.0
        self.timers: list[tuple[float, Callable[[], None]]] = []
        self.steps = Counter[int]()
        self.background = Background(
            lambda: self.time, lambda delay, call: self.timers.append((self.time + delay, call))
        )
        if clients:
            self.background.activity = itertools.count(1).__next__
        for job in range(jobs):
            self.background.run(partial(self.step, job))

    def step(self, job: int) -> bool:
        self.time += STEP_S
        self.steps[job] += 1
        return True

    def share(self, seconds: float = 2.0, busy_s: float = 0.0) -> float:
        """Return the jobs' share of ``seconds``, if clients use ``busy_s`` of each iteration."""
        start = self.time
        steps = self.steps.total()
        while self.timers and self.time < start + seconds:
            ((due, call),), self.timers = self.timers, []
            self.time = before = max(self.time + busy_s, due)
            call()
            self.longest_s = max(self.longest_s, self.time - before)
        return (self.steps.total() - steps) * STEP_S / seconds


@pytest.mark.parametrize("jobs", [1, 30])
@pytest.mark.parametrize("busy_s", [0, 0.005, 0.03])
def test_jobs_split_one_share_under_any_load(jobs: int, busy_s: float) -> None:
    loop = Loop(jobs)
    assert loop.share(busy_s=busy_s) == pytest.approx(SHARE, rel=0.05)
    assert len(loop.steps) == jobs
    assert max(loop.steps.values()) - min(loop.steps.values()) <= 1


def test_jobs_run_without_pauses_but_yield_if_there_are_no_clients() -> None:
    loop = Loop(3, clients=False)
    assert loop.share() > 0.99
    assert loop.longest_s < 2.5 * STEP_S


def test_hurry_lifts_the_limit_temporarily() -> None:
    loop = Loop(1)
    loop.background.hurry()
    assert loop.share(LINGER_S, busy_s=0.005) > 0.45
    assert loop.share() == pytest.approx(SHARE, rel=0.05)


def test_stall_causes_a_bounded_burst() -> None:
    loop = Loop(1)
    loop.share(busy_s=1)
    assert loop.longest_s < MAX_BALANCE_S + 2 * STEP_S


def test_charged_work_delays_the_next_job_even_after_idle_time() -> None:
    loop = Loop()
    loop.time = 100
    loop.background.charge(0.002)
    loop.background.run(lambda: None)
    loop.share()
    assert loop.time == pytest.approx(100.008)


def test_failed_job_ends_alone_and_no_timer_remains() -> None:
    loop = Loop()
    items = [1, 0, 1]
    loop.background.run([].pop)
    loop.background.run(items.pop)
    loop.background.run(items.pop)
    with pytest.raises(IndexError):
        loop.share()
    loop.share()
    assert (items, loop.timers) == ([1], [])
