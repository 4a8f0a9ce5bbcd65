"""Runs with a fault that never heals, and their selection."""

import re
import shlex

import pytest

from jepsen_like.simulation import command
from jepsen_like.simulation.coverage import outages
from jepsen_like.simulation.lasting import probes
from jepsen_like.simulation.lasting import run as lasting
from jepsen_like.simulation.options import EVENTS, LASTING_FAULTS, Options, options_for_seed
from jepsen_like.simulation.run import run
from raftcache.cluster.control.leader_balancer import PreferredLeaders
from raftcache.config import Settings
from tests.support.jepsen.simulator import parse_options


@pytest.mark.nightly
@pytest.mark.parametrize("event", EVENTS)
@pytest.mark.parametrize("fault", LASTING_FAULTS)
def test_full_cluster_serves_during_fault(fault: str, event: str) -> None:
    outcome = run(3, options_for_seed(3, {"lasting": fault, "event": event, "nodes": 4}))
    assert not outcome.failure, outcome.violations
    assert outcome.counts["evictions"] and outcome.counts["succeeded"]
    assert outcome.counts["node degraded"] or not fault.startswith("slow")
    assert fault in outages([outcome.counts])[0]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "event", "durable"),
    [
        ("all-disks-slow", "election", True),
        ("all-disks-slow", "restart", True),
        ("dead-node", "election", False),
        ("dead-node", "restart", True),
    ],
)
def test_event_during_fault_is_followed_by_an_election(
    monkeypatch: pytest.MonkeyPatch, fault: str, event: str, durable: bool
) -> None:
    monkeypatch.setattr(lasting, "STALL_FACTOR", 1)
    monkeypatch.setattr(probes, "KINDS", {"strings": probes.Probe.strings})
    options = Options(seconds=2.0, groups=1, durable=durable, lasting=fault, event=event)
    trace = list[str]()
    outcome = run(0, options, trace=trace.append)
    assert not outcome.failure, outcome.violations
    _, _, after_event = re.split(r"(?m)^ *[\d.]+ +fault ", "\n".join(trace))
    assert "becomes leader" in after_event


@pytest.mark.slow
def test_oscillating_leadership_is_a_violation(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lasting, "STALL_FACTOR", 1)
    monkeypatch.setattr(
        PreferredLeaders, "leader_for", lambda self, _: f"n{self._interval // 2 % 3 + 1}"
    )
    monkeypatch.setattr(probes, "KINDS", {"strings": probes.Probe.strings})
    explicit = {"lasting": "dead-node", "event": "none", "nodes": 3, "durable": False}
    outcome = run(0, options_for_seed(0, explicit))
    assert outcome.failure == "unstable leadership during a lasting fault"


def test_timeouts_and_limits_are_the_defaults() -> None:
    options = options_for_seed(0, {"lasting": "link"})
    settings = lasting.LastingRun(0, options, None).cluster.settings("n1")
    numbers = {name: value for name, value in settings if type(value) in (int, float)}
    changed = {name for name in numbers if numbers[name] != Settings.model_fields[name].default}
    derived = {"groups", "replication", "max_clients"}
    assert changed - derived == {"dead_node_timeout", "max_memory"}


@pytest.mark.parametrize(
    "flags",
    [
        "",
        "--memory",
        "--lasting none",
        "--lasting any --nodes 9",
        "--lasting any --event restart",
        "--setting reads=lease",
    ],
)
def test_replay_command_selects_the_same_run(flags: str) -> None:
    for seed in range(40):
        options = command.options_for(seed, parse_options(*flags.split()))
        argv = shlex.split(options.command(seed))[4:]
        assert command.options_for(seed, parse_options(*argv)) == options
        assert options.durable or ("disk" not in options.lasting and options.event != "restart")


@pytest.mark.parametrize(
    "flags",
    [
        "--nodes 1",
        "--memory",
        "--faults loss",
        "--lasting link --event restart --memory",
        "--lasting none --event election",
    ],
)
def test_conflicting_flags_are_rejected(flags: str) -> None:
    with pytest.raises(ValueError, match="--lasting"):
        command.options_for(0, parse_options("--lasting", "full-disk", *flags.split()))
