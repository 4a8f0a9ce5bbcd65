"""Trials, rests and promotion, which keep slow operations from monopolizing a group.

After an evaluation that took longer than ``TRIAL_S``, the group *rests* for half as long.
Operations that arrived before the end of the rest get only a trial. Those that exceed it move to
the slow queue, from which one is *promoted* to a full evaluation after each rest. The number of
connections that send slow operations therefore does not matter.
"""

from collections import deque
from typing import Final

from raftcache.cache.ops import Op
from raftcache.cache.types.allowance import TRIAL_S, Claim
from raftcache.compat.redis.evaluation.pipelines import Pipeline, similar_last
from raftcache.runtime.buggify import buggify, mark

REST_FRACTION: Final = 0.5
"""Duration of a rest, relative to the preceding evaluation."""


class TrialScheduler:
    """Decides which of a group's pipelines may take longer than a trial."""

    __slots__ = ("_rest_until", "promoted", "slow")

    def __init__(self) -> None:
        self.slow: deque[Pipeline] = deque()
        """The pipelines whose next operation has exceeded its trial."""
        self.promoted: Pipeline | None = None
        """The pipeline whose next time slice is a full evaluation."""
        self._rest_until = 0.0

    def begin_slice(self, pipeline: Pipeline) -> bool:
        """Return whether the next slice of ``pipeline`` is a trial. This uses up a promotion."""
        if pipeline is self.promoted:
            self.promoted = None
            pipeline.submission.batch.end_slow_work()
            return False
        resting = pipeline.submission.arrived < self._rest_until or buggify("command put on trial")
        return bool(resting or self.slow or self.promoted)

    def end_evaluation(self, now: float, elapsed_s: float, claim: Claim, staged: bool) -> None:
        """Start a rest if the evaluation was slow, or has yielded its memory."""
        # Trials must not prolong the rest, or they would starve the slow queue.
        if elapsed_s > TRIAL_S and (staged or not claim.on_trial):
            self._rest_until = max(self._rest_until, now + REST_FRACTION * elapsed_s)
        if claim.has_yielded:
            self._rest_until = max(self._rest_until, now + TRIAL_S)

    def demote(self, pipeline: Pipeline) -> None:
        """Queue a pipeline that has exceeded its trial."""
        self.slow.append(pipeline)

    def defer_similar(self, op: Op) -> None:
        """Let other slow operations precede those that resemble ``op``, which has had its turn."""
        self.slow = similar_last(self.slow, op)

    def promote(self, now: float, running: Claim | None) -> Pipeline | None:
        """Return a newly promoted pipeline, if any. ``running`` is of the current evaluation."""
        if self.promoted is not None and self.promoted.submission.due:
            self.promoted = None
        self.slow = deque(each for each in self.slow if not each.submission.due)
        for pipeline in self.slow:
            mark("slow command is queued")
            pipeline.submission.batch.begin_slow_work()
        may_be_slow = running is not None and not running.on_trial
        if self.promoted or may_be_slow or now < self._rest_until or not self.slow:
            return None
        self.promoted = self.slow.popleft()
        return self.promoted
