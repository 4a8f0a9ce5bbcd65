"""Scripts run at the leader of their keys: in virtual time."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest

from raftcache.cache import Machine
from raftcache.cluster import messages
from raftcache.server.resp.scripting.scripts import Scripts
from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import Client

TAKE = """
local id = redis.call('SPOP', KEYS[1])
redis.call('HSET', KEYS[1] .. ':job:' .. id, 'taken', ARGV[1])
return redis.call('HINCRBY', KEYS[1] .. ':count', 'taken', 1)
"""


@pytest.fixture
def runs(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """How often scripts have run at each node."""
    counted, run = Counter[str](), Scripts.run

    def counting(self: Any, *arguments: Any) -> Any:
        counted[self._backend.service.name] += 1
        return run(self, *arguments)

    monkeypatch.setattr(Scripts, "run", counting)
    return counted


def leader_of(stage: Stage, key: bytes) -> str:
    return stage.leader(stage.slots.group_of(key))


@pytest.mark.parametrize("replication", [3, 1])
def test_each_script_of_a_busy_queue_runs_once(runs: Counter[str], replication: int) -> None:
    """Whatever keys it makes up, and also for clients of a node without a replica."""
    stage = Stage(durable=False, replication=replication)
    clients = [Client(stage, name) for name in stage.cluster.names]
    clients += [client.another() for client in clients]
    clients[0].ask(("SADD", "{q}", *map(str, range(60))))
    for client in clients:
        client.send(*[("EVAL", TAKE, "1", "{q}", "me")] * 10)
    replies = [int(reply[1:]) for client in clients for reply in client.replies(10)]
    assert sorted(replies) == [*range(1, 61)]
    assert runs == {leader_of(stage, b"{q}"): 60}
    assert clients[1].ask(("HGET", "{q}:job:59", "taken")) == [b"$2\r\nme\r\n"]


@pytest.mark.parametrize("command", ["HINCRBY', KEYS[1], 'n', 1", "HLEN', KEYS[1]"])
def test_a_script_gets_through_among_writers_and_so_do_they(
    runs: Counter[str], command: str
) -> None:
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
    assert 10 < runs.total() <= 30


@pytest.mark.parametrize("replication", [3, 1])
def test_keys_of_other_groups_cost_few_runs(runs: Counter[str], replication: int) -> None:
    stage = Stage(durable=False, groups=3, replication=replication)
    script = "for i = 1, 50 do redis.call('SADD', 'set' .. i, ARGV[1]) end return 1"
    for name in stage.cluster.names:
        assert Client(stage, name).ask(("EVAL", script, "0", name)) == [b":1\r\n"]
    assert runs.total() <= 9
    sizes = Client(stage, "n1").ask(*[("SCARD", f"set{i}") for i in range(1, 51)])
    assert sizes == [b":3\r\n"] * 50


def test_a_transaction_with_scripts_runs_at_the_leader(runs: Counter[str]) -> None:
    stage = Stage(durable=False)
    leader = leader_of(stage, b"{q}")
    client = Client(stage, next(name for name in stage.cluster.names if name != leader))
    sha = client.ask(("SCRIPT", "LOAD", TAKE))[0].split()[1]
    stage.wait(0.1)
    stage.node(leader).scripts.hear(messages.Scripts([], forget=True))
    replies = client.ask(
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


def test_a_script_publishes_once_and_only_if_it_is_committed() -> None:
    stage = Stage(durable=False)
    listener = Client(stage, "n1")
    listener.ask(("SUBSCRIBE", "news"))
    script = "redis.call('PUBLISH', 'news', ARGV[1]) redis.call('INCR', ARGV[2]) "
    for name in stage.cluster.names:
        client = Client(stage, name)
        assert b"not applied" in client.ask(("EVAL", script + "while 1 do end", "0", "no", "k"))[0]
        client.ask(("EVAL", script, "0", name, "k"))
    stage.wait(0.1)
    assert listener.unread.split()[6::7] == [b"n1", b"n2", b"n3"]


def library(name: str, value: int) -> str:
    return f"#!lua name={name}\nredis.register_function('{name}', function() return {value} end)"


def test_functions_are_the_same_at_all_nodes_at_once_and_outlive_them() -> None:
    stage = Stage()
    clients = [Client(stage, name) for name in stage.cluster.names]
    for number, client in enumerate(clients):  # none is lost for another
        client.send(("FUNCTION", "LOAD", library(f"f{number}", number)))
    assert [client.replies(1)[0].split()[1] for client in clients] == [b"f0", b"f1", b"f2"]
    for value, client in enumerate(clients, 7):
        client.ask(("FUNCTION", "LOAD", "REPLACE", library("f0", value)))
        for other in clients:
            assert other.ask(("FCALL", "f0", "1", "k")) == [b":%d\r\n" % value]
    clients[0].ask(("FLUSHALL",))
    machine = stage.node(stage.leader(0)).replicas[0].machine
    restored = Machine.restore(b"".join(machine.snapshot()))
    assert restored.cache.libraries == machine.cache.libraries != b""
    for name in stage.cluster.names:
        stage.cluster.crash(name, power=True)
    stage.cluster.start_all()
    stage.until(stage.ready)
    calls = [("FCALL", f"f{number}", "0") for number in range(3)]
    assert Client(stage, "n2").ask(*calls) == [b":9\r\n", b":1\r\n", b":2\r\n"]
