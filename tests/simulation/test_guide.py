"""Seeds that reach rare marks are kept, and played again in branches."""

from __future__ import annotations

import shlex
from collections.abc import Callable
from dataclasses import replace

import pytest

from jepsen_like.faults.schedule import Fault
from jepsen_like.simulation import command
from jepsen_like.simulation.guide import SHARE, Guide, Work
from jepsen_like.simulation.options import Branch, Options, options_of
from jepsen_like.simulation.run import run
from tests.support.jepsen.simulator import parsed, trace


def chosen(seeds: int, marks_of: Callable[[int], dict[str, float]]) -> list[Work]:
    guide, played = Guide((seed, Options()) for seed in range(seeds)), list[Work]()
    while (work := guide.next()) is not None:
        played.append(work)
        guide.note(*work, marks_of(work[0]))
    return played


def test_only_a_seed_with_a_rare_mark_has_branches_and_they_begin_before_it() -> None:
    played = chosen(40, lambda seed: {"usual": 1.0} | ({"rare": 2.5} if seed == 30 else {}))
    assert [seed for seed, options in played if options.branch is None] == list(range(40))
    branches = [(seed, options.branch) for seed, options in played if options.branch]
    assert len(set(branches)) > 1
    assert all(seed == 30 and 2.0 < branch.at < 2.5 for seed, branch in branches)


def test_branches_never_crowd_out_new_seeds() -> None:
    played = chosen(200, lambda seed: {f"mark {seed}": 1.0})
    assert 200 < len(played) <= 200 * (1 + SHARE) + 2


@pytest.mark.integration
def test_a_branch_is_its_seed_until_its_second_and_another_run_from_then_on() -> None:
    options = Options(seconds=2.0, clients=3, testers=())
    branches = (None, Branch(1.0, 0), Branch(1.0, 1))
    traces = [trace(3, replace(options, branch=branch)).splitlines() for branch in branches]
    before = [[line for line in lines if line[:7] == "    0.9"] for lines in traces]
    assert before[0] and before[0] == before[1] == before[2]
    assert traces[0] != traces[1] != traces[2]


def test_the_replay_command_has_the_branch() -> None:
    options = options_of(5, {"branch": Branch(1.2345, 1), "testers": ("rivals", "ttl")})
    assert command.options_for(5, parsed(*shlex.split(options.command(5))[4:])) == options


def test_an_ambush_strikes_where_the_code_has_a_mark() -> None:
    faults = [Fault(0.5, 2.0, "ambush", 1), Fault(1.0, 0.5, "crash-all", 1)]
    lines: list[str] = []
    outcome = run(1, Options(seconds=3.0, testers=()), faults=faults, trace=lines.append)
    assert outcome.violations == []
    assert any(f"has reached {mark!r}" in line for mark in outcome.marks for line in lines)
    assert any("is struck" in line for line in lines)
