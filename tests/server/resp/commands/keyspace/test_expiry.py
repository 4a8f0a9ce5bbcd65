"""Times to live, and Unix times at which keys expire, as clients of any node see them."""

from __future__ import annotations

import pytest

from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import GROUPS, Client

HOUR_S = 3600.0
QUIET_S = 10
EXTEND = "return redis.call('PEXPIRE', KEYS[1], redis.call('PTTL', KEYS[1]) + ARGV[1])"
"""As ``redis-py`` extends its locks."""


def number(reply: bytes) -> int:
    assert reply[:1] == b":", reply
    return int(reply[1:])


@pytest.fixture
def stage() -> Stage:
    return Stage(groups=GROUPS)


def test_time_goes_on_while_nobody_writes_at_every_node(stage: Stage) -> None:
    clients = [Client(stage, name) for name in stage.cluster.names]
    clients[0].ask(("SET", "k", "v", "PX", "60000"), ("SET", "lock", "v", "PX", "30000"))
    stage.wait(QUIET_S)
    left = [number(client.ask(("PTTL", "k"))[0]) for client in clients]
    assert left == pytest.approx([50_000] * len(clients), rel=0.01)
    replica = clients[1].another()
    assert number(replica.ask(("READONLY",), ("PTTL", "k"))[1]) == pytest.approx(50_000, rel=0.01)
    longer, left_of_lock = clients[2].ask(("EVAL", EXTEND, "1", "lock", "5000"), ("PTTL", "lock"))
    assert longer == b":1\r\n"
    assert number(left_of_lock) == pytest.approx(25_000, rel=0.01)
    stage.wait(QUIET_S)
    refused, done = clients[1].ask(("PEXPIRE", "k", "39000", "GT"), ("PEXPIRE", "k", "41000", "GT"))
    assert (refused, done) == (b":0\r\n", b":1\r\n")


def test_a_unix_time_counts_by_the_leaders_clock_and_is_told_as_it_was_given(stage: Stage) -> None:
    """The node that takes the command is an hour ahead, and leads afterwards."""
    group = stage.slots.group_of(b"k")
    first = stage.leader(group)
    wrong = stage.followers(group)[0]
    process = stage.cluster.process(wrong)
    leading = stage.cluster.process(first)
    assert process is not None and leading is not None
    process.clock.jump(HOUR_S)
    date = int(leading.clock.wall() * 1000) + 60_000
    clients = [Client(stage, name) for name in (wrong, first)]
    replies = clients[0].ask(
        ("SET", "k", "v", "PXAT", str(date)),
        ("PEXPIREAT", "k", str(date), "GT"),
        ("PEXPIREAT", "k", str(date), "LT"),
        ("PTTL", "k"),
    )
    assert replies[:3] == [b"+OK\r\n", b":0\r\n", b":0\r\n"]
    assert number(replies[3]) == pytest.approx(60_000, rel=0.01)
    stage.lead(group, wrong)
    stage.wait(QUIET_S)
    for client in clients:
        told, later, left = client.ask(
            ("PEXPIRETIME", "k"), ("PEXPIREAT", "k", str(date), "GT"), ("PTTL", "k")
        )
        assert (number(told), later) == (date, b":0\r\n")
        assert number(left) == pytest.approx(50_000, rel=0.02)


def test_the_end_of_a_time_to_live_is_told_alike_at_any_time(stage: Stage) -> None:
    clients = [Client(stage, name) for name in stage.cluster.names]
    clients[0].ask(("SET", "k", "v", "PX", "60000"))
    told = set()
    for client in clients * 2:
        told.update(client.ask(("PEXPIRETIME", "k")))
        stage.wait(0.3)
    assert len(told) == 1
    (end,) = told
    assert clients[0].ask(("PEXPIREAT", "k", str(number(end)), "GT")) == [b":0\r\n"]
