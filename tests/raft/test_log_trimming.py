"""The log is kept for replicas that lack some of it, up to a bound, and no longer."""

from __future__ import annotations

import pytest

from raftcache.raft.options import RaftOptions
from tests.support.raft.harness import Cluster

TINY_LOG = RaftOptions(log_retention_bytes=200)
SHORT_UNLESS_NEEDED = RaftOptions(log_retention_bytes=5_000, log_recent_bytes=100)


def fill(c: Cluster, name: str, numbers: range) -> None:
    """Write each by itself at ``name``."""
    for number in numbers:
        c.write(name, b"%06d" % number)


@pytest.mark.parametrize("members", ["a", "abc"])
@pytest.mark.parametrize("durable", [False, True])
def test_what_every_replica_has_is_forgotten_everywhere(durable: bool, members: str) -> None:
    c = Cluster(members, options=SHORT_UNLESS_NEEDED, durable=durable)
    c.elect("a")
    fill(c, "a", range(100))
    c.until(lambda: all(c[name].journal.bytes <= 150 for name in members))


@pytest.mark.parametrize("durable", [False, True])
def test_one_that_was_away_finds_the_log_even_with_another_leader(durable: bool) -> None:
    c = Cluster(options=SHORT_UNLESS_NEEDED, durable=durable)
    c.elect("a")
    fill(c, "a", range(50))
    c.converge()
    c.isolate("c")
    fill(c, "a", range(50, 150))
    c.until(lambda: c["b"].commit >= c["a"].commit)
    c["a"].group.transfers.begin("b")
    c.until(lambda: c["b"].leads and c["b"].group.leader_ready)
    fill(c, "b", range(150, 200))
    c.reconnect("c")
    c.converge()
    assert c["c"].state == [b"%06d" % i for i in range(200)]
    assert c["a"].group.snapshots.sent == c["b"].group.snapshots.sent == 0
    fill(c, "b", range(200, 220))
    c.until(lambda: all(c[name].journal.bytes <= 150 for name in "abc"))


def test_the_log_is_trimmed_but_for_what_a_connected_follower_needs() -> None:
    """One that lags a little gets entries; only one that lags a lot gets a snapshot."""
    c = Cluster(options=TINY_LOG)
    leader = c.elect("a")
    c.held = {("a", "c")}
    fill(c, "a", range(40))
    assert leader.journal.bytes > 200
    assert leader.journal.first_index <= leader.group.followers["c"].match
    c.held.clear()
    c.converge()
    assert leader.group.snapshots.sent == 0
    fill(c, "a", range(40))
    c.until(lambda: leader.journal.bytes <= 250)


def test_a_follower_that_is_away_holds_nothing_back() -> None:
    c = Cluster(options=TINY_LOG)
    leader = c.elect("a")
    c.crash("c")
    fill(c, "a", range(100))
    c.until(lambda: leader.journal.bytes <= 260, limit_s=0.1)
