"""Scripts run on the leader of their keys, in a simulated cluster."""

from collections import Counter
from typing import Any

import pytest

from raftcache.cluster import messages
from raftcache.cluster.replica.evaluator import BUSY_S
from raftcache.compat.redis.scripting.executor import ScriptCommands
from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import Client

TAKE = """
local id = redis.call('SPOP', KEYS[1])
redis.call('HSET', KEYS[1] .. ':job:' .. id, 'taken', ARGV[1])
return redis.call('HINCRBY', KEYS[1] .. ':count', 'taken', 1)
"""


@pytest.fixture
def runs(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Return a counter of script runs, by node name."""
    counts = Counter[str]()
    run = ScriptCommands.__init__

    def counting(self: Any, executor: Any, *arguments: Any) -> Any:
        counts[executor.backend.service.name] += 1
        return run(self, executor, *arguments)

    monkeypatch.setattr(ScriptCommands, "__init__", counting)
    return counts


def leader_of(stage: Stage, key: bytes) -> str:
    return stage.leader(stage.slots.group_of(key))


@pytest.mark.parametrize("replication", [3, 1])
def test_contended_scripts_run_only_once(runs: Counter[str], replication: int) -> None:
    """This holds for undeclared keys, and for clients of a node without a replica."""
    stage = Stage(durable=False, replication=replication)
    clients = [Client(stage, name) for name in stage.cluster.names]
    clients += [client.another() for client in clients]
    clients[0].pipeline(("SADD", "{q}", *map(str, range(60))))
    for client in clients:
        client.send(*[("EVAL", TAKE, "1", "{q}", "me")] * 10)
    replies = [int(reply[1:]) for client in clients for reply in client.replies(10)]
    assert sorted(replies) == [*range(1, 61)]
    assert runs == {leader_of(stage, b"{q}"): 60}
    assert clients[1].pipeline(("HGET", "{q}:job:59", "taken")) == [b"$2\r\nme\r\n"]


@pytest.mark.parametrize("command", ["HINCRBY', KEYS[1], 'n', 1", "HLEN', KEYS[1]"])
def test_script_and_concurrent_writers_all_make_progress(runs: Counter[str], command: str) -> None:
    stage = Stage(durable=False)
    client = Client(stage, leader_of(stage, b"k"))
    writers = [client.another() for _ in range(4)]
    client.send(*[("EVAL", f"return redis.call('{command})", "1", "k")] * 10)
    written = 0
    while client.unread.count(b"\r\n") < 10:
        for writer in writers:
            writer.send(("HINCRBY", "k", "m", "1"))
            stage.wait(0.0001)
        written += 1
        assert written < 500
    assert all(reply[:1] == b":" for reply in client.replies(10))
    assert all(reply[:1] == b":" for writer in writers for reply in writer.replies(written))
    assert runs.total() == 10


@pytest.mark.parametrize("replication", [3, 1])
def test_undeclared_keys_of_other_groups_need_few_reruns(
    runs: Counter[str], replication: int
) -> None:
    stage = Stage(durable=False, groups=3, replication=replication)
    script = "for i = 1, 50 do redis.call('SADD', 'set' .. i, ARGV[1]) end return 1"
    for name in stage.cluster.names:
        assert Client(stage, name).pipeline(("EVAL", script, "0", name)) == [b":1\r\n"]
    assert runs.total() <= 9
    sizes = Client(stage, "n1").pipeline(*[("SCARD", f"set{i}") for i in range(1, 51)])
    assert sizes == [b":3\r\n"] * 50


def test_transaction_with_script_runs_on_leader(runs: Counter[str]) -> None:
    stage = Stage(durable=False)
    leader = leader_of(stage, b"{q}")
    client = Client(stage, next(name for name in stage.cluster.names if name != leader))
    sha = client.pipeline(("SCRIPT", "LOAD", TAKE))[0].split()[1]
    stage.wait(0.1)
    stage.node(leader).redis.scripts.on_update("n1", messages.ScriptUpdate([], flush=True))
    replies = client.pipeline(
        ("MULTI",),
        ("SELECT", "2"),
        ("SADD", "{q}", "1"),
        ("EVALSHA", sha, "1", "{q}", "me"),
        ("HGETALL", "{q}:job:1"),
        ("EXEC",),
        ("HLEN", "{q}:count"),
    )
    hash_ = b"*2\r\n$5\r\ntaken\r\n$2\r\nme\r\n"
    assert replies[-2:] == [b"*4\r\n+OK\r\n:1\r\n:1\r\n" + hash_, b":1\r\n"]
    assert runs == {leader: 1}


def test_script_publishes_once_and_only_after_commit() -> None:
    stage = Stage(durable=False)
    listener = Client(stage, "n1")
    listener.pipeline(("SUBSCRIBE", "news"))
    script = "redis.call('PUBLISH', 'news', ARGV[1]) redis.call('INCR', ARGV[2]) "
    for name in stage.cluster.names:
        client = Client(stage, name)
        assert (
            b"not applied"
            in client.pipeline(("EVAL", script + "while 1 do end", "0", "no", "k"))[0]
        )
        client.pipeline(("EVAL", script, "0", name, "k"))
    stage.wait(0.1)
    assert listener.unread.split()[6::7] == [b"n1", b"n2", b"n3"]


def test_waiting_for_a_script_source_does_not_extend_timeouts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The node that has the source may be partitioned, so the wait does not count as progress."""
    stage = Stage(durable=False)
    group = stage.slots.group_of(b"k")
    leader = stage.node(stage.leader(group))
    follower = stage.followers(group)[0]
    monkeypatch.setattr(leader.redis.scripts, "available", lambda sha: None)
    monkeypatch.setattr(
        stage.node(follower).redis.scripts, "on_request", lambda node, request: None
    )
    Client(stage, follower).send(("EVAL", "return redis.call('INCR', KEYS[1])", "1", "k"))
    stage.wait(2 * BUSY_S)
    assert leader.replicas[group].evaluator.suspended
    assert not leader.replicas[group].busy
