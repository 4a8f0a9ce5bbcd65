"""Elections after an entry did not fit on full disks: which entries a replica may drop."""

import pytest

from raftcache.raft import messages as wire
from raftcache.raft.log.configuration import Configuration
from raftcache.raft.log.log_entries import Skip
from raftcache.raft.log.proposals import ProposalOutcome
from raftcache.raft.options import RaftOptions
from raftcache.storage import segments
from tests.support.raft.harness import Proposal, RaftCluster
from tests.support.raft.scenario import partition

LARGE = b"x" * 10_000


@pytest.fixture(autouse=True)
def small_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(segments, "SEGMENT_BYTES", 4096)


def started(names: str = "abc", restart_wait_s: float = 0.0) -> RaftCluster:
    c = RaftCluster(names, durable=True, options=RaftOptions(restart_wait_s=restart_wait_s))
    c.elect("a")
    c.write("a", b"kept")
    c.converge()
    return c


def overfill(c: RaftCluster, full: str, *commands: bytes) -> Proposal:
    """Send all replicas an entry that does not fit on the disks ``full``, and then ``commands``."""
    for name in full:
        c.disks[name].free_bytes = 0
    (proposal,) = c["a"].propose(LARGE)
    for command in commands:
        c["a"].group.engine.append(command)
    c["a"].group.schedule()
    c.run_for(0.1)
    assert all(c[name].raft_log.backlog > len(LARGE) for name in full)
    return proposal


def free_space(c: RaftCluster) -> None:
    for disk in c.disks.values():
        disk.free_bytes = None
    c.heal()
    c.run_for(1.0)


@pytest.mark.parametrize(("names", "full"), [("abc", "abc"), ("abc", "bc"), ("abcde", "abcde")])
def test_next_leader_serves_reads(names: str, full: str) -> None:
    c = started(names)
    proposal = overfill(c, full)
    c.isolate("a")
    c.until(lambda: not c["a"].is_leader)
    read = c.elect().read()
    c.until(lambda: read.confirmed is not None)
    assert read.confirmed and read.seen == [b"kept"]
    free_space(c)
    assert proposal.outcome is ProposalOutcome.NOT_APPLIED
    c.write(c.elect().name, b"later")
    for name in names:
        c.crash(name, power=True)
    for name in names:
        c.start(name)
    assert c.elect().state == [b"kept", b"later"]


def test_winner_that_has_stored_entry_waits_for_space_and_completes_dropped_proposal() -> None:
    c = started()
    proposal = overfill(c, "ac")
    c.crash("c")
    c.isolate("a")
    c.until(lambda: not c["a"].raft_log.backlog)
    c.heal()
    c.run_for(2.0)
    assert c["b"].is_leader and not c["b"].group.leader_ready
    free_space(c)
    assert proposal.outcome is ProposalOutcome.APPLIED


def test_dropped_configuration_restores_previous_voters() -> None:
    c = started()
    overfill(c, "abc", Configuration(2, ("c", "b", "a")).encode())
    assert c["c"].voters == "cba"
    c.crash("a")
    assert c.elect().voters == "abc"


def test_votes_for_longer_log_do_not_count_after_drop() -> None:
    c = started()
    c.disks["c"].free_bytes = 0
    c.held = {("b", "a")}
    proposal = overfill(c, "c")
    c.held = {("a", "c")}
    c.until(lambda: proposal.outcome is ProposalOutcome.APPLIED)
    c.isolate("a")
    c.held.add(("b", "c"))
    c["c"].group.election.campaign()
    c.until(lambda: bool(c.pending("b", "c", wire.Vote)))
    c.until(lambda: not c["c"].raft_log.backlog)
    c.deliver("b", "c")
    assert not c["c"].is_leader
    free_space(c)
    assert c.elect().state == [b"kept", LARGE]


def assert_keeps_log(c: RaftCluster, name: str) -> None:
    log = c[name].raft_log
    pre_votes = c.count_sent(name, "c", wire.PreVote)
    last_index = log.last_index
    c.isolate(name)
    c.until(lambda: c.count_sent(name, "c", wire.PreVote) > pre_votes)
    assert not log.disk_writable and log.durable_index < log.last_index == last_index


def test_committed_entry_is_kept() -> None:
    c = started()
    overfill(c, "b")
    assert_keeps_log(c, "b")


def test_skip_is_kept() -> None:
    c = started()
    overfill(c, "abc", Skip(c["a"].commit + 1, False).encode())
    assert_keeps_log(c, "b")


def test_forced_recovery_is_kept() -> None:
    c = started()
    overfill(c, "abc")
    c.crash("a")
    assert c["b"].group.recovery.force_recovery(Configuration(1, ("b", "c")))
    assert_keeps_log(c, "b")


def test_entry_loaded_at_startup_is_kept() -> None:
    c = started()
    partition(c, "a", "b")
    c.write("a", b"acknowledged")
    c.crash("a")
    c.crash("b")
    c.disks["b"].errors["pwrite"] = 1_000_000
    c.start("b")
    c.isolate("b")
    c.run_for(3.0)
    log = c["b"].raft_log
    assert not log.disk_writable and log.durable_index < log.last_index


def test_entry_that_outdated_disk_has_forgotten_is_kept() -> None:
    c = started(restart_wait_s=60.0)
    copy = c.disks["b"].contents()
    partition(c, "a", "b")
    c.write("a", LARGE)
    for name in "ab":
        c.crash(name)
    c.held.clear()
    c.disks["b"].restore(copy)
    for name in "ab":
        c.start(name)
    c.run_for(0.05)
    c.disks["b"].free_bytes = c.disks["c"].free_bytes = 0
    c.until(lambda: not c["b"].group.restart_check.active)
    c.run_for(0.1)
    c.crash("a")
    c.run_for(2.0)
    free_space(c)
    assert c.elect().state == [b"kept", LARGE]
