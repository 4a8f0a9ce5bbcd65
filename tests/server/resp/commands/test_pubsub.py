"""Publish and subscribe: from any node to any node, in order, or the subscriber is disconnected."""

from __future__ import annotations

import re

import pytest

from raftcache.cluster.pubsub.channels import PATIENCE_S
from tests.support.cluster.stage import Stage
from tests.support.resp.comparison import transcript
from tests.support.resp.server import Served
from tests.support.resp.simulated_client import Client, front_end
from tests.support.resp.wire import Wire, strings


def subscriber(stage: Stage, node: str, channel: str = "news") -> Client:
    client = Client(stage, node)
    client.ask(("SUBSCRIBE", channel))
    return client


def heard(client: Client, count: int) -> list[bytes]:
    return [strings(each)[-1] for each in client.replies(count)]


SUBSCRIBING = [
    "UNSUBSCRIBE",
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
"""Commands of a subscriber, and behind ``>`` those of another client."""


@pytest.mark.integration
@pytest.mark.parametrize("protocol", [2, 3])
async def test_replies_and_messages_are_those_of_redis(
    protocol: int, served: Served, redis_port: int
) -> None:
    theirs = await Wire.open(redis_port), await Wire.open(redis_port)
    await theirs[0].ask("FLUSHALL")
    expected = await transcript(*theirs, protocol, SUBSCRIBING)
    for wire in theirs:
        wire.close()
    ours = await served.connect(), await served.connect()
    assert await transcript(*ours, protocol, SUBSCRIBING) == expected


def test_a_pipeline_reaches_the_subscribers_of_all_nodes_in_order() -> None:
    stage = Stage(durable=False)
    subscribers = [subscriber(stage, name) for name in stage.cluster.names]
    publisher, texts = Client(stage, "n2"), [b"%d" % number for number in range(50)]
    assert publisher.ask(*(("PUBLISH", "news", text) for text in texts)) == [b":3\r\n"] * 50
    assert [heard(each, 50) for each in subscribers] == [texts] * 3
    asked = publisher.ask(("PUBSUB", "NUMSUB", "news"), ("PUBSUB", "CHANNELS"))
    assert asked == [b"*2\r\n$4\r\nnews\r\n:3\r\n", b"*1\r\n$4\r\nnews\r\n"]


def test_a_message_waits_for_the_writes_before_it_and_for_its_commit() -> None:
    stage = Stage(durable=False)
    listening, client = subscriber(stage, "n1"), Client(stage, "n1")
    group = stage.slots.group_of(b"k")
    client.send(("SET", "k", "v"), ("PUBLISH", "news", "set"))
    stage.until(lambda: listening.unread != b"")
    assert any(x.machine.read(b"k").value for _, x in stage.cluster.replicas(group))
    client.replies(2)
    transaction = ("MULTI",), ("PUBLISH", "news", "exec"), ("SET", "k", "w"), ("EXEC",)
    client.ask(("WATCH", "k"), ("DEL", "k"))
    assert client.ask(*transaction)[-1] == b"*-1\r\n"
    client.ask(("MULTI",), ("PUBLISH", "news", "discarded"), ("DISCARD",))
    assert client.ask(*transaction)[-1] == b"*2\r\n:1\r\n+OK\r\n"
    client.ask(("PUBLISH", "news", "last"))
    assert heard(listening, 3) == [b"set", b"exec", b"last"]


def test_subscribers_stay_when_a_node_dies_and_comes_back() -> None:
    stage = Stage(durable=False)
    listening = subscriber(stage, "n1")
    Client(stage, "n3").ask(("PUBLISH", "news", "before"))
    stage.cluster.crash("n3", power=False)
    assert Client(stage, "n2").ask(("PUBLISH", "news", "meanwhile")) == [b":1\r\n"]
    stage.wait(1.0)
    stage.cluster.start("n3")
    stage.until(stage.ready)
    Client(stage, "n3").ask(("PUBLISH", "news", "after"))
    assert heard(listening, 3) == [b"before", b"meanwhile", b"after"]
    assert not listening.closed


def test_a_node_that_hangs_is_waited_for_once_and_misses_nothing() -> None:
    stage = Stage(durable=False)
    listening, publisher = subscriber(stage, "n3"), Client(stage, "n1")
    stage.isolate("n3")
    began = stage.scheduler.now
    for text in "abcde":
        assert publisher.ask(("PUBLISH", "news", text)) == [b":0\r\n"]
    assert stage.scheduler.now - began < 2 * PATIENCE_S
    stage.cluster.network.heal()
    assert heard(listening, 5) == [b"a", b"b", b"c", b"d", b"e"]


def test_a_node_that_is_cut_off_disconnects_its_subscribers_and_publishes_nothing() -> None:
    stage = Stage(durable=False)
    listening, publisher = subscriber(stage, "n3"), Client(stage, "n3")
    stage.isolate("n3")
    assert publisher.ask(("PUBLISH", "other", "a"))[0].startswith(b"-UNCERTAIN")
    stage.until(lambda: listening.closed, 10.0)
    assert re.match(b"-CLUSTERDOWN .* not sent", publisher.ask(("PUBLISH", "news", "b"))[0])


def test_a_node_hears_from_another_that_it_has_missed_the_message_of_a_dead_one() -> None:
    stage = Stage(durable=False)
    near, far = subscriber(stage, "n2"), subscriber(stage, "n3")
    stage.cluster.network.block("n1", "n3")
    assert Client(stage, "n1").ask(("PUBLISH", "news", "a")) == [b":1\r\n"]
    stage.cluster.crash("n1", power=True)
    stage.until(lambda: far.closed, 10.0)
    assert (far.unread, heard(near, 1), near.closed) == (b"", [b"a"], False)


def test_a_subscriber_that_does_not_read_is_cut_off_by_the_budget_of_all_clients() -> None:
    stage = Stage(durable=False, size=1)
    server = front_end(stage, "n1")
    memory = server.backend.context.clients.memory
    memory.most = 200_000
    slow, quick, publisher = (Client(stage, "n1", server) for _ in range(3))
    for each in (slow, quick):
        each.ask(("SUBSCRIBE", "news"))
    slow.stop_reading()
    counts = [publisher.ask(("PUBLISH", "news", bytes(10_000)))[0] for _ in range(30)]
    assert counts[:15] == [b":2\r\n"] * 15 and counts[20:] == [b":1\r\n"] * 10
    assert (slow.closed, len(quick.replies(30)), memory.held) == (True, 30, 0)


async def test_publish_on_reserved_channel_is_rejected_by_every_route(served: Served) -> None:
    listener, client = await served.connect(), await served.connect()
    await listener.ask("PSUBSCRIBE", "*")
    code = "return redis.call(ARGV[1], ARGV[2], 'x')"
    library = f"#!lua name=lib\nredis.register_function('f', function(_, ARGV) {code} end)"
    await client.ask("FUNCTION", "LOAD", library)
    for channel in ("+switch-master", "+sdown", "+sentinel", "__redis__:invalidate"):
        for verb in ("PUBLISH", "spublish"):
            publish, script = (verb, channel, "x"), ("EVAL", code, 0, verb, channel)
            for call in (publish, script, ("FCALL", "f", 0, verb, channel)):
                assert b"is reserved" in await client.ask(*call)
                assert b"is reserved" in (await client.ask_all(("MULTI",), call, ("EXEC",)))[-1]
    channels = ("+4930123", "+switch-master", "-news")
    replies = await client.ask_all(*(("PUBLISH", channel, "x") for channel in channels))
    assert [each[:2] for each in replies] == [b":1", b"-E", b":1"]
    assert [strings(await listener.reply())[2] for _ in range(2)] == [b"+4930123", b"-news"]
