"""Keyspace notifications: one per change, expiration or eviction, delivered on any node."""

import pytest

from raftcache.cluster.watch import recorder
from raftcache.raft.compaction.log_trimming import abandon_followers
from tests.support.cluster.stage import Stage
from tests.support.resp.comparison import transcript
from tests.support.resp.server import Served
from tests.support.resp.simulated_client import Client
from tests.support.resp.wire import Wire, strings

CHANGES = """
SET {t}a 1; SET {t}a 2 EX 100; SET {t}a 3 NX; SETEX {t}b 100 x; INCR {t}a; DECRBY {t}a 2
INCRBYFLOAT {t}a 0.5; APPEND {t}b y; SETRANGE {t}b 1 z; SETBIT {t}b 0 1; PERSIST {t}b
PERSIST {t}b; EXPIRE {t}b 50; GETEX {t}b PERSIST; GETSET {t}b 1; EXPIRE {t}b -1; DEL {t}b
MSET {t}b 1 {t}c 2; RENAME {t}b {t}d; COPY {t}d {t}e; MOVE {t}e 1; GETDEL {t}d; INCR {t}a
HSET {t}h a 1; HSET {t}h a 1; HDEL {t}h a; SADD {t}s a; SMOVE {t}s {t}u a; SUNIONSTORE {t}u {t}s
MULTI; SET {t}m 1; DEL {t}m; EXEC; CONFIG SET notify-keyspace-events Eg; SET {t}a 1 EX 9
CONFIG GET notify-keyspace-events; CONFIG SET notify-keyspace-events g; DEL {t}a
"""


@pytest.mark.integration
async def test_keyspace_notifications_match_redis(served: Served, redis_port: int) -> None:
    changes = CHANGES.strip().replace("\n", ";").split(";")
    lines = ["> CONFIG SET notify-keyspace-events AKEn", "PSUBSCRIBE __key*"]
    lines += [*(f"> {each}" for each in changes), "PING"]
    reference = await Wire.open(redis_port), await Wire.open(redis_port)
    await reference[0].call("FLUSHALL")
    expected = await transcript(*reference, 2, lines)
    await reference[1].call("CONFIG", "SET", "notify-keyspace-events", "")
    for wire in reference:
        wire.close()
    actual = await transcript(await served.connect(), await served.connect(), 2, lines)
    assert [strings(each) or each for each in actual] == [
        strings(each) or each for each in expected
    ]


def subscribe(stage: Stage, node: str) -> Client:
    client = Client(stage, node)
    client.pipeline(("PSUBSCRIBE", "__keyspace@0__:*"))
    return client


def events(stage: Stage, client: Client) -> list[bytes]:
    """Wait briefly, then return all received notifications as ``key event``."""
    stage.wait(0.5)
    messages = (strings(each) for each in client.replies(client.unread.count(b"pmessage")))
    return [channel.partition(b":")[2] + b" " + event for *_, channel, event in messages]


def test_notifications_arrive_once_with_or_without_replica() -> None:
    stage = Stage(durable=False, size=4, replication=2, notify_keyspace_events="KA")
    clients = [subscribe(stage, name) for name in stage.cluster.names]
    writer = Client(stage, "n1")
    first = stage.key_of(0)
    second = stage.key_of(1)
    writer.pipeline(("SET", first, "1"))
    writer.pipeline(("MULTI",), ("INCR", first), ("SET", second, "v", "PX", "100"), ("EXEC",))
    expected = [first + b" set", first + b" incrby"]
    expected += [second + b" " + event for event in (b"set", b"expire", b"expired")]
    for client in clients:
        assert sorted(events(stage, client), key=lambda x: x.startswith(second)) == expected


@pytest.mark.parametrize("native", [False, True])
def test_eviction_sends_notification(native: bool) -> None:
    stage = Stage(durable=False, size=1, groups=1, native=native)
    writer = Client(stage, "n1")
    writer.pipeline(("CONFIG", "SET", "notify-keyspace-events", "Ke", "maxmemory", "1mb"))
    client = subscribe(stage, "n1")
    writer.pipeline(*(("SET", f"k{number}", bytes(100_000)) for number in range(13)))
    assert events(stage, client) == [b"k0 evicted", b"k1 evicted", b"k2 evicted"]


def test_notifications_arrive_once_across_failover() -> None:
    stage = Stage(durable=False, groups=1, notify_keyspace_events="KA")
    leader = stage.leader(0)
    node = stage.followers(0)[0]
    client = subscribe(stage, node)
    Client(stage, node).pipeline(("SET", "k", "v", "PX", "200"))
    stage.cluster.crash(leader, power=False)
    stage.wait(1.5)
    assert events(stage, client) == [b"k set", b"k expire", b"k expired"]


def test_equal_notifications_of_one_entry_are_all_sent() -> None:
    stage = Stage(durable=False, size=1, groups=1, notify_keyspace_events="KA")
    client = subscribe(stage, "n1")
    client.another().pipeline(("INCR", "k"), ("INCR", "k"))
    assert events(stage, client) == [b"k incrby"] * 2


@pytest.mark.parametrize("fault", ["history page delayed", "history request answered twice"])
def test_forwarded_notifications_arrive_once(fault: str, monkeypatch: pytest.MonkeyPatch) -> None:
    stage = Stage(durable=False, groups=1, replication=1, notify_keyspace_events="KA")
    client = subscribe(stage, stage.followers(0)[0])
    with monkeypatch.context() as patch:
        patch.setattr(recorder, "buggify", lambda name: name == fault)
        stage.set(b"k", b"v")
        stage.wait(0.1)
    assert (events(stage, client), client.closed) == ([b"k set"], False)


def test_notifications_continue_from_another_source() -> None:
    stage = Stage(
        durable=False,
        size=4,
        groups=1,
        notify_keyspace_events="KA",
        max_watch_history=0,
        replication=3,
    )
    (node,) = (name for name in stage.cluster.names if not stage.node(name).replicas)
    client = subscribe(stage, node)
    Client(stage, node).pipeline(("SET", "k", "v", "PX", "200"))
    stage.cluster.crash(stage.leader(0), power=False)
    stage.wait(1.5)
    assert (events(stage, client), client.closed) == ([b"k set", b"k expire", b"k expired"], False)


def test_notifications_continue_across_forced_recovery() -> None:
    stage = Stage(durable=False, size=5, groups=1, replication=3, notify_keyspace_events="KA")
    survivor, *lost = (name for name in stage.cluster.names if stage.node(name).replicas)
    client = subscribe(stage, survivor)
    for name in lost:
        stage.cluster.lose_permanently(name, power=True)
    stage.wait(5.0)
    assert stage.node(survivor).forced_recovery.force(lost) == [0]
    stage.wait(1.0)
    assert Client(stage, survivor).pipeline(("SET", "k", "v")) == [b"+OK\r\n"]
    assert (events(stage, client), client.closed) == ([b"k set"], False)


def test_notifications_are_not_replayed_to_a_new_subscriber(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(recorder, "PAGE_BYTES", 1)
    stage = Stage(durable=False, groups=1, replication=1, notify_keyspace_events="KA")
    first, second = (name for name in stage.cluster.names if not stage.node(name).replicas)
    early = subscribe(stage, first)
    writer = Client(stage, first)
    for _ in range(5):
        writer.pipeline(("SET", "old", "v"))
    late = subscribe(stage, second)
    writer.pipeline(("SET", "new", "v"))
    assert events(stage, early) == [b"old set"] * 5 + [b"new set"]
    assert events(stage, late) == [b"new set"]


def test_subscribers_are_disconnected_if_no_replica_is_reachable() -> None:
    stage = Stage(durable=False, groups=1, replication=1, notify_keyspace_events="KA")
    client = subscribe(stage, next(x for x in stage.cluster.names if x != stage.leader(0)))
    stage.cluster.crash(stage.leader(0), power=False)
    stage.until(lambda: client.closed)


def test_subscribers_are_disconnected_if_source_did_not_collect_events(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(recorder, "ANNOUNCE_INTERVAL_S", 60.0)
    stage = Stage(durable=False, groups=1, replication=1, notify_keyspace_events="KA")
    client = subscribe(stage, next(x for x in stage.cluster.names if x != stage.leader(0)))
    stage.wait(recorder.PEER_TIMEOUT_S + 1)
    assert not client.closed
    Client(stage, stage.leader(0)).pipeline(("SET", "k", "v"))
    stage.until(lambda: client.closed)


@pytest.fixture
def no_backlog(monkeypatch: pytest.MonkeyPatch) -> None:
    """Prevent a node without a replica from continuing with another source."""
    monkeypatch.setattr(recorder, "BACKLOG_BYTES", 0)


@pytest.mark.usefixtures("no_backlog")
def test_subscribers_are_disconnected_when_feed_source_dies() -> None:
    stage = Stage(durable=False, size=4, groups=1, replication=3, notify_keyspace_events="KA")
    (node,) = (name for name in stage.cluster.names if not stage.node(name).replicas)
    client = subscribe(stage, node)
    other = Client(stage, node)
    other.pipeline(("SUBSCRIBE", "news"))
    stage.cluster.crash(stage.leader(0), power=False)
    stage.until(lambda: client.closed)
    client = subscribe(stage, node)
    Client(stage, node).pipeline(("SET", "k", "v"))
    assert (events(stage, client), other.closed) == ([b"k set"], False)


@pytest.mark.usefixtures("no_backlog")
def test_subscribers_are_disconnected_after_gap_despite_outdated_flags() -> None:
    stage = Stage(durable=False, size=4, groups=1, replication=3, notify_keyspace_events="KA")
    (node,) = (name for name in stage.cluster.names if not stage.node(name).replicas)
    client = subscribe(stage, node)
    stage.node(node).redis.feeds.flags = lambda group: ""  # type: ignore[method-assign]
    stage.cluster.crash(stage.leader(0), power=False)
    stage.until(lambda: client.closed)


@pytest.mark.parametrize("has_replica", [True, False])
@pytest.mark.usefixtures("no_backlog")
def test_subscribers_are_disconnected_if_flags_are_cleared_during_gap(has_replica: bool) -> None:
    stage = Stage(durable=False, size=4, groups=1, replication=3, notify_keyspace_events="KA")
    leader = stage.leader(0)
    others = (name for name in stage.cluster.names if name != leader)
    node = next(name for name in others if bool(stage.node(name).replicas) is has_replica)
    client = subscribe(stage, node)
    writer = Client(stage, leader)
    if not has_replica:  # as if a report with the new flags had overtaken the feed
        stage.node(node).redis.feeds.flags = lambda group: ""  # type: ignore[method-assign]
    # A better connected leader would close the gap from its log.
    stage.node(leader).health.update_links = lambda *_: None  # type: ignore[method-assign,assignment]
    stage.cluster.network.partition([[leader], [node]])
    writer.pipeline(("SET", "missed", "v"))
    writer.pipeline(("CONFIG", "SET", "notify-keyspace-events", ""))
    stage.until(lambda: not stage.node(leader).peers.connected(node), 10.0)
    writer.pipeline(("SET", "k", "v"))
    abandon_followers(stage.node(leader).replicas[0].raft, 0)
    stage.cluster.network.heal()
    stage.wait(2.0)
    assert client.closed


def test_event_collection_stops_without_subscribers() -> None:
    stage = Stage(durable=False, size=4, groups=1, replication=3, notify_keyspace_events="KA")
    tables = [replica.machine.cache.table for _, replica in stage.cluster.replicas(0)]
    clients = [subscribe(stage, name) for name in stage.cluster.names]
    assert all(table.events == [] for table in tables)
    for client in clients:
        client.close()
    stage.wait(3.0)
    assert all(table.events is None and table.changed is None for table in tables)


@pytest.mark.parametrize("command", ["PSUBSCRIBE *", "CLIENT TRACKING ON"])
def test_first_listener_sees_no_gap_after_early_timer(command: str) -> None:
    stage = Stage(durable=False, size=1, notify_keyspace_events="KA")
    client = Client(stage, "n1")
    client.pipeline(("HELLO", "3"))
    client.send(tuple(command.split()))
    assert client.unread == b""
    stage.node("n1").redis.feeds.on_timer()
    client.replies(1)
    stage.wait(1.0)
    assert (client.closed, client.unread) == (False, b"")


@pytest.mark.parametrize("attribute", ["changed", "events"])
def test_failure_to_record_change_in_c_disconnects_subscribers(attribute: str) -> None:
    stage = Stage(durable=False, size=1, groups=1, native=True, notify_keyspace_events="Kx")
    machine = stage.node("n1").replicas[0].machine
    client = subscribe(stage, "n1")
    Client(stage, "n1").pipeline(("SET", "k", "v", "PX", "100"))

    def expire_without_memory(max_expired: int) -> None:
        setattr(machine.cache.table, attribute, ())  # makes appending fail, like a MemoryError
        machine.cache.expire_some(max_expired)
        machine.cache.table.events = []

    machine._expire_some = expire_without_memory  # type: ignore[method-assign]
    stage.until(lambda: client.closed)
    assert stage.node("n1").not_ready_reason() is None
