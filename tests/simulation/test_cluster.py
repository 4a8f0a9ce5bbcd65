"""Tests that simulated runs are reproducible and that injected bugs are detected.

These tests check the simulator itself. Use ``python -m jepsen_like sim`` to run thousands of seeds.
"""

from collections.abc import Callable, Sequence

import pytest

from jepsen_like.__main__ import main
from jepsen_like.faults.schedule import FAMILIES, expand, schedule
from jepsen_like.simulation.env.disk import SimDisk
from jepsen_like.simulation.env.scheduler import Scheduler
from jepsen_like.simulation.faults.injector import ACTIONS
from jepsen_like.simulation.invariants.freshness import FreshnessChecker
from jepsen_like.simulation.options import Options
from jepsen_like.simulation.run import RunResult, run
from jepsen_like.simulation.workloads.load import ClientLoad
from raftcache import node
from raftcache.cache.ops import Atomic, Idempotent, Read, Write
from raftcache.raft.group import RaftGroup
from raftcache.raft.reads.read_index import GroupReads
from tests.support.jepsen.simulator import trace
from tests.support.repetitions import nightly


@pytest.mark.parametrize(
    "durable", [pytest.param(True, marks=pytest.mark.integration), nightly(False)]
)
def test_run_same_seed_gives_identical_trace(durable: bool) -> None:
    options = Options(seconds=2.0, durable=durable, clients=3)
    first = trace(3, options)
    assert "becomes leader of group" in first and "client" in first and "fault" in first
    assert first == trace(3, options)


@pytest.mark.integration
def test_run_without_faults_completes_every_operation() -> None:
    load = ClientLoad(rate=140.0)
    outcome = run(1, Options(seconds=3.0, families=(), load=load))
    assert outcome.violations == []
    assert outcome.counts["succeeded"] == outcome.counts["operations"] > 300
    assert outcome.counts["elections"] == 2


def test_schedule_covers_all_families_within_duration() -> None:
    seen = set()
    for seed in range(50):
        faults = schedule(Scheduler(seed).make_rng("faults"), 20.0, FAMILIES)
        assert all(f.start >= 0.0 and f.start + f.seconds <= 20.0 for f in faults)
        seen.update(fault.family for fault in faults)
    assert seen == set(FAMILIES)
    assert set(ACTIONS) == set(FAMILIES)


# -- negative controls: injected bugs must be detected


def find_violation(kind: str, seeds: range, options: Options) -> RunResult | None:
    for seed in seeds:
        outcome = run(seed, options)
        if any(violation.kind == kind for violation in outcome.violations):
            return outcome
    return None


def test_checker_detects_reads_without_quorum() -> None:
    """A partitioned leader that reads its local state serves stale data."""
    families = expand(["partition-leader", "partition-one-way"])
    options = Options(seconds=8.0, families=families, testers=(), without=("read-index",))
    outcome = find_violation("not linearizable", range(60), options)
    assert outcome is not None
    assert options.command(outcome.seed).endswith(" --without read-index")


@pytest.mark.integration
def test_guard_is_disabled_only_for_requesting_run() -> None:
    assert run(0, Options(seconds=1.0, testers=(), without=("pre-vote", "read-index"))).history
    assert run(1, Options(seconds=4.0, families=expand(["partition"]), testers=())).violations == []


@pytest.mark.integration
def test_cli_lists_and_validates_guards(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["sim", "--list-guards"]) == 0
    assert "one-vote-per-voter     G3 " in capsys.readouterr().out
    assert main(["sim", "--seed", "1", "--without", "pre-vote,nonsense"]) == 2
    assert "unknown guards ['nonsense']; available guards: " in capsys.readouterr().err
    command = Options(
        seconds=1.0, families=(), testers=(), without=("one-vote-per-voter", "stickiness")
    ).command(1)
    assert main(command.split()[3:]) == 0


@pytest.mark.integration
def test_checker_detects_missing_sync(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(SimDisk, "sync", lambda self, file: None)
    options = Options(seconds=2.0, families=expand(["crash"]), testers=())
    assert find_violation("acknowledged entry not durable", range(1), options) is not None


@pytest.mark.integration
def test_checker_detects_unconfirmed_stale_reads(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A bounded-staleness read must contact the leader unless the replica has done so recently."""

    def confirm(self: GroupReads, _: float, confirmed: Callable[[bool], None]) -> None:
        confirmed(True)

    monkeypatch.setattr(GroupReads, "confirm_bounded", confirm)
    # The freshness checker would report the first such read before any client observes one.
    monkeypatch.setattr(FreshnessChecker, "on_serve_read", lambda *_: None)
    workloads = ["register", "stale"]
    monkeypatch.setattr("jepsen_like.simulation.run.random_workloads", lambda *_: workloads)
    options = Options(seconds=8.0, families=expand(["partition"]), testers=())
    assert find_violation("stale read too old", range(20), options) is not None


@pytest.mark.integration
def test_checker_detects_unconfirmed_follower_reads(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The follower may be lagging, or a new leader may have been elected."""
    confirm = GroupReads.confirm
    monkeypatch.setattr(
        GroupReads,
        "confirm",
        lambda self, done: confirm(self, done) if self._group.is_leader else done(True),
    )
    options = Options(seconds=8.0, families=expand(["partition", "pause"]), testers=())
    assert find_violation("not linearizable", range(10), options) is not None


@pytest.mark.integration
def test_checker_detects_partial_atomic_batch(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """An atomic batch must be applied completely or not at all."""
    original = node.combine_atomic

    def first(ops: Sequence[Read | Write], max_response_bytes: int) -> Atomic | Idempotent:
        return original(ops[:1], max_response_bytes)

    monkeypatch.setattr(node, "combine_atomic", first)
    options = Options(seconds=3.0, families=(), testers=())
    assert find_violation("not linearizable", range(3), options) is not None


@pytest.mark.integration
def test_checker_detects_exception_in_node(monkeypatch: pytest.MonkeyPatch) -> None:
    def on_timer(self: RaftGroup) -> None:
        raise ZeroDivisionError

    monkeypatch.setattr(RaftGroup, "on_timer", on_timer)
    outcome = find_violation(
        "unhandled exception", range(1), Options(seconds=1.0, families=(), testers=())
    )
    assert outcome is not None
    assert "ZeroDivisionError" in outcome.violations[0].line
