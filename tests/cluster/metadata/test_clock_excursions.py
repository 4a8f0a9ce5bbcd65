"""After wrong wall clocks are corrected, the cluster time returns, and nothing stays ahead."""

import pytest

from raftcache.cache.ops import Fence, Set, Status
from raftcache.cluster.metadata import clock
from tests.support.cluster.busy import also_busy, also_busy_nightly
from tests.support.cluster.clocks import DAY_S, restart, step_all, time_error_s
from tests.support.cluster.stage import Stage


@pytest.fixture
def short_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clock, "STEP_BACK_DELAY_S", 2.0)


def begin_excursion(stage: Stage) -> None:
    step_all(stage, DAY_S)
    stage.wait(1.5)
    assert time_error_s(stage) == pytest.approx(DAY_S, abs=1)


def end_excursion(stage: Stage) -> None:
    step_all(stage, -DAY_S)
    stage.until(lambda: time_error_s(stage) < 0.5, 10)
    stage.wait(0.5)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("size", "event"), [(1, "none"), (1, "restart"), (3, "transfer"), (3, "crash"), (3, "restart")]
)
def test_cluster_time_returns_within_90_s(size: int, event: str) -> None:
    stage = Stage(size=size, groups=1)
    stage.set(b"key", b"v", ttl_ms=600_000)
    began = stage.scheduler.now
    begin_excursion(stage)
    step_all(stage, -DAY_S)
    stage.wait(55)
    if event == "transfer":
        stage.lead(0, stage.followers(0)[0])
    elif event != "none":
        restart(stage, names=[stage.leader(0)] if event == "crash" else ())
    stage.until(stage.ready)
    stage.until(lambda: time_error_s(stage) < 0.1, 30)
    elapsed_s = stage.scheduler.now - began
    assert stage.read(b"key").ttl_ms / 1000 == pytest.approx(600 - elapsed_s, abs=2)


@also_busy
def test_cluster_time_does_not_follow_short_step_back() -> None:
    stage = Stage(groups=1)
    stage.wait(1)
    step_all(stage, -DAY_S)
    stage.wait(7)
    assert time_error_s(stage) < 1


@also_busy
@pytest.mark.usefixtures("short_delay")
def test_cluster_time_returns_without_group_0() -> None:
    stage = Stage(groups=3, replication=1)
    begin_excursion(stage)
    stage.cluster.crash(stage.leader(0), power=False)
    end_excursion(stage)


@also_busy_nightly
@pytest.mark.usefixtures("short_delay")
@pytest.mark.parametrize("error_s", [-DAY_S, DAY_S])
def test_idle_group_counts_outage_after_boot_with_wrong_clocks(error_s: float) -> None:
    stage = Stage(wall_errors=dict.fromkeys(("n1", "n2", "n3"), error_s))
    stage.set(key := stage.key_of(1), b"v", ttl_ms=600_000)
    step_all(stage, -error_s)
    stage.wait(7)
    restart(stage, 100)
    assert stage.read(key).ttl_ms == pytest.approx(493_000, abs=1000)


@pytest.mark.usefixtures("short_delay")
def test_version_increases_if_log_is_lost_after_excursion() -> None:
    stage = Stage(durable=False, groups=3, replication=1)
    key = stage.key_of(1)
    home = stage.leader(1)
    versions = []
    for change in (begin_excursion, end_excursion):
        change(stage)
        restart(stage, names=[home])
        stage.until(stage.ready, 30)
        versions.append(stage.set(key, b"v").version)
    assert versions[0] < versions[1]


@also_busy
@pytest.mark.usefixtures("short_delay")
@pytest.mark.parametrize("restarts", [False, True])
def test_forwarded_transaction_passes_fence_of_excursion(restarts: bool) -> None:
    stage = Stage()
    begin_excursion(stage)
    stamp = stage.node().clock.stamp_us()
    stage.submit(Fence(stamp, stamp), 1)
    end_excursion(stage)
    if restarts:
        restart(stage)
        stage.wait(2)
    via = stage.followers(0)[0]
    ticket = stage.node(via).router.resolver.new_ticket()
    assert ticket is not None and ticket.stamp > stamp
    results = stage.batch([Set(stage.key_of(x), b"v") for x in range(2)], via, atomic=True)
    assert [each.status for each in results] == [Status.CREATED] * 2
