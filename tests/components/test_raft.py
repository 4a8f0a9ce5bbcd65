"""Runs of the fuzzer for whole Raft groups (``tests.support.raft.fuzzer``)."""

import ast
from random import Random

import pytest

from jepsen_like.guards import without
from tests.components.cases import run_cases
from tests.support.logs import discard_logs  # noqa: F401
from tests.support.raft.fuzzer.scripts import fuzz, replay
from tests.support.repetitions import nightly


@pytest.mark.parametrize(
    ("start", "count"),
    [(0, 100), pytest.param(100_000, 700, marks=pytest.mark.slow), nightly(200_000, 5000)],
)
def test_group_is_safe_and_live(start: int, count: int) -> None:
    run_cases(fuzz, count, start)


@pytest.mark.slow
def test_failure_shrinks_to_short_script_that_replays() -> None:
    with without("own-term-reads"):
        with pytest.raises(AssertionError, match="read") as failure:
            for seed in range(20):
                fuzz(Random(seed))
        call = failure.value.__notes__[0].partition("replay")[2]
        seed, script = ast.literal_eval(call)
        assert 0 < len(script) <= 15
        with pytest.raises(AssertionError, match="read"):
            replay(seed, script)
    replay(seed, script)
