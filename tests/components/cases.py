"""The seeded loop of the component fuzzers that do not use Hypothesis."""

import os
from collections.abc import Callable
from random import Random

from jepsen_like.simulation.env.scheduler import Scheduler
from tests.support.repetitions import DEFAULT_EXAMPLES, EXAMPLES


def run_cases(case: Callable[[Random], object], count: int, start: int = 0) -> None:
    """Call ``case`` with ``count`` seeds, scaled by ``EXAMPLES``, or with ``RAFTCACHE_SEED``."""
    only = os.environ.get("RAFTCACHE_SEED")
    count = max(1, count * EXAMPLES // DEFAULT_EXAMPLES)
    for seed in [int(only)] if only else range(start, start + count):
        try:
            case(Random(seed))
        except BaseException as error:
            error.add_note(f"Replay this case with RAFTCACHE_SEED={seed}.")
            raise


def assert_no_violation(scheduler: Scheduler) -> None:
    """Fail if a callback or a task has raised an exception, which the scheduler only records."""
    if found := scheduler.violations:
        raise AssertionError(str(found[0]))
