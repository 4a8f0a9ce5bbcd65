"""A group's clock: whoever leads, machine time runs no faster than time does."""

from __future__ import annotations

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftcache.raft import messages as wire
from raftcache.raft.clock import MAX_READING_MS, GroupClock
from raftcache.raft.options import RaftOptions
from tests.support.raft.harness import GROUP
from tests.support.raft.timestamps import DRIFT, TICK_MS, stamped

# -- one replica


class Hand:
    """A clock moved by hand, in seconds."""

    def __init__(self) -> None:
        self.now = 100.0

    def __call__(self) -> float:
        return self.now


def test_a_clock_goes_on_from_what_it_heard() -> None:
    hand = Hand()
    clock = GroupClock(hand, DRIFT)
    assert clock.now_ms() == 0
    clock.heard(1, 5000)
    hand.now += 1.5
    assert clock.now_ms() == 6500


def test_a_late_reading_of_the_same_term_takes_no_more_than_the_drift() -> None:
    hand = Hand()
    clock = GroupClock(hand, DRIFT)
    clock.heard(1, 5000)
    hand.now += 2.0
    clock.heard(1, 5100)
    assert clock.now_ms() == pytest.approx(5000 + 2000 * (1 - DRIFT), abs=TICK_MS)


def test_a_fresh_reading_of_the_same_term_counts_whole() -> None:
    hand = Hand()
    clock = GroupClock(hand, DRIFT)
    clock.heard(1, 5000)
    hand.now += 2.0
    clock.heard(1, 6990)
    assert clock.now_ms() == 6990


def test_the_leader_of_the_day_is_followed_even_back() -> None:
    hand = Hand()
    clock = GroupClock(hand, DRIFT)
    clock.heard(1, 5000)
    hand.now += 2.0
    clock.heard(2, 4000)
    assert clock.now_ms() == 4000


def test_what_was_applied_moves_the_clock_forward_only() -> None:
    hand = Hand()
    clock = GroupClock(hand, DRIFT)
    clock.heard(1, 5000)
    clock.reach(4000)
    assert clock.now_ms() == 5000
    clock.reach(7000)
    hand.now += 0.25
    assert clock.now_ms() == 7250


def test_another_state_has_another_time_whatever_was_heard() -> None:
    hand = Hand()
    clock = GroupClock(hand, DRIFT)
    clock.heard(1, 5000)
    clock.restart(3000)
    assert clock.now_ms() == 3000
    clock.heard(1, 2900)
    assert clock.now_ms() == 2900, "what was heard before the restart says nothing"


def test_a_leader_that_lies_breaks_no_stamp() -> None:
    clock = GroupClock(Hand(), DRIFT)
    clock.heard(1, 2**64 - 1)
    assert clock.now_ms() == MAX_READING_MS


# -- a group


def test_followers_know_the_time_of_a_group_without_writes() -> None:
    """A restarted follower too, or keys would live longer by as long as nobody wrote."""
    c, watch = stamped(durable=True)
    watch.stamp(c.elect("a"))
    c.flow(8.0)
    c.crash("b")
    c.start("b")
    c.flow(0.2)
    readings = [c[name].clock.now_ms() for name in "abc"]
    assert max(readings) - min(readings) <= 5
    assert min(readings) >= 8000


def test_a_leader_that_heard_the_last_one_late_does_not_make_the_next_one_leap() -> None:
    """b hears a's entry two seconds late, leads, stamps, and is gone; c, which has heard a in time,
    has that stamp in its log, not yet applied, when it leads. What c stamps must go on from there.
    (Found by the simulator, seed 422067: a key with 300 ms to live was gone after 5 ms.)"""
    c, watch = stamped(durable=True)
    a = c.elect("a")
    c.flow(1.0)
    c.held = {("a", "b")}
    watch.stamp(a)
    c.flow(2.0)
    assert a.commit == a.group.log.last_index
    c.deliver("a", "b", 1)
    while c["b"].group.log.last_index < a.group.log.last_index:
        assert c.deliver("a", "b", 1) == 1
    behind = c["c"].clock.now_ms() - c["b"].clock.now_ms()
    assert behind > 50, "b has heard a late"
    c.crash("a")
    c.held = set()
    c.until(lambda: c["b"].leads)
    watch.stamp(c["b"])
    stamped_index = c["b"].group.log.last_index
    c.until(lambda: c["c"].group.log.last_index == stamped_index)
    assert c["c"].group.applied_index < stamped_index
    c.crash("b")
    c.start("a")
    c.until(lambda: c["c"].leads)
    watch.stamp(c["c"])
    c.start("b")
    c.until(lambda: len(c["c"].state) == 3)
    assert watch.leaps_ms() <= TICK_MS


def test_a_reading_counts_only_when_the_log_is_a_beginning_of_the_leaders() -> None:
    """b has a tail that nobody else has, stamped by itself, when the next leader speaks: what that
    one read says nothing about the tail, by which b must go on if it leads again."""
    c, watch = stamped(durable=True)
    b = c.elect("b")
    c.flow(1.0)
    c.isolate("b")
    watch.stamp(b)
    c.until(lambda: c.leader is not None and c.leader.name != "b")
    leader = c.leader
    assert leader is not None
    before = b.clock.now_ms()
    first_term, last_term = leader.journal.term_at(1), leader.journal.last_term
    assert first_term is not None
    for previous, previous_term in ((1, first_term), (b.group.log.last_index + 1, last_term)):
        append = wire.Append(GROUP, leader.term, previous, previous_term, 0, [], 10**9)
        b.group.on_message(leader.name, append)
        assert b.clock.now_ms() == before, "its log goes on otherwise, or may"


@given(st.integers(0, 2**32))
def test_machine_time_never_runs_faster_than_time(seed: int) -> None:
    """Leaders change, die, are cut off and come back; messages are late; logs are so short that
    snapshots are sent; clocks run 2 % fast or slow."""
    draw = random.Random(seed)
    rates = {name: 1 + draw.uniform(-0.02, 0.02) for name in "abc"}
    short = draw.random() < 0.5
    options = RaftOptions(log_retention_bytes=100 if short else 10**6)
    c, watch = stamped(durable=True, seed=seed, rates=rates, options=options)
    for _ in range(draw.randrange(5, 25)):
        leader, names = c.leader, sorted(c.members)
        action = draw.randrange(8)
        if action == 0 and len(names) == 3:
            c.crash(draw.choice(names))
        elif action == 1 and len(names) < 3:
            c.start(next(name for name in "abc" if name not in names))
        elif action == 2:
            c.held |= {draw.choice(sorted(c.queues))}
        elif action == 3:
            c.isolate(draw.choice("abc"))
        elif action == 4:
            c.heal()
        elif action == 5 and leader is not None:
            leader.group.transfers.begin(draw.choice(names))
        elif action == 6:
            one, other = draw.sample("abc", 2)
            for _ in range(draw.randrange(3)):
                if other in c.members:
                    c.deliver(one, other, 1)
        for _ in range(draw.randrange(4)):
            for member in c.members.values():
                if member.leads:
                    watch.stamp(member)
            c.flow(draw.choice((0.002, 0.01, 0.03)))
        c.flow(draw.choice((0.0, 0.03, 0.3, 1.5)))
    for name in "abc":
        if name not in c.members:
            c.start(name)
    c.heal()
    c.until(lambda: c.leader is not None and c.leader.group.leader_ready, 30.0)
    assert c.leader is not None
    watch.stamp(c.leader)
    c.converge(30.0)
    assert watch.leaps_ms() <= TICK_MS


def test_a_follower_that_applies_before_its_leader_does_not_stay_ahead_of_it() -> None:
    """After a restart both apply the log anew, each as fast as it can. Until the leader has reached
    the log's end its readings, and so its stamps, are those of the snapshot and the time since."""
    now = 0.0
    clock = GroupClock(lambda: now, 0.0)
    clock.heard(1, 1000)
    now = 0.1
    clock.reach(5000)
    assert clock.now_ms() == 5000
    now = 0.3
    clock.heard(1, 1300)
    assert clock.now_ms() == 1300, "what the leader stamps now must not be in the past here"
    now = 0.5
    clock.reach(5000)
    clock.heard(1, 5000)
    assert clock.now_ms() == 5000, "the leader has reached it, too"
    now = 0.6
    clock.heard(1, 5050)
    assert clock.now_ms() == 5100, "of one term the quickest reading counts"
