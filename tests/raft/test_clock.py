"""Tests for the group clock: state machine time never runs faster than real time."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftcache.raft import messages as wire
from raftcache.raft.clock import MAX_READING_MS, GroupClock
from tests.support.raft.harness import GROUP, ShortLog
from tests.support.raft.scenario import without_restart_check
from tests.support.raft.timestamps import DRIFT, TICK_MS, timestamp_cluster

# -- single replica


class ManualClock:
    """A manually advanced clock, in seconds."""

    def __init__(self) -> None:
        self.now = 100.0

    def __call__(self) -> float:
        return self.now


def test_clock_advances_from_last_reading() -> None:
    source = ManualClock()
    clock = GroupClock(source, DRIFT)
    assert clock.now_ms() == 0
    clock.sync(1, 5000)
    source.now += 1.5
    assert clock.now_ms() == 6500


def test_delayed_reading_in_same_term_loses_at_most_drift() -> None:
    source = ManualClock()
    clock = GroupClock(source, DRIFT)
    clock.sync(1, 5000)
    source.now += 2.0
    clock.sync(1, 5100)
    assert clock.now_ms() == pytest.approx(5000 + 2000 * (1 - DRIFT), abs=TICK_MS)


def test_fresh_reading_in_same_term_is_adopted() -> None:
    source = ManualClock()
    clock = GroupClock(source, DRIFT)
    clock.sync(1, 5000)
    source.now += 2.0
    clock.sync(1, 6990)
    assert clock.now_ms() == 6990


def test_reading_from_new_leader_may_move_clock_back() -> None:
    source = ManualClock()
    clock = GroupClock(source, DRIFT)
    clock.sync(1, 5000)
    source.now += 2.0
    clock.sync(2, 4000)
    assert clock.now_ms() == 4000


def test_applied_timestamp_only_moves_clock_forward() -> None:
    source = ManualClock()
    clock = GroupClock(source, DRIFT)
    clock.sync(1, 5000)
    clock.advance_to(4000)
    assert clock.now_ms() == 5000
    clock.advance_to(7000)
    source.now += 0.25
    assert clock.now_ms() == 7250


def test_reset_discards_earlier_readings() -> None:
    source = ManualClock()
    clock = GroupClock(source, DRIFT)
    clock.sync(1, 5000)
    clock.reset(3000)
    assert clock.now_ms() == 3000
    clock.sync(1, 3100)
    assert clock.now_ms() == 3100, "readings from before the reset must be ignored"


def test_oversized_reading_is_clamped() -> None:
    clock = GroupClock(ManualClock(), DRIFT)
    clock.sync(1, 2**64 - 1)
    assert clock.now_ms() == MAX_READING_MS


# -- group


def test_followers_track_time_in_idle_group() -> None:
    """A restarted follower must catch up too, or TTLs would be extended by the idle period."""
    c, monitor = timestamp_cluster(durable=True)
    monitor.propose_timestamp(c.elect("a"))
    c.run_for(8.0)
    c.crash("b")
    c.start("b")
    c.run_for(0.2)
    readings = [c[name].clock.now_ms() for name in "abc"]
    assert max(readings) - min(readings) <= 5
    assert min(readings) >= 8000


@without_restart_check
def test_leader_with_delayed_clock_does_not_cause_jump_in_successor() -> None:
    """Timestamps continue from the last log entry, even if that entry is not applied yet.

    Node b receives a's entry 2 s late, becomes leader, appends a timestamp and crashes. Node c,
    which received a's entry on time, becomes leader with b's timestamp in its log. Regression test
    for simulator seed 422067, in which a key with a 300 ms TTL expired after 5 ms.
    """
    c, monitor = timestamp_cluster(durable=True)
    a = c.elect("a")
    c.run_for(1.0)
    c.held = {("a", "b")}
    monitor.propose_timestamp(a)
    c.run_for(2.0)
    assert a.commit == a.group.log.last_index
    c.deliver("a", "b", 1)
    while c["b"].group.log.last_index < a.group.log.last_index:
        assert c.deliver("a", "b", 1) == 1
    behind = c["c"].clock.now_ms() - c["b"].clock.now_ms()
    assert behind > 50, "b's clock must lag because of the delayed entry"
    c.crash("a")
    c.held = set()
    c.until(lambda: c["b"].is_leader)
    monitor.propose_timestamp(c["b"])
    stamped_index = c["b"].group.log.last_index
    c.until(lambda: c["c"].group.log.last_index == stamped_index)
    assert c["c"].group.applied_index < stamped_index
    c.crash("b")
    c.start("a")
    c.until(lambda: c["c"].is_leader)
    monitor.propose_timestamp(c["c"])
    c.start("b")
    c.until(lambda: len(c["c"].state) == 3)
    assert monitor.max_jump_ms() <= TICK_MS


def test_entries_from_stopped_leader_correct_a_follower_that_is_ahead() -> None:
    c, monitor = timestamp_cluster(durable=True)
    a = c.elect("a")
    c.run_for(1.0)
    c.isolate("c")
    c["c"].clock.sync(a.term, a.clock.now_ms() + 600)
    monitor.propose_timestamp(a)
    c.until(lambda: monitor.all_applied_on(c["b"]))
    c["b"].clock.stopped = True
    c.crash("a")
    c.heal()
    c.until(lambda: monitor.all_applied_on(c["c"]))
    c["b"].group.transfers.begin("c")
    c.until(lambda: c["c"].is_leader)
    monitor.propose_timestamp(c["c"])
    c.until(lambda: monitor.all_applied_on(c["c"]))
    assert monitor.max_jump_ms() <= TICK_MS


def test_reading_is_adopted_only_if_log_is_prefix_of_leaders() -> None:
    """The new leader's reading does not cover b's divergent tail.

    If b becomes leader again, it must continue from the timestamps in that tail.
    """
    c, monitor = timestamp_cluster(durable=True)
    b = c.elect("b")
    c.run_for(1.0)
    c.isolate("b")
    monitor.propose_timestamp(b)
    c.until(lambda: c.leader is not None and c.leader.name != "b")
    leader = c.leader
    assert leader is not None
    before = b.clock.now_ms()
    first_term = leader.raft_log.term_at(1)
    last_term = leader.raft_log.last_term
    assert first_term is not None
    for previous, previous_term in ((1, first_term), (b.group.log.last_index + 1, last_term)):
        append = wire.Append(GROUP, leader.term, previous, previous_term, 0, [], 10**9)
        b.group.on_message(leader.name, append)
        assert b.clock.now_ms() == before, "b's log may diverge from the leader's"


@pytest.mark.slow
@given(st.integers(0, 2**32))
def test_state_machine_time_never_outruns_real_time(seed: int) -> None:
    """Cover leader changes, crashes, partitions, delays, snapshots and 2% clock drift."""
    rng = random.Random(seed)
    rates = {name: 1 + rng.uniform(-0.02, 0.02) for name in "abc"}
    short = rng.random() < 0.5
    options = ShortLog(max_log_bytes=100 if short else 10**6)
    c, monitor = timestamp_cluster(durable=True, seed=seed, rates=rates, options=options)
    for _ in range(rng.randrange(5, 25)):
        leader = c.leader
        names = sorted(c.members)
        action = rng.randrange(8)
        if action == 0 and len(names) == 3:
            c.crash(rng.choice(names))
        elif action == 1 and len(names) < 3:
            c.start(next(name for name in "abc" if name not in names))
        elif action == 2:
            c.held |= {rng.choice(sorted(c.queues))}
        elif action == 3:
            c.isolate(rng.choice("abc"))
        elif action == 4:
            c.heal()
        elif action == 5 and leader is not None:
            leader.group.transfers.begin(rng.choice(names))
        elif action == 6:
            one, other = rng.sample("abc", 2)
            for _ in range(rng.randrange(3)):
                if other in c.members:
                    c.deliver(one, other, 1)
        for _ in range(rng.randrange(4)):
            for member in c.members.values():
                if member.is_leader:
                    monitor.propose_timestamp(member)
            c.run_for(rng.choice((0.002, 0.01, 0.03)))
        c.run_for(rng.choice((0.0, 0.03, 0.3, 1.5)))
    for name in "abc":
        if name not in c.members:
            c.start(name)
    c.heal()
    c.until(lambda: c.leader is not None and c.leader.group.leader_ready, 30.0)
    assert c.leader is not None
    monitor.propose_timestamp(c.leader)
    c.converge(30.0)
    assert monitor.max_jump_ms() <= TICK_MS


def test_follower_that_applies_first_does_not_stay_ahead_of_leader() -> None:
    """After a restart, the leader and follower replay the log at different speeds.

    Until the leader reaches the end of the log, its readings are the snapshot's time plus the time
    elapsed since.
    """
    now = 0.0
    clock = GroupClock(lambda: now, 0.0)
    clock.sync(1, 1000)
    now = 0.1
    clock.advance_to(5000)
    assert clock.now_ms() == 5000
    now = 0.3
    clock.sync(1, 1300)
    assert clock.now_ms() == 5000, "the leader's next timestamp must not be in the follower's past"
    now = 0.5
    clock.advance_to(5000)
    clock.sync(1, 5000)
    assert clock.now_ms() == 5000, "the leader has caught up"
    now = 0.6
    clock.sync(1, 5050)
    assert clock.now_ms() == 5100, "the reading with the lowest delay in a term wins"
