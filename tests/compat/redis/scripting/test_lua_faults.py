"""Concurrent scripts on all nodes of a simulated cluster, with leader changes and crashes."""

import pytest

from raftcache.config.limits import Limits
from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import GROUPS, Client, front_end

ADD = "redis.call('SET', KEYS[1], (redis.call('GET', KEYS[1]) or 0) + 1) return 1"
CALLS_PER_CLIENT = 60


@pytest.mark.parametrize("fault", ["none", "transfer", "isolate", "crash"])
def test_acknowledged_script_is_applied_exactly_once(fault: str) -> None:
    stage = Stage(groups=GROUPS)
    key = stage.key_of(1)
    leader = stage.leader(1)
    others = stage.followers(1)
    clients = [Client(stage, name) for name in others for _ in range(2)]
    for client in clients[:3]:
        client.send(*[("EVAL", ADD, "1", key)] * CALLS_PER_CLIENT)
    clients[3].send(*[("INCR", key)] * CALLS_PER_CLIENT)
    stage.wait(0.02)
    if fault == "transfer":
        node = stage.node(leader)
        stage.result(node.balancer.transfer(1, others[0], node.now() + 5.0))
    elif fault == "isolate":
        stage.isolate(leader)
    elif fault == "crash":
        stage.cluster.crash(leader, power=False)
    replies = [reply for client in clients for reply in client.replies(CALLS_PER_CLIENT)]
    assert {reply[:1] for reply in replies} == {b":"}
    assert int(clients[0].pipeline(("GET", key))[0].split(b"\r\n")[1]) == len(replies)


def test_script_reads_previously_acknowledged_write() -> None:
    """Other scripts on the same key are in flight, and their reads may predate the write."""
    stage = Stage(groups=GROUPS)
    key = stage.key_of(1)
    leader = stage.leader(1)
    reader = stage.followers(1)[0]
    read = ("EVAL", "return redis.call('GET', KEYS[1])", "1", key)
    writer = Client(stage, leader)
    node = Client(stage, reader)
    others = [node.another() for _ in range(8)]
    checker = node.another()
    for value in range(200):
        writer.send(("SET", key, f"{value}"))
        for other in others:
            other.send(read)
            stage.wait(0.0001)
        assert writer.replies(1) == [b"+OK\r\n"]
        text = f"{value}"
        assert checker.pipeline(read) == [f"${len(text)}\r\n{text}\r\n".encode()]


def test_script_cache_survives_full_cluster_restart() -> None:
    stage = Stage(groups=GROUPS)
    client = Client(stage, "n1")
    loaded = [client.pipeline(("SCRIPT", "LOAD", f"return {number}"))[0] for number in range(3)]
    stage.wait(2.0)
    for name in ("n1", "n2", "n3"):
        stage.cluster.crash(name, power=True)
    stage.cluster.start_all()
    stage.until(stage.ready)
    for node in ("n1", "n2", "n3"):
        for number, reply in enumerate(loaded):
            sha = reply.split(b"\r\n")[1]
            assert Client(stage, node).pipeline(("EVALSHA", sha, "0")) == [b":%d\r\n" % number]
    Client(stage, "n2").pipeline(("SCRIPT", "FLUSH"))
    stage.wait(2.0)
    for name in ("n1", "n2", "n3"):
        stage.cluster.crash(name, power=True)
    stage.cluster.start_all()
    stage.until(stage.ready)
    assert Client(stage, "n1").pipeline(("EVALSHA", sha, "0"))[0].startswith(b"-NOSCRIPT")


def test_restarted_node_receives_script_cache() -> None:
    stage = Stage(groups=GROUPS)
    sha = Client(stage, "n1").pipeline(("SCRIPT", "LOAD", "return 7"))[0].split(b"\r\n")[1]
    stage.wait(0.1)
    assert Client(stage, "n3").pipeline(("EVALSHA", sha, "0")) == [b":7\r\n"]
    stage.cluster.crash("n3", power=False)
    stage.wait(0.5)
    stage.cluster.start("n3")
    stage.until(stage.ready)
    assert Client(stage, "n3").pipeline(("EVALSHA", sha, "0")) == [b":7\r\n"]


def test_script_flush_reaches_other_nodes() -> None:
    stage = Stage(groups=GROUPS)
    sha = Client(stage, "n1").pipeline(("SCRIPT", "LOAD", "return 7"))[0].split(b"\r\n")[1]
    stage.wait(0.1)
    Client(stage, "n2").pipeline(("SCRIPT", "FLUSH"))
    stage.wait(0.1)
    assert Client(stage, "n1").pipeline(("EVALSHA", sha, "0"))[0].startswith(b"-NOSCRIPT")


def test_script_flush_is_deferred_until_transaction_ends() -> None:
    client = Client(Stage(groups=GROUPS), "n1")
    sha = client.pipeline(("SCRIPT", "LOAD", "return 7"))[0].split(b"\r\n")[1]
    client.pipeline(("MULTI",), ("EVALSHA", sha, "1", "key"), ("SCRIPT", "FLUSH"))
    assert client.pipeline(("EXEC",)) == [b"*2\r\n:7\r\n+OK\r\n"]
    assert client.pipeline(("EVALSHA", sha, "0"))[0].startswith(b"-NOSCRIPT")
    client.pipeline(("MULTI",), ("SCRIPT", "LOAD", "return 7"), ("SCRIPT", "EXISTS", sha))
    assert client.pipeline(("EXEC",))[0].endswith(b"*1\r\n:1\r\n")


def test_script_deadline_is_not_extended_by_later_script() -> None:
    """Both wait behind another script on the same keys. Regression test for seed 810038."""
    stage = Stage(groups=GROUPS, replication=1)
    key = stage.key_of(1)
    leader = stage.leader(1)
    other = next(name for name in stage.cluster.names if name != leader)
    server = front_end(stage, other, limits=Limits(default_timeout=1.0))
    first = Client(stage, other, server)
    second = first.another()
    third = first.another()
    stage.node(leader).process.pause()
    started = stage.scheduler.now
    for client, pause_s in ((first, 0.2), (second, 0.6), (third, 0.0)):
        client.send(("EVAL", ADD, "1", key))
        stage.wait(pause_s)
    second.replies(1)
    assert stage.scheduler.now - started < 1.3
