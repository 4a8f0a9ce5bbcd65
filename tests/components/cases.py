"""The seeded loop of the component fuzzers that do not use Hypothesis."""

from __future__ import annotations

import os
from collections.abc import Callable
from random import Random

from tests.support.repetitions import DEFAULT_EXAMPLES, EXAMPLES


def run_cases(case: Callable[[Random], object], count: int) -> None:
    """Call ``case`` with ``count`` seeds, scaled by ``EXAMPLES``, or with ``RAFTCACHE_SEED``."""
    only = os.environ.get("RAFTCACHE_SEED")
    for seed in [int(only)] if only else range(max(1, count * EXAMPLES // DEFAULT_EXAMPLES)):
        try:
            case(Random(seed))
        except BaseException as error:
            error.add_note(f"Replay this case with RAFTCACHE_SEED={seed}.")
            raise
