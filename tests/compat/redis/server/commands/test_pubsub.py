"""Pub/Sub: messages arrive in order on every node, or the subscriber is disconnected."""

import re

import pytest

from raftcache.compat.redis.pubsub.channels import SLOW_NODE_TIMEOUT_S
from tests.support.cluster.busy import also_busy
from tests.support.cluster.stage import Stage
from tests.support.resp.comparison import transcript
from tests.support.resp.server import Served
from tests.support.resp.simulated_client import Client, front_end
from tests.support.resp.wire import Wire, strings


def subscriber(stage: Stage, node: str, channel: str = "news") -> Client:
    client = Client(stage, node)
    client.pipeline(("SUBSCRIBE", channel))
    return client


def received(client: Client, count: int) -> list[bytes]:
    return [strings(each)[-1] for each in client.replies(count)]


COMMAND_LINES = [
    "UNSUBSCRIBE",
    "CLIENT REPLY OFF, SUBSCRIBE, SUBSCRIBE a, PSUBSCRIBE a*, UNSUBSCRIBE,"
    " PUNSUBSCRIBE, CLIENT REPLY ON",
    "CLIENT REPLY SKIP, SSUBSCRIBE a, SUNSUBSCRIBE",
    "PUNSUBSCRIBE a*",
    "SUBSCRIBE a b a",
    "PSUBSCRIBE a* [ab]",
    "SSUBSCRIBE a",
    "PING",
    "PING hello",
    "GET a",
    "> PUBLISH b 1",
    "> PUBLISH ab 2",
    "> PUBLISH c 3",
    "> SPUBLISH a 4",
    "> PUBSUB NUMSUB a c",
    "> PUBSUB SHARDNUMSUB a b",
    "> PUBSUB NUMPAT",
    "> PUBSUB CHANNELS b*",
    "> PUBSUB CHANNELS a b",
    "> PUBSUB SHARDCHANNELS",
    "> MULTI",
    "> PUBLISH b 5",
    "> SET a 1",
    "> SPUBLISH c 6",
    "> EXEC",
    "UNSUBSCRIBE a c",
    "UNSUBSCRIBE",
    "SUNSUBSCRIBE",
    "SUNSUBSCRIBE",
    "> PUBLISH b 7",
    "RESET",
    "> PUBLISH b 8",
    "GET a",
]
"""The commands of a subscriber. Lines that start with ``>`` are sent by a second client."""


@pytest.mark.integration
@pytest.mark.parametrize("protocol", [2, 3])
async def test_pubsub_matches_redis(protocol: int, served: Served, redis_port: int) -> None:
    reference = await Wire.open(redis_port), await Wire.open(redis_port)
    await reference[0].call("FLUSHALL")
    expected = await transcript(*reference, protocol, COMMAND_LINES)
    for wire in reference:
        wire.close()
    raftcache = await served.connect(), await served.connect()
    assert await transcript(*raftcache, protocol, COMMAND_LINES) == expected


def test_publish_counts_current_subscriptions_of_other_nodes() -> None:
    stage = Stage(durable=False)
    first = subscriber(stage, "n1")
    second = subscriber(stage, "n2")
    publisher = Client(stage, "n3")
    second.pipeline(("PSUBSCRIBE", "n*"), ("SSUBSCRIBE", "news"), ("UNSUBSCRIBE",))
    first.pipeline(("RESET",))
    for name in "PUBLISH", "SPUBLISH":
        assert publisher.pipeline((name, "news", "text")) == [b":1\r\n"]


def test_pipelined_messages_reach_all_nodes_in_order() -> None:
    stage = Stage(durable=False)
    subscribers = [subscriber(stage, name) for name in stage.cluster.names]
    publisher = Client(stage, "n2")
    texts = [b"%d" % number for number in range(50)]
    assert publisher.pipeline(*(("PUBLISH", "news", text) for text in texts)) == [b":3\r\n"] * 50
    assert [received(each, 50) for each in subscribers] == [texts] * 3
    replies = publisher.pipeline(("PUBSUB", "NUMSUB", "news"), ("PUBSUB", "CHANNELS"))
    assert replies == [b"*2\r\n$4\r\nnews\r\n:3\r\n", b"*1\r\n$4\r\nnews\r\n"]


def test_message_waits_for_earlier_writes_and_commit() -> None:
    stage = Stage(durable=False)
    listener = subscriber(stage, "n1")
    client = Client(stage, "n1")
    group = stage.slots.group_of(b"k")
    client.send(("SET", "k", "v"), ("PUBLISH", "news", "set"))
    stage.until(lambda: listener.unread != b"")
    assert any(x.machine.reader.read(b"k").value for _, x in stage.cluster.replicas(group))
    client.replies(2)
    transaction = ("MULTI",), ("PUBLISH", "news", "exec"), ("SET", "k", "w"), ("EXEC",)
    client.pipeline(("WATCH", "k"), ("DEL", "k"))
    assert client.pipeline(*transaction)[-1] == b"*-1\r\n"
    client.pipeline(("MULTI",), ("PUBLISH", "news", "discarded"), ("DISCARD",))
    assert client.pipeline(*transaction)[-1] == b"*2\r\n:1\r\n+OK\r\n"
    client.pipeline(("PUBLISH", "news", "last"))
    assert received(listener, 3) == [b"set", b"exec", b"last"]


@also_busy
def test_subscriber_survives_restart_of_other_node() -> None:
    stage = Stage(durable=False)
    listener = subscriber(stage, "n1")
    Client(stage, "n3").pipeline(("PUBLISH", "news", "before"))
    stage.cluster.crash("n3", power=False)
    assert Client(stage, "n2").pipeline(("PUBLISH", "news", "meanwhile")) == [b":1\r\n"]
    stage.wait(1.0)
    stage.cluster.start("n3")
    stage.until(stage.ready)
    Client(stage, "n3").pipeline(("PUBLISH", "news", "after"))
    assert received(listener, 3) == [b"before", b"meanwhile", b"after"]
    assert not listener.closed


def test_unresponsive_node_delays_once_and_loses_no_message() -> None:
    stage = Stage(durable=False)
    listener = subscriber(stage, "n3")
    publisher = Client(stage, "n1")
    stage.isolate("n3")
    started_at = stage.scheduler.now
    for text in "abcde":
        assert publisher.pipeline(("PUBLISH", "news", text)) == [b":0\r\n"]
    assert stage.scheduler.now - started_at < 2 * SLOW_NODE_TIMEOUT_S
    stage.cluster.network.heal()
    assert received(listener, 5) == [b"a", b"b", b"c", b"d", b"e"]


def test_partitioned_node_drops_subscribers_and_rejects_publish() -> None:
    stage = Stage(durable=False)
    listener = subscriber(stage, "n3")
    publisher = Client(stage, "n3")
    stage.isolate("n3")
    assert publisher.pipeline(("PUBLISH", "other", "a"))[0].startswith(b"-UNCERTAIN")
    stage.until(lambda: listener.closed, 10.0)
    assert re.match(b"-CLUSTERDOWN .* not sent", publisher.pipeline(("PUBLISH", "news", "b"))[0])


@pytest.mark.parametrize("restarted", [False, True])
def test_message_lost_in_crash_disconnects_subscriber(restarted: bool) -> None:
    stage = Stage(durable=False)
    if restarted:  # the new process numbers its messages from 1 again
        subscriber(stage, "n3")
        Client(stage, "n1").pipeline(("PUBLISH", "news", "old"))
        stage.cluster.crash("n1", power=False)
        stage.cluster.start("n1")
        stage.until(stage.ready)
    reachable = subscriber(stage, "n2")
    unreachable = subscriber(stage, "n3")
    stage.cluster.network.block("n1", "n3")
    assert Client(stage, "n1").pipeline(("PUBLISH", "news", "a")) == [b":1\r\n"]
    stage.cluster.crash("n1", power=True)
    stage.until(lambda: unreachable.closed, 10.0)
    assert (unreachable.unread, received(reachable, 1), reachable.closed) == (b"", [b"a"], False)


def test_slow_subscriber_is_evicted_by_client_memory_limit() -> None:
    stage = Stage(durable=False, size=1)
    server = front_end(stage, "n1")
    memory = server.backend.context.clients.memory
    memory.max_bytes = 200_000
    slow, fast, publisher = (Client(stage, "n1", server) for _ in range(3))
    for each in (slow, fast):
        each.pipeline(("SUBSCRIBE", "news"))
    slow.stop_reading()
    counts = [publisher.pipeline(("PUBLISH", "news", bytes(10_000)))[0] for _ in range(30)]
    assert counts[:15] == [b":2\r\n"] * 15 and counts[20:] == [b":1\r\n"] * 10
    assert (slow.closed, len(fast.replies(30)), memory.used_bytes) == (True, 30, 0)


async def test_publish_on_reserved_channel_is_always_rejected(served: Served) -> None:
    listener = await served.connect()
    client = await served.connect()
    await listener.call("PSUBSCRIBE", "*")
    code = "return redis.call(ARGV[1], ARGV[2], 'x')"
    for channel in ("+switch-master", "+sdown", "+sentinel", "__redis__:invalidate"):
        for verb in ("PUBLISH", "spublish"):
            publish = (verb, channel, "x")
            script = ("EVAL", code, 0, verb, channel)
            for call in (publish, script):
                assert b"is reserved" in await client.call(*call)
                assert b"is reserved" in (await client.pipeline(("MULTI",), call, ("EXEC",)))[-1]
    channels = ("+4930123", "+switch-master", "-news")
    replies = await client.pipeline(*(("PUBLISH", channel, "x") for channel in channels))
    assert [each[:2] for each in replies] == [b":1", b"-E", b":1"]
    assert [strings(await listener.reply())[2] for _ in range(2)] == [b"+4930123", b"-news"]
