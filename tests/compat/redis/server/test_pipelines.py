"""Pipelines of commands and transactions share log entries, on the fast path and in Python."""

from collections.abc import Iterator

import pytest

from raftcache.compat.redis.evaluation import evaluator as evaluation
from raftcache.compat.redis.server.connection import Connection
from raftcache.server.acl import User
from raftcache.server.acl.rules import with_rules
from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import Client, front_end

Commands = tuple[tuple[str, ...], ...]

ROUND: Commands = (
    ("HINCRBY", "{t}h", "n", "1"),
    ("INCR", "{t}n"),
    ("MULTI",),
    ("RPUSH", "{t}l", "a"),
    ("EXPIRE", "{t}l", "100"),
    ("LPUSH", "{t}h", "a"),
    ("EXEC",),
    ("MULTI",),
    ("RPOPLPUSH", "{t}l", "{t}m"),
    ("HGET", "{t}h", "n"),
    ("EXEC",),
    ("LLEN", "{t}m"),
)
SETUPS: dict[str, Commands] = {
    "default": (("PING",),),
    "resp3": (("HELLO", "3"), ("SELECT", "2")),
    "cluster-aware": (("CLUSTER", "SLOTS"),),
    "restricted": (("AUTH", "u", "p"),),
    "notifications": (("CONFIG", "SET", "notify-keyspace-events", "KEA"),),
}


def expected(number: int) -> bytes:
    wrong_type = b"-WRONGTYPE Operation against a key holding the wrong kind of value\r\n"
    first = b"+OK\r\n" + b"+QUEUED\r\n" * 3 + b"*3\r\n:1\r\n:1\r\n" + wrong_type
    second = b"+OK\r\n" + b"+QUEUED\r\n" * 2 + b"*2\r\n$1\r\na\r\n$1\r\n%d\r\n" % number
    return b":%d\r\n" % number * 2 + first + second + b":%d\r\n" % number


@pytest.fixture(scope="module")
def stage() -> Iterator[Stage]:
    yield Stage(groups=1, native=True)


@pytest.mark.parametrize("native", [False, True])
@pytest.mark.parametrize("setup", SETUPS)
def test_mixed_pipeline_takes_one_log_entry(
    stage: Stage, monkeypatch: pytest.MonkeyPatch, setup: str, native: bool
) -> None:
    leader = stage.leader(0)
    server = front_end(stage, leader, native)
    user = with_rules(User(b"u"), (b"on", b">p", b"~{t}*", b"+@all"))
    server.context.access.set_users({b"u": user})
    client = Client(stage, leader, server)
    for command in (("FLUSHALL",), *SETUPS[setup]):
        assert not client.pipeline(command)[0].startswith(b"-")
    if native:
        monkeypatch.delattr(Connection, "feed")  # the Python parser must not receive any input
    evaluations = stage.node(leader).group_metrics[0].evaluation_seconds.counts
    before = sum(evaluations)
    replies = client.pipeline(*ROUND * 5)
    assert b"".join(replies) == b"".join(map(expected, range(1, 6)))
    assert sum(evaluations) == before + 1


@pytest.mark.parametrize("native", [False, True])
def test_transactions_that_publish_take_one_log_entry(stage: Stage, native: bool) -> None:
    leader = stage.leader(0)
    client = Client(stage, leader, front_end(stage, leader, native))
    subscriber = client.another()
    log = stage.node(leader).replicas[0].raft.log
    subscriber.pipeline(("SUBSCRIBE", "done"))
    client.pipeline(("DEL", "n"))
    before = log.last_index
    commands = list[tuple[str, ...]]()
    for text in "abc":
        publish = ("PUBLISH", "other", text), ("INCR", "n"), ("PUBLISH", "done", text)
        commands += ("MULTI",), *publish, ("EXEC",)
    replies = client.pipeline(*commands)
    assert replies[4::5] == [b"*3\r\n:0\r\n:%d\r\n:1\r\n" % n for n in (1, 2, 3)]
    assert log.last_index == before + 1
    assert [each[-3:-2] for each in subscriber.replies(3)] == [b"a", b"b", b"c"]
    client.pipeline(("WATCH", "n"), ("INCR", "n"))
    assert client.pipeline(*commands[:5])[-1] == b"*-1\r\n"
    stage.wait(0.1)
    assert not subscriber.unread
    subscriber.close()


def test_client_does_not_wait_for_another_pipeline_in_its_batch(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(evaluation, "MAX_EVALUATION_OPERATIONS", 2)
    busy = Client(stage, stage.followers(0)[0])
    other = busy.another()
    for client in (busy, other):
        client.pipeline(("DEL", "list"))
    busy.send(*[("RPUSH", "list", "a")] * 20)
    assert other.pipeline(("RPUSH", "list", "b")) == [b":2\r\n"] and not busy.unread
    assert busy.replies(20) == [b":%d\r\n" % n for n in (1, *range(3, 22))]
