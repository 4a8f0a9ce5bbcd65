"""Read leases: who gets one, and how long it delays writes.

The fuzzer and ``tests/guards`` cover the safety rules under combined faults.
"""

from collections import deque
from collections.abc import Callable

import pytest

from raftcache.config.tuning import MAX_LEASE_S
from raftcache.raft import messages as wire
from raftcache.raft.options import RaftOptions
from raftcache.raft.reads.leases import DENIAL_S, IDLE_S
from raftcache.storage import segments
from tests.support.raft.harness import GROUP, STEP_S, RaftCluster
from tests.support.raft.scenario import slow_disk, wait_for_new_leader

LEASE_S = 0.15
OPTIONS = RaftOptions(lease_s=LEASE_S)
TIMER_S = OPTIONS.heartbeat_s / 2
PROMPT_S = 0.02
"""Simulated time for a write or an election that waits for no lease."""


@pytest.fixture(autouse=True)
def small_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    """Preallocate so little that a full disk takes effect."""
    monkeypatch.setattr(segments, "SEGMENT_BYTES", 4096)


def started(readers: str, names: str = "abc", *, durable: bool = False) -> RaftCluster:
    c = RaftCluster(names, options=OPTIONS, durable=durable)
    c.elect("a")
    c.run_for(MAX_LEASE_S)
    c.take_leases(readers)
    return c


def write_s(c: RaftCluster, leader: str = "a") -> float:
    """Write, check that every holder has the entry, and return the latency."""
    began_at = c.now
    c.write(leader, b"x")
    holders = [x for x in c.members.values() if x.is_holder]
    assert all(x.raft_log.last_index >= c[leader].commit for x in holders)
    return c.now - began_at


def sent_requests(c: RaftCluster) -> int:
    return sum(type(message) is wire.LeaseRequest for _, _, message in c.sent)


# -- requests and grants


@pytest.mark.parametrize("names", ["a", "ab", "abc", "abcd", "abcde"])
def test_every_voter_keeps_its_lease_during_writes(names: str) -> None:
    c = started(names, names)
    for _ in range(200):
        assert write_s(c) < PROMPT_S
        c.hop()
        assert all(c[name].is_holder for name in names)


def test_read_index_rounds_take_no_lease() -> None:
    c = started("")
    reads = [c["a"].read(), c["b"].read_local()]
    c.run_for(0.2)
    assert all(read.confirmed for read in reads) and not sent_requests(c)
    assert not any(x.is_holder or x.group.leases.promises for x in c.members.values())


def test_lease_is_not_renewed_after_the_last_read() -> None:
    c = started("ab")
    c.readers = ""
    c.run_for(IDLE_S - 2 * TIMER_S)
    assert c["a"].is_holder and c["b"].is_holder
    c.run_for(LEASE_S + 4 * TIMER_S)
    assert all(x.group.leases.idle and not x.group.leases.promises for x in c.members.values())


def test_lease_is_not_renewed_before_a_shutdown() -> None:
    c = started("b")
    c["b"].group.leases.renews = False
    c.run_for(LEASE_S)
    c.crash("b")
    assert write_s(c) < PROMPT_S


@pytest.mark.parametrize("names", ["abc", "abcde"])
def test_lease_has_no_gaps_with_30_ms_round_trips(names: str) -> None:
    c = started(names, names)
    in_flight: deque[tuple[float, str, str, wire.Message]] = deque()
    commit = c["a"].commit
    for step in range(2000):
        if step % 10 == 0:
            c["a"].propose(b"x")
        for (source, target), queue in c.queues.items():
            in_flight += [(c.now + 0.015, source, target, message) for message in queue]
            queue.clear()
        while in_flight and in_flight[0][0] <= c.now:
            _, source, target, message = in_flight.popleft()
            c[target].receive(source, message)
        c.pass_time(STEP_S)
        assert all(c[name].is_holder for name in names)
    assert c["a"].commit > commit + 190


def test_lease_counts_from_its_request_less_the_drift() -> None:
    c = started("")
    c.readers = "b"
    c.until(lambda: bool(sent_requests(c)))
    (request,) = c.pending("b", "a", wire.LeaseRequest)
    c.deliver("b", "a")
    c.pass_time(0.05)
    c.deliver("a", "b")
    c.pass_time(request.sent_at + 0.9 * LEASE_S - STEP_S - c["b"].runtime.boottime())
    assert c["b"].is_holder
    c.pass_time(2 * STEP_S)
    assert not c["b"].is_holder


@pytest.mark.parametrize("name", "ab")
def test_lease_expires_during_a_suspend(name: str) -> None:
    c = started(name)
    process = c[name].runtime.process
    process.pause()
    c.pass_time(LEASE_S)
    process.clock.discount(LEASE_S)
    assert not c[name].is_holder


def test_grant_without_a_request_is_ignored() -> None:
    c = started("")
    c["b"].receive("a", wire.LeaseGrant(GROUP, c["b"].term, c["b"].runtime.boottime(), 1))
    assert not c["b"].is_holder


def test_lease_starts_when_the_index_of_its_grant_is_applied() -> None:
    c = started("")
    c.held = {("a", "b"), ("b", "a")}
    c.readers = "b"
    c.until(lambda: bool(sent_requests(c)))
    c.write("a", b"x")
    c.deliver("b", "a")
    (grant,) = c.drop("a", "b", wire.LeaseGrant)
    c["b"].receive("a", grant)
    assert not c["b"].is_holder
    c.deliver("a", "b")
    assert c["b"].is_holder and c["b"].state == [b"x"]


def test_minority_gets_no_lease() -> None:
    c = started("", "abcde")
    c.held = {(x, y) for x, y in c.queues if (x in "ab") != (y in "ab")}
    c.readers = "ab"
    for _ in range(200):
        c.hop()
        assert not (c["a"].is_holder or c["b"].is_holder)


def test_promise_is_limited_to_the_longest_lease() -> None:
    c = started("")
    c["a"].receive("b", wire.LeaseRequest(GROUP, c["a"].term, 0.0, 2**63))
    c.isolate("b")
    assert write_s(c) < MAX_LEASE_S + PROMPT_S + TIMER_S


# -- the delay of writes


def _fill_disk(c: RaftCluster) -> None:
    c.disks["b"].free_bytes = 0
    c["a"].propose(bytes(10_000))


FAULTS: dict[str, Callable[[RaftCluster], object]] = {
    "dead": lambda c: c.crash("b"),
    "isolated": lambda c: c.isolate("b"),
    "paused": lambda c: (c.isolate("b"), c["b"].runtime.process.pause()),
    "deaf": lambda c: c.held.add(("a", "b")),
    "slow disk": lambda c: slow_disk(c, "b", 0.5),
    "full disk": _fill_disk,
}


@pytest.mark.parametrize("names", ["abc", "abcde"])
@pytest.mark.parametrize("fault", FAULTS)
def test_failed_holder_delays_writes_once_and_regains_its_lease(fault: str, names: str) -> None:
    c = started(names, names, durable=True)
    FAULTS[fault](c)
    # A holder that still sends requests is denied after 2 timer intervals.
    assert LEASE_S / 2 < write_s(c) < LEASE_S + 3 * TIMER_S + PROMPT_S
    for _ in range(15):
        c.run_for(DENIAL_S / 10)
        assert write_s(c) < PROMPT_S
        assert [name for name in names if name in c.members and c[name].is_holder] == [
            name for name in names if name != "b"
        ]
    c.disks["b"].heal()
    (c["b"] if "b" in c.members else c.start("b")).runtime.process.resume()
    c.heal()
    c.until(lambda: c["b"].is_holder, 3 * DENIAL_S)
    assert c["b"].state == c["a"].state


@pytest.mark.parametrize("fault", FAULTS)
def test_failed_replica_without_readers_delays_no_write(fault: str) -> None:
    c = started("ac", durable=True)
    FAULTS[fault](c)
    assert write_s(c) < PROMPT_S


def test_holder_receives_entries_without_thrifty_delay() -> None:
    c = started("bc")
    for _ in range(10):
        assert write_s(c) < 3 * STEP_S


# -- changes of leader


@pytest.mark.parametrize("readers", ["", "bc", "a", "abc"])
def test_failover_waits_only_for_the_lease_of_the_old_leader(readers: str) -> None:
    c = started(readers)
    c.run_for(0.1)
    term = c["a"].term
    crashed_at = c.now
    c.crash("a")
    wait_for_new_leader(c, term)
    if "a" in readers:
        assert LEASE_S - TIMER_S <= c.now - crashed_at < LEASE_S + TIMER_S + PROMPT_S
    else:
        assert c.now - crashed_at < PROMPT_S


@pytest.mark.parametrize("names", ["abc", "abcde"])
def test_transfer_waits_for_no_lease(names: str) -> None:
    c = started(names, names)
    c["a"].group.transfers.begin("b")
    c.until(lambda: c["b"].group.leader_ready, PROMPT_S)
    c.until(lambda: all(c[name].is_holder for name in names), TIMER_S + PROMPT_S)


def test_lease_ends_with_the_term() -> None:
    c = started("b")
    c["b"].receive("c", wire.TermNotice(GROUP, c["b"].term + 1))
    assert not c["b"].is_holder


def test_new_leader_promises_nothing_to_a_lagging_follower() -> None:
    c = started("", durable=True)
    slow_disk(c, "c", 5.0)
    c.write("a", b"x")
    c["a"].group.transfers.begin("b")
    c.until(lambda: c["b"].is_leader)
    c["b"].group.followers["c"].healthy = True  # as in any rejection of an append
    c["b"].receive("c", wire.LeaseRequest(GROUP, c["b"].term, 0.0, 150))
    c.until(lambda: c["b"].group.leader_ready, PROMPT_S)


# -- changes of configuration


@pytest.mark.parametrize("voters", ["ab", "bc", "b", "abd", "cde", "abcde"])
def test_voters_change_while_all_nodes_read(voters: str) -> None:
    c = RaftCluster("abcde", voters="abc", options=OPTIONS)
    c.elect("a")
    c.take_leases("abc")
    c.readers = "abcde"
    c.set_target_voters(voters)

    def holders_are_the_voters() -> bool:
        holders = "".join(name for name in c.names if c[name].is_holder)
        assert c.leader is None or {*holders} <= {*c.leader.voters}
        return holders == voters

    c.until(holders_are_the_voters)
