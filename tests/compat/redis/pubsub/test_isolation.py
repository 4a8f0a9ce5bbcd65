"""A publisher or subscriber cannot disconnect or delay the others."""

import pytest

from raftcache.cluster.messages import LastPublished, Publication, PublishRequest, Topic
from raftcache.compat.redis.pubsub import channels, subscriptions
from raftcache.compat.redis.pubsub.subscriptions import Delivery, Subscriptions
from raftcache.config.limits import Limits
from raftcache.server.acl.user import DEFAULT_USER
from tests.support.acl.simulated_client import Client as UserClient
from tests.support.acl.simulated_client import set_user
from tests.support.cluster.busy_tick import BusyTick
from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import Client, front_end


class Listener:
    def __init__(self) -> None:
        self.received = 0
        self.connected = True

    def on_message(self, delivery: Delivery) -> None:
        self.received += 1

    def disconnect(self) -> None:
        self.connected = False


def subscriber(stage: Stage, node: str) -> Client:
    client = Client(stage, node)
    client.pipeline(("SUBSCRIBE", "news"))
    return client


def congest(stage: Stage, node: str, peer: str) -> None:
    stage.node(node).peers._links[peer].congested = True


def test_slow_node_delays_publishers_without_disconnects(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(channels, "WINDOW_BYTES", 20_000)
    stage = Stage(durable=False)
    tick = BusyTick()
    slow = stage.node("n3").redis.channels.subscriptions = Subscriptions(tick)
    bystanders = [subscriber(stage, name) for name in stage.cluster.names]
    first = Client(stage, "n1")
    publishers = [first.another() for _ in range(20)]
    for each in publishers:
        each.send(("PUBLISH", "flood", bytes(10_000)))
    stage.wait(7.0)
    assert slow.queued_bytes < 30_000
    assert sum(bool(each.unread) for each in publishers) == 2
    for _ in range(40):
        tick.run()
        stage.wait(0.02)
    assert [each.unread for each in publishers] == [b":0\r\n"] * 20
    assert not any(each.closed for each in bystanders)


def test_publish_on_a_congested_connection_disconnects_no_subscriber() -> None:
    stage = Stage(durable=False)
    listener_client = subscriber(stage, "n3")
    publisher = Client(stage, "n1")
    congest(stage, "n1", "n3")
    assert publisher.pipeline(("PUBLISH", "news", "a")) == [b":1\r\n"]
    stage.wait(1.0)
    assert not listener_client.closed


@pytest.mark.parametrize("congested", [["n3"], ["n2", "n3"]])
def test_query_includes_nodes_with_a_congested_connection(congested: list[str]) -> None:
    stage = Stage(durable=False)
    subscriber(stage, "n3").pipeline(("PSUBSCRIBE", "news.*"))
    client = Client(stage, "n1")
    for name in congested:
        congest(stage, "n1", name)
    assert client.pipeline(
        ("PUBSUB", "NUMSUB", "news"), ("PUBSUB", "CHANNELS"), ("PUBSUB", "NUMPAT")
    ) == [b"*2\r\n$4\r\nnews\r\n:1\r\n", b"*1\r\n$4\r\nnews\r\n", b":1\r\n"]


@pytest.mark.parametrize("needed", [False, True])
def test_query_skips_a_slow_congested_node_unless_needed_for_a_majority(
    monkeypatch: pytest.MonkeyPatch, needed: bool
) -> None:
    stage = Stage(durable=False)
    client = Client(stage, "n1")
    received = list[object]()
    with monkeypatch.context() as patch:
        patch.setattr(stage.node("n3").redis.channels, "_send_reply", lambda *_: None)
        assert client.pipeline(("PUBSUB", "NUMPAT")) == [b":0\r\n"]
    congest(stage, "n1", "n3")
    if needed:
        stage.cluster.crash("n2", power=False)
        stage.wait(0.1)
    subscriptions = stage.node("n3").redis.channels.subscriptions
    find = subscriptions.find
    monkeypatch.setattr(subscriptions, "find", lambda *args: (received.append(args), find(*args)))
    assert client.pipeline(("PUBSUB", "NUMPAT")) == [b":0\r\n"]
    stage.wait(0.1)
    assert bool(received) == needed


@pytest.mark.parametrize(("delay_s", "receivers"), [(0.02, 1), (0.4, 0)])
def test_slow_node_is_counted_again_under_continuous_traffic(
    monkeypatch: pytest.MonkeyPatch, delay_s: float, receivers: int
) -> None:
    stage = Stage(durable=False)
    delays = iter([0.5])
    subscriber(stage, "n3")
    node = stage.node("n3")
    client = Client(stage, "n1")
    send_reply = node.redis.channels._send_reply
    publishers = [client.another() for _ in range(10)]
    monkeypatch.setattr(
        node.redis.channels,
        "_send_reply",
        lambda *args: node.process.call_later(next(delays, delay_s), send_reply, *args),
    )
    assert client.pipeline(("PUBLISH", "news", "a")) == [b":0\r\n"]
    for publisher in publishers * 20:
        publisher.send(("PUBLISH", "other", "a"))
        stage.wait(0.005)
    client.send(("PUBLISH", "news", "a"))
    stage.wait(0.05)
    assert client.unread == b":%d\r\n" % receivers


def test_publishers_skip_a_node_that_stops_responding(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(channels, "WINDOW_BYTES", 1)
    stage = Stage(durable=False)
    reachable = subscriber(stage, "n2")
    isolated = subscriber(stage, "n3")
    publisher = Client(stage, "n1")
    stage.isolate("n3")
    for text in "abc":
        assert publisher.pipeline(("PUBLISH", "news", text)) == [b":1\r\n"]
    stage.cluster.network.heal()
    stage.until(lambda: isolated.closed)
    assert not reachable.closed


def test_report_about_a_removed_sender_disconnects_no_subscriber() -> None:
    stage = Stage(durable=False)
    listener_client = subscriber(stage, "n1")
    node = stage.node("n1")
    node.redis.channels.on_publish_request(
        "removed", PublishRequest(1, 7, 1, [Publication(b"news", b"a")])
    )
    stage.wait(1.0)
    node.redis.channels.on_last_published("n2", LastPublished([("removed", 7, 1)]))
    stage.wait(1.0)
    assert not listener_client.closed
    node.redis.channels.on_last_published("n2", LastPublished([("removed", 7, 2)]))
    stage.until(lambda: listener_client.closed)


def test_notification_overflow_disconnects_only_subscribers_of_notifications(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(subscriptions, "MAX_NOTIFICATION_BYTES", 1000)
    registry = Subscriptions(BusyTick())
    events = Listener()
    news = Listener()
    registry.add(Topic.PATTERN, b"__keyspace@*", events)
    registry.add(Topic.CHANNEL, b"news", news)
    for _ in range(20):
        registry.notify([Publication(b"__keyspace@0__:k", b"set")])
    assert (events.connected, news.connected) == (False, True)
    assert registry.queued_bytes < 1200


def test_channel_search_does_not_delay_messages() -> None:
    registry = Subscriptions(BusyTick())
    listener = Listener()
    found = list[object]()
    for number in range(1000):
        registry.add(Topic.CHANNEL, b"%d" % number, listener)
    registry.find(Topic.CHANNEL, b"*", DEFAULT_USER, found.append)
    registry.deliver([Publication(b"1", b"")])
    assert (found, listener.received) == ([], 1)


def test_patterns_with_other_prefixes_add_no_delivery_steps() -> None:
    tick = BusyTick()
    counts = list[int]()
    registry = Subscriptions(tick)
    listener = Listener()
    for number in range(2000):
        registry.add(Topic.PATTERN, b"room:%d:*" % number, listener)
    registry.deliver([Publication(b"room:7:a", b"")], counts.extend)
    tick.run()
    tick.run()
    assert counts == [1]


def test_pattern_limit_applies_per_user_across_connections() -> None:
    stage = Stage(size=1, durable=False)
    first = Client(stage, "n1", front_end(stage, "n1", limits=Limits(max_user_pattern_bytes=128)))
    second = first.another()
    for client, pattern in (first, "*a"), (first, "*b"), (second, "*a"), (second, "free:*"):
        assert client.pipeline(("PSUBSCRIBE", pattern))[0].startswith(b"*3")
    assert b"max_user_pattern_bytes (128)" in second.pipeline(("PSUBSCRIBE", "*c"))[0]
    first.close()
    assert second.pipeline(("PSUBSCRIBE", "*c"))[0].startswith(b"*3")
    assert second.pipeline(("PSUBSCRIBE", "*d"))[0].startswith(b"-ERR")


def test_pattern_limit_of_one_user_does_not_affect_another() -> None:
    stage = Stage(size=1, durable=False, max_user_pattern_bytes=64)
    for name in "ab":
        set_user(stage, name, "&* +@all")
        client = UserClient(stage, user=name)
        assert b"psubscribe" in client.call(f"PSUBSCRIBE *{name}")
        assert b"max_user_pattern_bytes" in client.call("PSUBSCRIBE *c")
