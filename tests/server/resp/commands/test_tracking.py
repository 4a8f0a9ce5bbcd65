"""``CLIENT TRACKING``: a client is told when what it has read changes, at whichever node."""

from __future__ import annotations

import pytest

from raftcache.server.resp.backend import Backend
from raftcache.server.resp.commands import tracking
from tests.support.cluster.stage import Stage
from tests.support.resp.comparison import transcript
from tests.support.resp.server import Served
from tests.support.resp.simulated_client import Client
from tests.support.resp.wire import Wire

FORGET_ALL = b">2\r\n$10\r\ninvalidate\r\n_\r\n"
LINES = """
CLIENT TRACKINGINFO; CLIENT CACHING YES; CLIENT TRACKING MAYBE; CLIENT TRACKING ON PREFIX a
CLIENT TRACKING ON OPTIN OPTOUT; CLIENT TRACKING ON BCAST OPTIN; CLIENT TRACKING ON REDIRECT 99999
CLIENT TRACKING ON REDIRECT; CLIENT TRACKING ON BCAST PREFIX a PREFIX ab; CLIENT GETREDIR
CLIENT TRACKING ON; CLIENT GETREDIR; CLIENT TRACKING ON BCAST; CLIENT CACHING NO
GET a; > SET a 1; > SET a 2; PING; MGET a b; > DEL b; > INCR a; PING; HGETALL h; > HSET h a 1; PING
MULTI, GET c, EXEC; > SET c 1; PING; MULTI, GET d, DISCARD; > SET d 1; PING
CLIENT TRACKING OFF; CLIENT TRACKING ON OPTIN; CLIENT TRACKING ON OPTOUT; GET e
CLIENT CACHING YES, CLIENT TRACKINGINFO; CLIENT CACHING YES, GET f, GET g
> SET z 1; > SET e 1; > SET f 1; > SET g 1; PING
CLIENT TRACKING OFF; CLIENT TRACKING ON OPTOUT; GET i; CLIENT CACHING NO, GET j; > SET i 1
> SET j 1; PING; CLIENT TRACKING OFF; CLIENT TRACKING ON BCAST PREFIX x: PREFIX y: NOLOOP
CLIENT TRACKING ON BCAST PREFIX x NOLOOP; CLIENT TRACKINGINFO; SET x:1 1; DEL x:1; > SET x:2 1
> SET z 1; > SET y:1 1; PING; RESET; > SET x:3 1; PING
"""


@pytest.mark.integration
async def test_replies_and_messages_are_those_of_redis(served: Served, redis_port: int) -> None:
    lines = [each.strip() for each in LINES.strip().replace("\n", ";").split(";")]
    theirs = await Wire.open(redis_port), await Wire.open(redis_port)
    await theirs[0].ask("FLUSHALL")
    expected = await transcript(*theirs, 3, lines)
    for wire in theirs:
        wire.close()
    got = await transcript(await served.connect(), await served.connect(), 3, lines)
    assert got == expected


def forget(key: bytes) -> bytes:
    return b">2\r\n$10\r\ninvalidate\r\n*1\r\n$%d\r\n%b\r\n" % (len(key), key)


def tracker(stage: Stage, node: str, *options: str) -> Client:
    client = Client(stage, node)
    assert client.ask(("HELLO", "3"), ("CLIENT", "TRACKING", "ON", *options))[1] == b"+OK\r\n"
    return client


@pytest.fixture
def stage() -> Stage:
    """One node has no replica."""
    return Stage(durable=False, size=4, groups=1, replication=3)


def test_every_node_tells_of_a_change_an_expiry_and_flushall_and_of_nothing_else(
    stage: Stage,
) -> None:
    clients, writer = [tracker(stage, name) for name in stage.cluster.names], Client(stage, "n1")
    writer.ask(("SET", "brief", "v", "PX", "3000"))
    for client in clients:
        client.ask(("GET", "k"), ("GET", "brief"))
    writer.ask(("SET", "other", "v"), ("SET", "k", "1"), ("SET", "k", "2"))
    stage.wait(3.5)
    writer.ask(("FLUSHALL",))
    stage.wait(0.1)
    assert {each.unread for each in clients} == {forget(b"k") + forget(b"brief") + FORGET_ALL}


def test_a_client_is_told_of_its_own_change_before_the_reply_unless_it_says_noloop(
    stage: Stage,
) -> None:
    for name in stage.cluster.names:
        client, quiet = tracker(stage, name), tracker(stage, name, "BCAST", "NOLOOP")
        client.ask(("GET", "k"))
        client.send(("SET", "k", "v"))
        assert client.replies(2) == [forget(b"k"), b"+OK\r\n"]
        assert quiet.replies(1) == [forget(b"k")]
        assert quiet.ask(("SET", "own", "v")) + quiet.ask(("DEL", "own")) == [b"+OK\r\n", b":1\r\n"]
        stage.wait(0.2)
        assert (client.unread, quiet.unread) == (b"", b"")


def test_a_change_during_a_read_is_told_behind_its_reply() -> None:
    stage = Stage(durable=False, groups=1)
    client = tracker(stage, stage.leader(0))
    client.send(("GET", "k"), ("SET", "k", "v"))
    assert client.replies(3) == [b"_\r\n", b"+OK\r\n", forget(b"k")]


def test_a_node_that_is_cut_off_has_its_clients_forget_all_in_time(stage: Stage) -> None:
    for name in stage.cluster.names:
        client = tracker(stage, name)
        client.ask(("GET", "k"))
        stage.isolate(name)
        settings = stage.node(name).settings
        stage.wait(max(settings.readonly_staleness, 4 * settings.heartbeat_interval))
        assert client.unread.startswith(FORGET_ALL)
        stage.cluster.network.heal()
        stage.wait(1.0)


async def test_another_connection_is_told_by_resp2_until_it_is_gone(served: Served) -> None:
    told, client = await served.connect(), await served.connect()
    number = int((await told.ask("CLIENT", "ID"))[1:])
    await told.ask("SUBSCRIBE", "__redis__:invalidate")
    await client.ask("HELLO", 3)
    await client.ask("CLIENT", "TRACKING", "ON", "REDIRECT", number)
    await client.ask("MGET", "a", "b")
    await served.ask("SET", "a", 1)
    expected = b"*3\r\n$7\r\nmessage\r\n$20\r\n__redis__:invalidate\r\n*1\r\n$1\r\na\r\n"
    assert await told.reply() == expected
    await served.ask("CLIENT", "KILL", "ID", number)
    await served.ask("SET", "b", 1)
    assert await client.reply() == b">2\r\n$21\r\ntracking-redir-broken\r\n:%d\r\n" % number


def test_keys_beyond_the_limit_are_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tracking, "MAX_TRACKED_BYTES", 1000)
    client = tracker(Stage(durable=False, size=1), "n1")
    client.ask(("MGET", "a", "b"))
    client.send(("GET", "c"))
    assert client.replies(2) == [forget(b"a"), b"_\r\n"]


@pytest.mark.parametrize("native", [False, True])
def test_changes_that_are_made_in_place_are_told(native: bool) -> None:
    stage = Stage(durable=False, size=1, native=native)
    client, writer = tracker(stage, "n1", "BCAST"), Client(stage, "n1")
    for line in (
        *("SET k 1", "SET k 2", "INCR k", "EXPIRE k 9", "APPEND k " + "x" * 9000, "APPEND k y"),
        *("HSET h a 1", "HSET h b 1", "HDEL h a", "SADD s a", "SADD s b", "SREM s a"),
        *("LPUSH l a", "LPUSH l b", "RPUSH l c", "LPOP l", "RPOP l"),
        *("ZADD z 1 a", "ZADD z 2 b", "ZREM z a", "XADD x * a 1", "XADD x * a 2"),
    ):
        words = tuple(line.split())
        writer.ask(words)
        assert client.replies(1) == [forget(words[1].encode())], line


@pytest.mark.parametrize("options", [(), ("BCAST",), ("NOLOOP",)])
def test_invalidation_reaches_client_blocked_on_the_key(options: tuple[str, ...]) -> None:
    stage = Stage(durable=False, size=1)
    writer = Client(stage, "n1")
    writer.ask(("XADD", "s", "1-1", "f", "v"))
    client = tracker(stage, "n1", *options)
    client.ask(("XRANGE", "s", "-", "+"))
    client.send(("XREAD", "BLOCK", "0", "STREAMS", "s", "$"))
    stage.wait(0.1)
    writer.ask(("XDEL", "s", "1-1"))
    assert client.replies(1) == [forget(b"s")]
    writer.ask(("XADD", "s", "2-1", "f", "v"))
    stage.wait(1.0)
    # The key is no longer tracked, so the client must not cache the reply either.
    assert b"2-1" in client.unread and client.unread.endswith(forget(b"s"))


@pytest.mark.parametrize("command", ["GET", "DEL"])
def test_invalidation_is_not_withheld_by_slow_pipeline(
    monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    stage = Stage(durable=False, size=1)
    client, writer = tracker(stage, "n1", "NOLOOP"), Client(stage, "n1")
    client.ask(("GET", "k"))
    with monkeypatch.context() as patch:
        patch.setattr(Backend, "submit", lambda *args: None)  # the operation stays in flight
        client.send((command, "k"))
    writer.ask(("SET", "k", "v"))
    assert client.replies(1) == [forget(b"k")]
