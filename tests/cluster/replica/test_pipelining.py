"""Log entries are pipelined across slow links, and only there. All times are virtual."""

import random
from functools import partial
from statistics import median
from typing import Any

import pytest

from raftcache.cache.ops import Get, Incr, Result, Set, Status, Write
from raftcache.cluster.replica.proposer import MAX_ENTRY_BYTES
from raftcache.cluster.request_context import RequestContext
from raftcache.cluster.routing import large_writes
from raftcache.raft.replication.batching import LARGE_OPERATIONS, MAX_PIPELINED, PIPELINE_INTERVAL_S
from tests.support.cluster.stage import Stage
from tests.support.logs import discard_logs  # noqa: F401
from tests.support.resp.simulated_client import Client

SMALL = Set(b"key", b"value")


class Load:
    """Open-loop writes to one group. One follower is 3 times as far away as the other."""

    def __init__(self, round_trip_s: float, sync_s: float = 0.0002, **options: Any) -> None:
        self.stage = stage = Stage(groups=1, real_retention=True, election_timeout=1, **options)
        self.leader = stage.leader(0)
        self.near, self.far = stage.followers(0)
        self.raft = stage.node(self.leader).replicas[0].raft
        self.round_trip_s = round_trip_s
        stage.cluster.network.transit_time = self._transit_time  # type: ignore[method-assign]
        for disk in stage.cluster.disks.values():
            disk.sync_seconds = sync_s, sync_s
        self.results: list[Result] = []
        self.latencies: list[float] = []
        self.max_in_flight = 0
        self.warm_up()

    def _transit_time(self, source: str, target: str) -> float:
        return self.round_trip_s * (1.5 if self.far in (source, target) else 0.5)

    def warm_up(self) -> None:
        for _ in range(20):
            self.stage.write(SMALL, self.leader)

    def send(self, requests: list[list[Write]], via: str = "", rate: float = 300) -> None:
        node = self.stage.node(via or self.leader)
        rng = random.Random(0)
        for ops in requests:
            node.submit(
                RequestContext(node.now() + 10),
                ops,
                partial(self._finish, self.stage.scheduler.now),
            )
            self.stage.wait(rng.expovariate(rate))
            in_flight = self.raft.log.last_index - self.raft.commit_index
            self.max_in_flight = max(self.max_in_flight, in_flight)

    def _finish(self, started: float, results: Any) -> None:
        self.latencies.append(self.stage.scheduler.now - started)
        self.results += results

    def run(self, requests: list[list[Write]], via: str = "", rate: float = 300) -> float:
        """Return the median latency in round trips."""
        self.send(requests, via, rate)
        self.stage.until(lambda: len(self.latencies) == len(requests))
        assert {each.status for each in self.results} <= {Status.OK, Status.CREATED}
        return median(self.latencies) / self.round_trip_s


@pytest.mark.slow
@pytest.mark.parametrize("durable", [True, False])
@pytest.mark.parametrize(("round_trip_s", "limit"), [(0.01, 1.3), (0.03, 1.1), (0.2, 1.2)])
def test_write_takes_about_one_round_trip(round_trip_s: float, limit: float, durable: bool) -> None:
    assert Load(round_trip_s, durable=durable).run([[SMALL]] * 120) < limit


def test_nearest_follower_is_never_deferred() -> None:
    load = Load(0.06)
    load.run([[SMALL]] * 60)
    assert max(load.latencies) < 1.15 * load.round_trip_s


def test_forwarded_write_takes_about_two_round_trips() -> None:
    load = Load(0.03)
    assert load.run([[SMALL]] * 60, load.near) < 2.2


def test_large_batches_are_pipelined() -> None:
    assert Load(0.06).run([[SMALL] * LARGE_OPERATIONS] * 60) < 1.1


def test_large_values_are_pipelined() -> None:
    assert Load(0.03).run([[Set(b"key", bytes(70_000))]] * 30, rate=60) < 1.2


def test_entries_are_paced() -> None:
    load = Load(0.03)
    load.run([[SMALL]] * 200, rate=3000)
    assert 5 < load.max_in_flight <= 0.03 / PIPELINE_INTERVAL_S + 3


@pytest.mark.parametrize("cause", ["disk", "CPU", "former link"])
def test_other_delays_cause_no_pipelining(cause: str) -> None:
    load = Load(0.0005, sync_s=0.02) if cause == "disk" else Load(0.03)
    if cause == "CPU":
        load.raft.runtime.cpu_time = load.raft.runtime.now  # type: ignore[method-assign]
    elif cause == "former link":
        load.round_trip_s = 0.0005
    load.warm_up()
    load.stage.isolate(load.leader)
    load.send([[SMALL]] * 20)
    assert load.max_in_flight == 1


def test_cpu_quota_causes_no_pipelining() -> None:
    """A throttled process looks idle, and delays most commits, but not all."""
    load = Load(0.0005)
    for round_trip_s in 3 * [0.0005, *7 * [0.04]]:
        load.round_trip_s = round_trip_s
        load.stage.wait(0.1)
        load.stage.write(SMALL, load.leader)
    load.send([[SMALL]] * 20)
    assert load.max_in_flight == 1


@pytest.mark.parametrize(("size", "limit"), [(1, MAX_PIPELINED), (MAX_ENTRY_BYTES // 8, 7)])
def test_entries_in_flight_are_limited(
    monkeypatch: pytest.MonkeyPatch, size: int, limit: int
) -> None:
    monkeypatch.setattr(large_writes, "LARGE_BYTES", MAX_ENTRY_BYTES)  # no replica would reply
    load = Load(0.03)
    load.stage.isolate(load.leader)
    for _ in range(limit + 3):
        load.send([[Set(b"key", bytes(size))]])
        load.stage.wait(PIPELINE_INTERVAL_S)
    assert load.max_in_flight == limit


def test_forwarded_writes_apply_once_if_leader_fails() -> None:
    load = Load(0.03)
    load.send([[Incr(b"counter", 1)]] * 40, load.near)
    assert load.max_in_flight > 5
    load.stage.isolate(load.leader)
    load.stage.until(lambda: len(load.results) == 40, 10)
    assert sorted(each.number for each in load.results) == [*range(1, 41)]


def test_commands_of_a_connection_stay_in_order() -> None:
    load = Load(0.03)
    client = Client(load.stage, load.leader)
    for number in range(6):
        value = b"%d" % number * (70_000 if number % 2 else 1)
        for command in ("SET", "a", value), ("RENAME", "a", "b"), ("GETRANGE", "b", "0", "0"):
            client.send(command)
            load.send([[SMALL]] * 6)
    assert client.replies(18)[2::3] == [b"$1\r\n%d\r\n" % number for number in range(6)]
    assert load.max_in_flight > 5


def test_full_cache_evicts_oldest_keys() -> None:
    load = Load(0.03, max_memory="2mb")
    keys = [b"%d" % number for number in range(300)]
    assert load.run([[Set(key, bytes(10_000))] for key in keys]) < 1.2
    found = [each.value is not None for each in load.stage.batch([*map(Get, keys)], load.leader)]
    assert found == sorted(found) and 100 < sum(found) < 210
