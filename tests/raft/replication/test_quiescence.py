"""Tests of the heartbeats of groups that have nothing to replicate."""

import pytest

from raftcache.raft import messages as wire
from tests.support.raft.harness import GROUP, RaftCluster


@pytest.fixture
def c() -> RaftCluster:
    cluster = RaftCluster(rates={"b": 1.05})
    cluster.elect("a")
    cluster.write("a", b"x")
    cluster.run_for(0.3)
    cluster.sent.clear()
    return cluster


def sent_by(c: RaftCluster, name: str) -> set[type]:
    return {type(message) for source, _, message in c.sent if source == name}


def test_heartbeats_alone_keep_the_leader_and_the_group_clock(c: RaftCluster) -> None:
    c.run_for(2.0)
    assert (sent_by(c, "a"), sent_by(c, "b")) == ({wire.Heartbeat}, {wire.HeartbeatReply})
    assert c["a"].is_leader and not c["a"].is_holder
    assert not c["b"].group.reads.is_fresh(1.0)
    assert abs(c["b"].clock.now_ms() - c["a"].clock.now_ms()) < 10


@pytest.mark.parametrize("links", [("ab", "ac"), ("ba", "ca")], ids=["outbound", "inbound"])
def test_leader_is_replaced_after_one_way_partition(c: RaftCluster, links: tuple[str]) -> None:
    c.held.update((link[0], link[1]) for link in links)
    c.until(lambda: not c["a"].is_leader and c.leader is not None, 2.0)


def test_stopped_leader_sends_no_heartbeat(c: RaftCluster) -> None:
    c["a"].group.fail_stop.on_diverged()
    c["a"].group.quiescence.on_interval(c["a"].runtime.now())
    c.until(lambda: c["b"].is_leader or c["c"].is_leader, 1.0)
    assert wire.Heartbeat not in sent_by(c, "a")


def test_stopped_follower_is_repaired(c: RaftCluster) -> None:
    c["b"].group.fail_stop.on_diverged()
    c.until(lambda: c["b"].group.fail_stop.stop is None, 3.0)


def test_heartbeat_of_an_earlier_term_is_rejected(c: RaftCluster) -> None:
    c["b"].receive("a", wire.Heartbeat(GROUP, c["a"].term - 1, c["a"].commit, 0))
    assert sent_by(c, "b") == {wire.TermNotice}


def test_delayed_heartbeat_does_not_set_the_clock_after_later_entries(c: RaftCluster) -> None:
    c["b"].receive("a", wire.Heartbeat(GROUP, c["a"].term, c["a"].commit - 1, 10**9))
    assert c["b"].clock.now_ms() < 10**9
