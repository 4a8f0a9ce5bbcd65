"""Trials, rests and promotion, without a replica."""

import pytest

from raftcache.cache.command_batch import CommandBatch
from raftcache.cache.ops import Get
from raftcache.cache.types.allowance import TRIAL_S, Allowance, Claim
from raftcache.cluster.batches import Batch
from raftcache.cluster.messages import BatchKind
from raftcache.compat.redis.evaluation.pipelines import Pipeline, Submission
from raftcache.compat.redis.evaluation.trials import TrialScheduler


def pipeline(arrived: float = 0.0, key: bytes = b"k") -> Pipeline:
    batch = Batch(0, BatchKind.WRITE, lambda *_: None, ops=CommandBatch([Get(key)]))
    batch.pipelines = [1]
    return Submission(batch, arrived).pipelines[0]


def claim(*, on_trial: bool = False, has_yielded: bool = False) -> Claim:
    found = Claim(Allowance())
    found.on_trial = on_trial
    found.has_yielded = has_yielded
    return found


@pytest.mark.parametrize(
    ("elapsed_s", "used", "staged", "rest_s"),
    [
        (TRIAL_S, claim(), False, 0.0),
        (4.0, claim(), False, 2.0),
        (4.0, claim(on_trial=True), False, 0.0),
        (4.0, claim(on_trial=True), True, 2.0),
        (0.0, claim(has_yielded=True), False, TRIAL_S),
    ],
)
def test_operations_that_arrive_during_a_rest_get_a_trial(
    elapsed_s: float, used: Claim, staged: bool, rest_s: float
) -> None:
    trials = TrialScheduler()
    trials.end_evaluation(10.0, elapsed_s, used, staged)
    assert trials.begin_slice(pipeline(10.0 + rest_s - 0.001)) == (rest_s > 0)
    assert not trials.begin_slice(pipeline(10.0 + rest_s))


def test_one_slow_pipeline_is_promoted_after_each_rest() -> None:
    trials = TrialScheduler()
    first, second = pipeline(), pipeline()
    trials.demote(first)
    trials.demote(second)
    assert trials.promote(0.0, None) is first
    assert trials.promote(0.0, None) is None
    assert not trials.begin_slice(first)
    assert trials.begin_slice(first), "a promotion lasts for one slice"
    assert trials.promote(1.0, claim()) is None, "the running evaluation may start a rest"
    trials.end_evaluation(4.0, 4.0, claim(), False)
    assert trials.promote(5.9, None) is None
    assert trials.promote(6.0, claim(on_trial=True)) is second


def test_new_operations_get_a_trial_while_a_slow_one_waits() -> None:
    trials = TrialScheduler()
    slow = pipeline()
    trials.demote(slow)
    assert trials.begin_slice(pipeline(100.0))
    trials.promote(100.0, None)
    assert trials.begin_slice(pipeline(100.0))
    trials.begin_slice(slow)
    assert not trials.begin_slice(pipeline(100.0))


def test_ended_pipelines_lose_their_place() -> None:
    trials = TrialScheduler()
    pipelines = [pipeline() for _ in range(3)]
    for each in pipelines:
        trials.demote(each)
    assert trials.promote(0.0, None) is pipelines[0]
    pipelines[0].submission.due = pipelines[1].submission.due = True
    assert trials.promote(0.0, None) is pipelines[2]


def test_operations_like_the_last_slow_one_are_promoted_last() -> None:
    trials = TrialScheduler()
    other = pipeline(key=b"other")
    trials.demote(pipeline(key=b"flood"))
    trials.demote(other)
    trials.defer_similar(Get(b"flood"))
    assert trials.promote(0.0, None) is other
