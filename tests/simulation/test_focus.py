"""Tests that short ranges of default seeds cover every feature together with its faults."""

import shlex
from itertools import product

import pytest

from jepsen_like.faults.schedule import FAMILIES, expand
from jepsen_like.simulation import command, knobs
from jepsen_like.simulation.focus import COLLECTIONS, CYCLE, FOCUSES, TESTERS, TOPICS
from jepsen_like.simulation.options import DISASTERS, LASTING_FAULTS, options_for_seed
from jepsen_like.simulation.run import generate_faults
from raftcache.cluster.replica import proposer
from tests.support.jepsen.simulator import parse_options


def covered_by(seed: int) -> set[str]:
    """Return the scenario of ``seed``, or each focus that runs with one of its own faults."""
    options = options_for_seed(seed, {})
    if scenario := options.disaster or options.lasting:
        return {scenario}
    families = {fault.family for fault in generate_faults(seed, options)}
    faults = {name: {*expand(FOCUSES[name].faults)} for name in options.focus}
    return {name for name in faults if families & faults[name] or not faults[name]}


@pytest.mark.parametrize("first", [0, 9_400_000])
@pytest.mark.parametrize(
    ("seeds", "expected"),
    [
        (CYCLE, {*TESTERS, *TOPICS, "splits", "alone"}),
        (3 * CYCLE, {*FOCUSES, *DISASTERS, *LASTING_FAULTS} - {"surge", "tags"}),
    ],
)
def test_consecutive_seeds_cover_every_focus_with_its_faults(
    first: int, seeds: int, expected: set[str]
) -> None:
    covered = [covered_by(seed) for seed in range(first, first + 500)]
    for start in range(len(covered) - seeds):
        assert not expected.difference(*covered[start : start + seeds]), start


def test_seeds_combine_every_tester_with_every_topic() -> None:
    runs = [options_for_seed(seed, {}) for seed in range(1000)]
    pairs = {pair for run in runs if not run.disaster for pair in product(run.testers, run.focus)}
    assert {*product(TESTERS, [*TOPICS, *COLLECTIONS, "splits", "single-node"])} - pairs == set()


def test_every_fault_family_belongs_to_a_focus() -> None:
    declared = expand(family for focus in FOCUSES.values() for family in focus.faults)
    assert {*FAMILIES} - {*declared} == {"triggered", "triggered-focus"}


def test_focus_flag_selects_testers_and_cluster() -> None:
    for seed in range(10):
        options = command.options_for(seed, parse_options("--focus", "backups,routing"))
        assert (options.testers, options.nodes, options.replication) == (("backups",), 5, 3)
        assert options.groups > 1 and not options.disaster
        argv = shlex.split(options.command(seed))[4:]
        assert command.options_for(seed, parse_options(*argv)) == options


def test_throughput_limits_can_be_restored_during_a_run() -> None:
    production = proposer.MAX_ENTRY_WORK
    with knobs.randomized_knobs(1, 1.0):
        assert production > proposer.MAX_ENTRY_WORK
        knobs.restore_throughput()
        assert production == proposer.MAX_ENTRY_WORK
