"""Liveness checks for a Raft group whose faults have ended. All times are simulated."""

from collections.abc import Callable
from typing import Final

from raftcache.config.tuning import MAX_LEASE_S
from raftcache.raft.replication.thrifty import MAX_REPLY_TIMEOUT_S
from tests.support.raft.fuzzer.steps import SteppedCluster

RECOVERY_S: Final = 30.0
FAILOVER_S: Final = 1.5
SLOW_SYNC_S: Final = 0.4
FAILOVER_SYNCS: Final = 12
"""A failover takes about 4 syncs. This allows for a split vote."""
SPLIT_VOTE_S: Final = 0.4
MAX_SPLIT_VOTES: Final = 12
"""The replicas' timers tick in unison, so about one split vote in four is followed by another."""


def _expect(c: SteppedCluster, what: str, done: Callable[[], object], limit_s: float) -> None:
    deadline = c.now + limit_s
    while not done():
        assert c.now < deadline, f"no progress: {what}"
        c.hop()


def _is_settled(c: SteppedCluster) -> bool:
    leader = c.leader
    if leader is None or not leader.group.accepts_proposals or c.target not in ("", leader.voters):
        return False
    return all(
        x.has_replica
        and x.group.may_vote
        and not (x.group.fail_stop.stop or x.group.restart_check.active)
        and x.term == leader.term
        and x.group.applied_index == x.raft_log.durable_index == leader.raft_log.last_index
        for x in map(c.__getitem__, leader.voters)
    )


def slow_down(c: SteppedCluster, probability: float) -> None:
    """Make disks slow for the rest of the run."""
    for disk in c.disks.values():
        if c.rng.random() < probability:
            disk.sync_seconds = disk.healthy_sync_seconds = (0.8 * SLOW_SYNC_S, SLOW_SYNC_S)


def settle(c: SteppedCluster) -> None:
    """End all faults, and wait until the target voters have applied the leader's log."""
    c.repair("".join(c.names))
    c.release_grants()
    _expect(c, "convergence", lambda: _is_settled(c), RECOVERY_S)


def check_service(c: SteppedCluster) -> None:
    """Check that earlier requests end, and that the voters serve new ones."""
    checker = c.checker
    deadline = c.now + RECOVERY_S
    while True:  # a delayed message can still depose the leader
        settle(c)
        assert c.leader is not None
        voters = c.leader.voters
        reads = checker.confirmed_reads
        writes = len(c.leader.state)
        c.propose(c.leader.name, 0)
        c.read(voters, "linearizable")
        c.run_pending()
        _expect(c, "requests", lambda: _is_settled(c) and not _has_requests(c), RECOVERY_S)
        if checker.confirmed_reads >= reads + len(voters) and len(c.leader.state) > writes:
            return
        assert c.now < deadline, "no progress: service"
        c.timer()


def _has_requests(c: SteppedCluster) -> bool:
    assert c.leader is not None
    voters = [c[name] for name in c.leader.voters]
    writing = any(x in voters and each.outcome is None for x, each in c.checker.proposals)
    return writing or any(c.checker.pending_reads[x] for x in voters)


def check_write_delay(c: SteppedCluster) -> None:
    """Check that a silent follower delays a write only if it has readers, and by one lease."""
    deadline = c.now + 2 * MAX_LEASE_S  # votes and checks pass on what a restart has assumed
    _expect(c, "time", lambda: c.now >= deadline, RECOVERY_S)
    settle(c)
    leader = c.leader
    assert leader is not None
    if len(leader.voters) < 3:
        return
    name = c.rng.choice(leader.group.other_voters)
    commit = leader.commit
    limit_s = MAX_REPLY_TIMEOUT_S  # the silent follower may be the preferred one
    if name in c.readers:
        limit_s += c.lease_s[name] + c.options.heartbeat_s
    c.isolate(name)
    c.propose(leader.name, 0)
    c.run_pending()
    _expect(c, "write", lambda: leader.commit > commit, limit_s)
    settle(c)


def check_failover(c: SteppedCluster, fault: str, disks: str) -> None:
    """Check that the leader is replaced in time, also with slow disks or a hung minority."""
    old = c.leader
    limit_s = FAILOVER_S
    assert old is not None
    term = old.term
    followers = old.group.other_voters
    returns = fault == "restart" and c.durable
    spare = len(followers) + returns - old.group.majority
    if spare < 0:
        return
    c.reconfigure("")
    if fault == "isolate":
        c.isolate(old.name)
    else:
        (c.restart if returns else c.kill)(old.name, "power")
    if disks == "hung":
        c.stalled.update(sorted(followers)[:spare])
    elif disks == "slow":
        limit_s += FAILOVER_SYNCS * SLOW_SYNC_S
        slow_down(c, 0.8)

    def is_replaced() -> bool:
        leaders = [x for x in c.replicas if x.is_leader and x.term >= term]
        return bool(leaders) and all(x.term > term and x.group.leader_ready for x in leaders)

    deadline = c.now + limit_s
    split_terms: set[int] = set()
    while not is_replaced():
        terms = [x.term for x in c.replicas if x.term > term and x.raft_log.voted_for == x.name]
        split_terms.update(each for each in terms if terms.count(each) > 1)
        extra_s = SPLIT_VOTE_S * min(len(split_terms), MAX_SPLIT_VOTES)
        assert c.now < deadline + extra_s, "no progress: failover"
        c.hop()
