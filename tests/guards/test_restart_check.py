"""A replica whose disk has lost its last writes unnoticed erases nothing on the others."""

from unittest import mock

import pytest
from structlog.testing import capture_logs

from raftcache.raft import messages as wire
from raftcache.raft.log.configuration import Configuration
from raftcache.raft.options import RaftOptions
from raftcache.raft.replication.progress import SNAPSHOT
from tests.support.raft.harness import RaftCluster
from tests.support.raft.scenario import campaign, partition, slow_disk

WAIT_S = 2.0


def started(names: str = "abc", voters: str = "") -> tuple[RaftCluster, dict[str, bytes]]:
    """Return a cluster that is led by its first voter, and a copy of the disk of b."""
    c = RaftCluster(names, voters=voters, durable=True, options=RaftOptions(restart_wait_s=WAIT_S))
    c.elect(c.voters[0])
    return c, c.disks["b"].contents()


def forget(c: RaftCluster, copy: dict[str, bytes], holders: str) -> None:
    """Commit x on b and ``holders``, the first of which leads. Crash them, and roll b back."""
    partition(c, "b", *holders)
    c.write(holders[0], b"x")
    for name in "b" + holders:
        c.crash(name, power=True)
    c.held.clear()
    c.disks["b"].restore(copy)


def assert_waits_for(c: RaftCluster, holder: str) -> None:
    c.run_for(0.8 * WAIT_S)
    assert c.leader is None
    c.start(holder)
    assert c.elect().state == [b"x"]


def run_without(c: RaftCluster, name: str, kind: type, seconds: float) -> None:
    """Run while dropping the messages of type ``kind`` from ``name``."""
    post = c.post
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(c, "post", lambda s, t, m: (s, type(m)) == (name, kind) or post(s, t, m))
        c.run_for(seconds)


@pytest.mark.parametrize(("names", "holders"), [("abc", "a"), ("abcde", "ac")])
def test_restarted_replica_waits_for_late_holder(names: str, holders: str) -> None:
    c, copy = started(names)
    forget(c, copy, holders)
    c.start("b")
    assert_waits_for(c, holders[-1])


@pytest.mark.parametrize("responded", [False, True])
def test_wait_excludes_time_in_which_holder_is_loading(responded: bool) -> None:
    c, copy = started()
    forget(c, copy, "a")
    c.start("b")
    if responded:
        c.start("a")
        run_without(c, "a", wire.PreVote, 0.1 * WAIT_S)
        c.crash("a")
    c.loading.add("a")
    c.run_for(5 * WAIT_S)
    assert "waits for a to finish loading" in str(c["b"].group.restart_check.pending_reason)
    c.loading.clear()
    assert_waits_for(c, "a")


def test_wait_expires_if_holder_keeps_crashing_as_it_loads() -> None:
    c, copy = started()
    forget(c, copy, "a")
    c.allow_violations = True
    c.start("b")
    for _ in range(4):
        c.loading.add("a")
        c.run_for(WAIT_S)
        c.loading.clear()
        c.run_for(0.4 * WAIT_S)
    assert c.leader is not None


def test_outdated_log_is_not_elected_while_holder_responds() -> None:
    """The holder cannot campaign for longer than the wait, during which b restarts again."""
    c, copy = started()
    forget(c, copy, "a")
    c.start("a")
    for _ in range(2):
        c.start("b")
        run_without(c, "a", wire.PreVote, 1.5 * WAIT_S)
        campaign(c, "c")
        run_without(c, "a", wire.PreVote, 0.1)
        assert c.leader is None
        c.crash("b")
    assert c.elect().state == [b"x"]


@pytest.mark.parametrize("responded", [False, True])
def test_wait_for_dead_holder_expires_and_is_logged(responded: bool) -> None:
    c, copy = started()
    forget(c, copy, "a")
    c.allow_violations = True
    c.start("b")
    if responded:
        c.start("a")
        run_without(c, "a", wire.PreVote, 0.5 * WAIT_S)
        c.crash("a")
    with capture_logs() as events:
        assert c.until(lambda: c.leader is not None) == pytest.approx(WAIT_S, abs=0.3)
    assert [x["unreachable"] for x in events if "restart_wait expired" in x["event"]] == [["a"]]
    assert any(x["event"] == "waiting for peers after restart" for x in events) != responded


@pytest.mark.parametrize("cause", ["network", "pause"])
def test_wait_excludes_time_in_which_no_reply_could_arrive(cause: str) -> None:
    c, copy = started()
    forget(c, copy, "a")
    process = c.start("b", connect=cause == "pause").runtime.process
    if cause == "pause":
        process.pause()
    c.pass_time(2 * WAIT_S)
    process.resume()
    c.heal()
    c.run_for(0.5 * WAIT_S)
    c.start("a")
    assert c.elect().state == [b"x"]


def test_restarted_replica_does_not_support_deposed_leader() -> None:
    c, copy = started()
    c.isolate("a")
    campaign(c, "c")
    c.until(lambda: c["c"].group.leader_ready)
    c.write("c", b"x")
    c.crash("b")
    c.disks["b"].restore(copy)
    partition(c, "c")
    c.start("b")
    c.run_for(0.06)
    assert c["a"].is_leader and c["b"].group.leader == "a"
    reads = [c["a"].read(), c["b"].read_local()]
    c["a"].propose(b"y")
    c.run_for(0.1)
    c.deliver("b", "c")
    c["b"].receive("c", c.pending("c", "b", wire.RecoveryReply)[0])
    c.run_for(0.1)
    assert c["b"].group.may_vote
    assert not any(read.confirmed for read in reads) and not c["a"].state


def test_forgotten_vote_is_not_cast_again() -> None:
    c, copy = started()
    c.isolate("a")
    term = campaign(c, "c")
    c.until(lambda: bool(c.pending("b", "c", wire.Vote)))
    c.crash("b")
    c.disks["b"].restore(copy)
    c.held = {("a", "c"), ("c", "a")}
    b = c.start("b")
    c.until(lambda: b.group.may_vote)
    b.receive("a", wire.RequestVote(b.group.id, term, 99, term, True))
    assert b.raft_log.voted_for is None


@pytest.mark.parametrize("voters", ["b", "ab", "abc"])
def test_copy_with_older_voters_waits_for_current_ones(voters: str) -> None:
    c, copy = started("abcde", voters)
    c.change_voters("bde")
    c.elect("d")
    for name in voters.replace("b", ""):
        c[name].delete_replica()
    forget(c, copy, "d")
    c.start("b", connect=False)
    for name in "ace":
        c.connect("b", name)
        c.run_for(0.02)
    assert_waits_for(c, "d")


def test_voters_that_a_peer_reports_are_awaited() -> None:
    c, copy = started("abcd", "abc")
    c.change_voters("bcd")
    c.elect("d")
    forget(c, copy, "d")
    c.start("b")
    assert_waits_for(c, "d")


@pytest.mark.parametrize("voters", ["abc", "abcde"])
def test_follower_of_confirmed_leader_waits_for_one_round_trip(voters: str) -> None:
    c, _ = started("abcde", voters)
    c.crash("e")
    c.crash("b")
    c.start("b")
    c.hop()
    c.hop()
    assert c["b"].group.may_vote


def test_log_of_recovering_replica_does_not_block_election() -> None:
    c, _ = started()
    c.isolate("a")
    c["a"].propose(b"uncommitted")
    c.run_for(0.02)
    for name in "abc":
        c.crash(name)
    c.held.clear()
    for name in "abc":
        c.start(name)
    c.run_for(0.02)
    c["a"].group.recovery.recover()
    c.until(lambda: c.leader is not None, 0.5 * WAIT_S)


def test_forced_recovery_ends_the_wait() -> None:
    c, copy = started()
    forget(c, copy, "a")
    c.crash("c")
    assert c.start("b").group.recovery.force_recovery(Configuration(1, ("b",)))
    c.until(lambda: c["b"].is_leader, 0.5 * WAIT_S)


def test_unwritten_entries_on_hung_disk_do_not_block_election() -> None:
    c, _ = started()
    slow_disk(c, "c", 1000)
    partition(c, "a", "c")
    copy = c.disks["a"].contents()
    c["a"].propose(b"uncommitted")
    c.until(lambda: c["c"].raft_log.last_index == c["a"].raft_log.last_index)
    c.crash("a", power=True)
    c.disks["a"].restore(copy)
    c.held.clear()
    c.start("a")
    c.until(lambda: c.leader is not None, 5 * WAIT_S)


def test_restarted_holder_reports_entries_that_it_has_yet_to_sync_again() -> None:
    c, copy = started()
    forget(c, copy, "a")
    slow_disk(c, "a")
    log = c.start("a").raft_log
    assert log.durable_index < log.last_index
    c.start("b")
    run_without(c, "a", wire.PreVote, WAIT_S)
    assert c.elect().state == [b"x"]


def test_leader_does_not_count_waiting_replica_as_healthy() -> None:
    c, _ = started()
    c.crash("b")
    c.write("a", b"x")
    c.elect("c")
    c.start("b")
    run_without(c, "a", wire.RecoveryReply, 0.5 * WAIT_S)
    assert not c["c"].group.followers["b"].healthy
    c.until(lambda: c["c"].group.followers["b"].healthy)


def test_new_voter_commits_nothing_until_it_has_its_configuration() -> None:
    """Until then, c reports itself as a learner, so a restart check would disregard its log."""
    c, _ = started(voters="ab")
    leader = c["a"].group
    c.set_target_voters("abc")
    with mock.patch.object(leader.reconfiguration, "_change") as change:
        c.until(lambda: change.called)
        c.isolate("b")
        (write,) = c["a"].propose(b"x")
        c.until(lambda: leader.followers["c"].match == leader.log.last_index)
    c.isolate("c")
    c.run_for(0.05)
    assert (c["a"].voters, c["c"].voters, write.outcome) == ("abc", "ab", None)
    partition(c, "b")
    c.until(lambda: c["a"].state == [b"x"])


def test_waiting_replica_does_not_confirm_deposed_leader_to_recovery() -> None:
    c, copy = started("abcd", "abc")
    suspended = c["a"].runtime.process
    suspended.clock.set_rate(1e-9)
    suspended.pause()
    c.isolate("a")
    campaign(c, "b")
    c.change_voters("abd")
    c.write("b", b"x")
    c.crash("b")
    c.crash("c")
    c.disks["b"].restore(copy)
    c.disks["c"].wipe()  # a node deletes a replica that has been removed
    partition(c, "d")
    suspended.clock.set_rate(1)
    suspended.resume()
    c.start("b")
    c.start("c")
    c["a"].propose(b"y")
    c.run_for(0.3)
    assert c["c"].group.recovery.active and not c["a"].state
    c.heal()
    c.converge()
    assert c["a"].state == [b"x"]


@pytest.mark.parametrize("snapshot", [False, True])
def test_recovery_sends_no_acknowledgment_that_the_wait_held_back(snapshot: bool) -> None:
    """A peer reveals the rollback while b is syncing data from the deposed leader."""
    c, copy = started()
    c.write("a", b"w")
    c.converge()
    c.isolate("a")
    campaign(c, "c")
    c.until(lambda: c["c"].group.leader_ready)
    c.write("c", b"x")
    c.crash("b")
    c.disks["b"].restore(copy)
    (write,) = c["a"].propose(b"y")
    slow_disk(c, "b", 0.05)
    partition(c, "c")
    c.start("b")
    c.drop("a", "b", None if snapshot else wire.LastAcknowledged)
    if snapshot:
        c["a"].group.followers["b"].state = SNAPSHOT
        c["a"].group.snapshots.start("b")
    c.run_for(0.03)
    c.deliver("c", "b", 1)
    assert c["b"].group.recovery.active
    c.run_for(0.5)
    assert write.outcome is None and not c["a"].group.followers["b"].match
