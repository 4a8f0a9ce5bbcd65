"""TTLs and expiration times, as seen by the clients of every node."""

import pytest

from tests.support.cluster.busy import also_busy, also_busy_nightly
from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import GROUPS, Client, front_end

HOUR_S = 3600.0
IDLE_S = 10
EXTEND = "return redis.call('PEXPIRE', KEYS[1], redis.call('PTTL', KEYS[1]) + ARGV[1])"
"""The script with which ``redis-py`` extends its locks."""


def parse_int(reply: bytes) -> int:
    assert reply[:1] == b":", reply
    return int(reply[1:])


@pytest.fixture
def stage() -> Stage:
    return Stage(groups=GROUPS)


def test_ttl_counts_down_on_all_nodes_without_writes(stage: Stage) -> None:
    clients = [Client(stage, name) for name in stage.cluster.names]
    clients[0].pipeline(("SET", "k", "v", "PX", "60000"), ("SET", "lock", "v", "PX", "30000"))
    stage.wait(IDLE_S)
    ttl = [parse_int(client.pipeline(("PTTL", "k"))[0]) for client in clients]
    assert ttl == pytest.approx([50_000] * len(clients), rel=0.01)
    replica = clients[1].another()
    assert parse_int(replica.pipeline(("READONLY",), ("PTTL", "k"))[1]) == pytest.approx(
        50_000, rel=0.01
    )
    extended, lock_ttl = clients[2].pipeline(
        ("EVAL", EXTEND, "1", "lock", "5000"), ("PTTL", "lock")
    )
    assert extended == b":1\r\n"
    assert parse_int(lock_ttl) == pytest.approx(25_000, rel=0.01)
    stage.wait(IDLE_S)
    rejected, accepted = clients[1].pipeline(
        ("PEXPIRE", "k", "39000", "GT"), ("PEXPIRE", "k", "41000", "GT")
    )
    assert (rejected, accepted) == (b":0\r\n", b":1\r\n")


@also_busy_nightly
def test_expireat_uses_leader_clock_and_round_trips(stage: Stage) -> None:
    """The node that receives the command is 1 hour ahead, and later becomes the leader."""
    group = stage.slots.group_of(b"k")
    first = stage.leader(group)
    skewed = stage.followers(group)[0]
    process = stage.cluster.process(skewed)
    leader_process = stage.cluster.process(first)
    assert process is not None and leader_process is not None
    process.clock.jump(HOUR_S)
    at_ms = int(leader_process.clock.wall() * 1000) + 60_000
    clients = [Client(stage, name) for name in (skewed, first)]
    replies = clients[0].pipeline(
        ("SET", "k", "v", "PXAT", str(at_ms)),
        ("PEXPIREAT", "k", str(at_ms), "GT"),
        ("PEXPIREAT", "k", str(at_ms), "LT"),
        ("PTTL", "k"),
    )
    assert replies[:3] == [b"+OK\r\n", b":0\r\n", b":0\r\n"]
    assert parse_int(replies[3]) == pytest.approx(60_000, rel=0.01)
    stage.lead(group, skewed)
    stage.wait(IDLE_S)
    for client in clients:
        reported, updated, ttl = client.pipeline(
            ("PEXPIRETIME", "k"), ("PEXPIREAT", "k", str(at_ms), "GT"), ("PTTL", "k")
        )
        assert (parse_int(reported), updated) == (at_ms, b":0\r\n")
        assert parse_int(ttl) == pytest.approx(50_000, rel=0.02)


@also_busy
def test_expiretime_is_stable_across_nodes_and_time(stage: Stage) -> None:
    clients = [Client(stage, name) for name in stage.cluster.names]
    clients[0].pipeline(("SET", "k", "v", "PX", "60000"))
    reported = set()
    for client in clients * 2:
        reported.update(client.pipeline(("PEXPIRETIME", "k")))
        stage.wait(0.3)
    assert len(reported) == 1
    (end,) = reported
    assert clients[0].pipeline(("PEXPIREAT", "k", str(parse_int(end)), "GT")) == [b":0\r\n"]


@pytest.mark.parametrize("native", [False, True])
def test_ttl_rounds_to_nearest_second(stage: Stage, native: bool) -> None:
    client = Client(stage, "n1", front_end(stage, "n1", native))
    for ttl_ms, seconds in ("9900", 10), ("9400", 9):
        _, reply = client.pipeline(("SET", "k", "v", "PX", ttl_ms), ("TTL", "k"))
        assert parse_int(reply) == seconds
