"""Scenarios for the group clock (guarantee 9, applied to TTLs)."""

import pytest

from raftcache.cache.ops import Get
from raftcache.cluster.request_context import RequestContext
from tests.support.cluster.stage import Stage
from tests.support.raft.scenario import scenario
from tests.support.raft.timestamps import TICK_MS, timestamp_cluster
from tests.support.resp.simulated_client import Client

TOKEN_BUCKET_SCRIPT = """
local time = redis.call('TIME')
local now = tonumber(time[1]) + tonumber(time[2]) / 1000000
local last = tonumber(redis.call('GET', KEYS[1]) or now - 30)
last = math.max(last, now - 30)
if now - last < 10 then return 0 end
redis.call('SET', KEYS[1], last + 10)
return 1"""
"""Token bucket with a burst of 3 and a rate of 1 per 10 s."""
SLOW_S = 0.4
IDLE_S = 20


@scenario("follower-clock")
def test_follower_that_replayed_first_does_not_stay_ahead(
    guarded: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a full restart, a follower replays the log long before its slow leader.

    The leader's next timestamps are then in the follower's past. When the follower becomes leader,
    state machine time must not jump forward. Regression test for a ``kill-all`` run in which a key
    with a 1,000 ms TTL expired after 895 ms.
    """
    c, monitor = timestamp_cluster(durable=True)
    a = c.elect("a")
    c.run_for(5.0)
    monitor.propose_timestamp(a)
    c.converge()
    for name in "abc":
        c.crash(name)
    for name in "abc":
        c.start(name)
    c.until(lambda: c.leader is not None)
    leader = c.leader
    assert leader is not None
    fast = next(member for member in c.members.values() if member is not leader)
    with monkeypatch.context() as patch:
        patch.setattr(leader.group, "_apply", lambda: None)
        patch.setattr(leader.group.transfers, "begin", lambda _: None)  # a transfer can fail
        c.until(lambda: monitor.all_applied_on(fast))
        c.run_for(SLOW_S)
        assert not monitor.all_applied_on(leader)
    c.run_for(1.0)
    monitor.propose_timestamp(leader)
    c.converge()
    c.elect(fast.name)
    monitor.propose_timestamp(fast)
    c.converge()
    if guarded:
        assert monitor.max_jump_ms() <= TICK_MS
    else:
        assert monitor.max_jump_ms() > SLOW_S * 1000 / 2  # the allowance for drift takes the rest


@pytest.mark.slow
@scenario("remaining-ttl")
def test_remaining_ttl_decreases_without_writes(guarded: bool) -> None:
    """A client that extends a lock by 5 s adds that to the reported TTL, which must be current."""
    stage = Stage()
    key = stage.key_of(0)
    other = stage.key_of(1)
    for each in (key, other):
        stage.set(each, b"v", ttl_ms=600_000)
    stage.wait(IDLE_S)
    node = stage.node()
    both = stage.result(node.batch(RequestContext(node.now() + 1.0), [Get(key), Get(other)]))
    stage.wait(IDLE_S)
    passed = [600_000 - result.ttl_ms for result in (*both, stage.read(key))]
    expected = [IDLE_S * 1000, IDLE_S * 1000, 2 * IDLE_S * 1000]
    assert (passed == pytest.approx(expected, rel=0.03)) is guarded


@scenario("cluster-clock")
def test_rate_limit_by_server_time_holds_across_nodes(guarded: bool) -> None:
    """The second node's wall clock is 30 s ahead. Each node runs the script while it is leader."""
    stage = Stage(wall_errors={"n2": 30.0})
    passed = 0
    for name in stage.cluster.names:
        stage.lead(stage.slots.group_of(b"bucket"), name)
        replies = Client(stage, name).pipeline(*[("EVAL", TOKEN_BUCKET_SCRIPT, "1", "bucket")] * 8)
        passed += replies.count(b":1\r\n")
    assert (passed == 3) is guarded
