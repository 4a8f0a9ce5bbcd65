"""The clock of a group (guarantee 9, for times to live)."""

from __future__ import annotations

import pytest

from raftcache.cache.ops import Get
from tests.support.cluster.stage import Stage
from tests.support.raft.scenario import scenario
from tests.support.raft.timestamps import TICK_MS, stamped
from tests.support.resp.simulated_client import Client

BUCKET = """
local time = redis.call('TIME')
local now = tonumber(time[1]) + tonumber(time[2]) / 1000000
local last = tonumber(redis.call('GET', KEYS[1]) or now - 30)
last = math.max(last, now - 30)
if now - last < 10 then return 0 end
redis.call('SET', KEYS[1], last + 10)
return 1"""
"""Three at once, then one in ten seconds."""
SLOW_S = 0.4
QUIET_S = 20


@scenario("clock-lead")
def test_who_applied_the_log_first_does_not_stay_ahead(
    guarded: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """All restart. Their leader is slow: a follower has applied the log, and knows what was stamped
    at its end, long before. What the leader stamps then is in the follower's past. When that one
    leads next, machine time must not jump to what it thought. (Found by a run of `kill-all`: a key
    with 1,000 ms to live was gone after 895 ms.)"""
    c, watch = stamped(durable=True)
    a = c.elect("a")
    c.flow(5.0)
    watch.stamp(a)
    c.converge()
    for name in "abc":
        c.crash(name)
    for name in "abc":
        c.start(name)
    c.until(lambda: c.leader is not None)
    leader = c.leader
    assert leader is not None
    quick = next(member for member in c.members.values() if member is not leader)
    with monkeypatch.context() as slowly:
        slowly.setattr(leader.group, "_apply", lambda: None)
        c.until(lambda: watch.seen_by(quick))
        c.flow(SLOW_S)
        assert not watch.seen_by(leader)
    c.flow(1.0)
    watch.stamp(leader)
    c.converge()
    c.elect(quick.name)
    watch.stamp(quick)
    c.converge()
    if guarded:
        assert watch.leaps_ms() <= TICK_MS
    else:
        assert watch.leaps_ms() == pytest.approx(SLOW_S * 1000, rel=0.3)


@scenario("time-left")
def test_the_time_left_goes_on_while_nobody_writes(guarded: bool) -> None:
    """A lock that is to last five seconds longer gets what it is said to have, and five more."""
    stage = Stage()
    key, other = stage.key_of(0), stage.key_of(1)
    for each in (key, other):
        stage.set(each, b"v", ttl_ms=600_000)
    stage.wait(QUIET_S)
    node = stage.node()
    both = stage.result(node.batch([Get(key), Get(other)], node.now() + 1.0))
    stage.wait(QUIET_S)
    passed = [600_000 - result.ttl_ms for result in (*both, stage.read(key))]
    expected = [QUIET_S * 1000, QUIET_S * 1000, 2 * QUIET_S * 1000]
    assert (passed == pytest.approx(expected, rel=0.03)) is guarded


@scenario("one-time")
def test_a_rate_limit_by_the_servers_time_holds_at_all_nodes_together(guarded: bool) -> None:
    """The clock of the second machine is 30 s ahead. Each runs the scripts while it leads."""
    stage = Stage(wall_errors={"n2": 30.0})
    passed = 0
    for name in stage.cluster.names:
        stage.lead(stage.slots.group_of(b"bucket"), name)
        replies = Client(stage, name).ask(*[("EVAL", BUCKET, "1", "bucket")] * 8)
        passed += replies.count(b":1\r\n")
    assert (passed == 3) is guarded
