"""Tests for elections whose syncs outlast the election timeout. All times are simulated."""

import pytest

from raftcache.raft import messages as wire
from raftcache.raft.leadership.election import CRASH_STAGGER_S
from raftcache.raft.log.configuration import Configuration
from raftcache.raft.options import RaftOptions
from tests.support.raft.harness import RaftCluster
from tests.support.raft.scenario import slow_disk, wait_for_new_leader

SYNC_S = 1.0


def started(names: str = "abc", voters: str = "") -> RaftCluster:
    c = RaftCluster(names, voters=voters, durable=True, options=RaftOptions(election_timeout_s=0.3))
    c.elect("a")
    return c


@pytest.mark.parametrize(("names", "slow"), [("abc", "abc"), ("abc", "bc"), ("abcde", "abcde")])
@pytest.mark.parametrize("restarted", ["a", "abc"])
def test_slow_majority_elects_within_few_syncs(names: str, slow: str, restarted: str) -> None:
    c = started(names)
    for name in slow:
        c.disks[name].sync_seconds = (0.6 * SYNC_S, SYNC_S)
    for name in restarted:
        c.crash(name)
        c.start(name)
    c.until(lambda: c.leader is not None and c.leader.group.leader_ready, 5 * SYNC_S)


def test_requests_wait_for_slow_election() -> None:
    c = started()
    for name in "bc":
        slow_disk(c, name, SYNC_S)
    c.crash("a")
    c.until(lambda: c.leader is not None or any(c[name].group.no_leader_expected for name in "bc"))
    assert c.leader is not None


def test_slow_holder_of_newest_log_is_elected_after_full_restart() -> None:
    c = started()
    c.isolate("a")
    c["a"].propose(b"x")
    c.run_for(0.02)
    for name in "abc":
        c.crash(name, power=True)
    c.held.clear()
    slow_disk(c, "a", SYNC_S)
    for name in "abc":
        c.start(name)
    c.until(lambda: c["a"].group.leader_ready, 3 * SYNC_S)


@pytest.mark.parametrize("sync_s", [0.1, 1000])
@pytest.mark.parametrize("slow", "bce")
def test_one_slow_disk_does_not_delay_failover(slow: str, sync_s: float) -> None:
    c = started("abcde")
    slow_disk(c, slow, sync_s)
    c.crash("a")
    c.until(lambda: c.leader is not None and c.leader.group.leader_ready, 3 * CRASH_STAGGER_S)
    c.run_for(0.5)
    assert len(c.leaders) == 2 and c.leader is not None


def test_candidate_campaigns_again_after_its_disk_has_hung() -> None:
    """Only b can win, and its first request is lost."""
    c = started()
    c.isolate("c")
    c.write("a", b"x")
    slow_disk(c, "b", 20)
    c.crash("a")
    c.held = set()
    c.run_for(0.1)
    c.disks["b"].heal()
    c["c"].group.election._deadline += 1000
    c.connect("b", "c")
    c.pass_time(20)
    assert wait_for_new_leader(c, 1) == "b"


@pytest.mark.parametrize("slow", ["a", "bc", "abc"])
def test_forced_recovery_completes_with_slow_disks(slow: str) -> None:
    c = started()
    for name in "bc":
        c.crash(name)
        c.disks[name].wipe()
        c.start(name)
    c.until(lambda: c.leader is None)
    for name in slow:
        slow_disk(c, name, 2.5)
    assert c["a"].group.recovery.force_recovery(Configuration(1, c.voters))
    c.until(lambda: c["a"].group.leader_ready, 10 * 2.5)


@pytest.mark.parametrize("voters", ["abd", "bcd"])
def test_replica_moves_under_load_with_slow_disks(voters: str) -> None:
    """Removing the leader also takes a leadership transfer."""
    c = started("abcd", "abc")
    for name in c.names:
        slow_disk(c, name, SYNC_S)
    c.set_target_voters(voters)
    while c.leader is None or c.leader.voters != voters:
        assert c.now < 30 * SYNC_S
        if c.leader is not None:
            c.leader.propose(b"x")
        c.run_for(0.01)


def test_removed_replica_does_not_make_voters_split_their_votes() -> None:
    """Each of its pre-vote requests reaches both voters at the same time."""
    c = started("abcd")
    c.change_voters("abc")
    c.until(lambda: bool(c.pending("d", "b", wire.PreVote)))
    for name in "bc":
        slow_disk(c, name, SYNC_S)
    c.crash("a")
    for name in "bc":
        c.deliver("d", name)
    c.until(lambda: c.leader is not None, 3 * SYNC_S)


def test_replica_with_hung_disk_notices_that_its_leader_is_silent() -> None:
    c = started()
    slow_disk(c, "c", 1000)
    c.elect("b")
    c.isolate("c")
    c.until(lambda: not c["c"].group.has_leader)


def test_transfer_ends_if_majority_of_disks_hangs() -> None:
    c = started()
    for name in "bc":
        slow_disk(c, name, 1000)
    c["a"].propose(b"x")
    c["a"].group.transfers.begin("b")
    assert not c["a"].group.accepts_proposals
    c.until(lambda: c["a"].group.accepts_proposals)
