"""Runs with a fault that never heals, and their selection."""

from __future__ import annotations

import shlex

import pytest

from jepsen_like.simulation import command
from jepsen_like.simulation.coverage import outages
from jepsen_like.simulation.lasting import run as lasting
from jepsen_like.simulation.options import LASTING_FAULTS, options_for_seed
from jepsen_like.simulation.run import run
from raftcache.cluster.control.leader_balancer import PreferredLeaders
from raftcache.config import Settings
from tests.support.jepsen.simulator import parse_options


@pytest.mark.nightly
@pytest.mark.parametrize("fault", LASTING_FAULTS)
def test_full_cluster_serves_during_fault(fault: str) -> None:
    outcome = run(3, options_for_seed(3, {"lasting": fault, "nodes": 4}))
    assert not outcome.failure, outcome.violations
    assert outcome.counts["evictions"] and outcome.counts["succeeded"]
    assert outcome.counts["node degraded"] or not fault.startswith("slow")
    assert fault in outages([outcome.counts])[0]


@pytest.mark.slow
def test_oscillating_leadership_is_a_violation(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lasting, "STALL_FACTOR", 1)
    monkeypatch.setattr(
        PreferredLeaders, "leader_for", lambda self, _: f"n{self._interval // 2 % 3 + 1}"
    )
    monkeypatch.setattr(lasting.probes, "KINDS", {"strings": lasting.Probe.strings})
    outcome = run(0, options_for_seed(0, {"lasting": "dead-node", "nodes": 3, "durable": False}))
    assert outcome.failure == "unstable leadership during a lasting fault"


def test_timeouts_and_limits_are_the_defaults() -> None:
    options = options_for_seed(0, {"lasting": "link"})
    settings = lasting.LastingRun(0, options, None).cluster.settings("n1")
    numbers = {name: value for name, value in settings if type(value) in (int, float)}
    changed = {name for name in numbers if numbers[name] != Settings.model_fields[name].default}
    assert changed - {"groups", "replication"} == {"dead_node_timeout", "max_memory"}


@pytest.mark.parametrize(
    "flags", ["", "--memory", "--lasting none", "--lasting any --nodes 9", "--setting reads=lease"]
)
def test_replay_command_selects_the_same_run(flags: str) -> None:
    for seed in range(40):
        options = command.options_for(seed, parse_options(*flags.split()))
        argv = shlex.split(options.command(seed))[4:]
        assert command.options_for(seed, parse_options(*argv)) == options
        assert options.durable or "disk" not in options.lasting


@pytest.mark.parametrize("flags", ["--nodes 1", "--memory", "--faults loss"])
def test_conflicting_flags_are_rejected(flags: str) -> None:
    with pytest.raises(ValueError, match="--lasting"):
        command.options_for(0, parse_options("--lasting", "full-disk", *flags.split()))
