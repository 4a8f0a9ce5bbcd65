"""``CLIENT TRACKING``: clients on any node receive invalidations for the keys that they read."""

import pytest

from raftcache.compat.redis.server.backend import Backend
from raftcache.compat.redis.server.commands import tracking
from tests.support.cluster.busy import also_busy
from tests.support.cluster.stage import Stage
from tests.support.resp.comparison import transcript
from tests.support.resp.server import Served
from tests.support.resp.simulated_client import Client
from tests.support.resp.wire import Wire

INVALIDATE_ALL = b">2\r\n$10\r\ninvalidate\r\n_\r\n"
# The keys of the cross-group MSET are not read again. Its change notification can follow its reply,
# which would cause a redundant invalidation.
LINES = """
CLIENT TRACKINGINFO; CLIENT CACHING YES; CLIENT TRACKING MAYBE; CLIENT TRACKING ON PREFIX a
CLIENT TRACKING ON OPTIN OPTOUT; CLIENT TRACKING ON BCAST OPTIN; CLIENT TRACKING ON REDIRECT 99999
CLIENT TRACKING ON REDIRECT; CLIENT TRACKING ON BCAST PREFIX a PREFIX ab; CLIENT GETREDIR
CLIENT TRACKING ON; CLIENT GETREDIR; CLIENT TRACKING ON BCAST; CLIENT CACHING NO
GET a; > SET a 1; > SET a 2; PING; MGET a b; > DEL b; > INCR a; PING; HGETALL h; > HSET h a 1; PING
GET a; SET a 5, ECHO x; HGETALL h; HDEL h a; LRANGE l 0 1; RPUSH l 1; LRANGE l 0 1
BLMOVE l m LEFT LEFT 0; GET {a}2; MSET {a}2 1 b 1, ECHO x; GET a; MULTI, INCR a, EXEC, ECHO x
GET a; CLIENT REPLY SKIP, INCR a, ECHO x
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
async def test_tracking_matches_redis(
    served: Served, redis_port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tracking, "MAX_DEFERRAL_S", 60.0)  # a slow command would invalidate twice
    lines = [each.strip() for each in LINES.strip().replace("\n", ";").split(";")]
    reference = await Wire.open(redis_port), await Wire.open(redis_port)
    await reference[0].call("FLUSHALL")
    expected = await transcript(*reference, 3, lines)
    for wire in reference:
        wire.close()
    actual = await transcript(await served.connect(), await served.connect(), 3, lines)
    assert actual == expected


def invalidation(key: bytes) -> bytes:
    return b">2\r\n$10\r\ninvalidate\r\n*1\r\n$%d\r\n%b\r\n" % (len(key), key)


def tracker(stage: Stage, node: str, *options: str) -> Client:
    client = Client(stage, node)
    assert client.pipeline(("HELLO", "3"), ("CLIENT", "TRACKING", "ON", *options))[1] == b"+OK\r\n"
    return client


@pytest.fixture
def stage() -> Stage:
    """Return a cluster in which one node has no replica."""
    return Stage(durable=False, size=4, groups=1, replication=3)


@also_busy
def test_change_expiration_and_flushall_invalidate_on_all_nodes(
    stage: Stage,
) -> None:
    clients = [tracker(stage, name) for name in stage.cluster.names]
    writer = Client(stage, "n1")
    writer.pipeline(("SET", "brief", "v", "PX", "3000"))
    for client in clients:
        client.pipeline(("GET", "k"), ("GET", "brief"))
    writer.pipeline(("SET", "other", "v"), ("SET", "k", "1"), ("SET", "k", "2"))
    stage.wait(3.5)
    writer.pipeline(("FLUSHALL",))
    stage.wait(0.1)
    assert {each.unread for each in clients} == {
        invalidation(b"k") + invalidation(b"brief") + INVALIDATE_ALL
    }


def test_own_write_invalidates_after_reply_unless_noloop(
    stage: Stage,
) -> None:
    for name in stage.cluster.names:
        client = tracker(stage, name)
        no_loop = tracker(stage, name, "BCAST", "NOLOOP")
        client.pipeline(("GET", "k"))
        client.send(("SET", "k", "v"), ("PING",))
        assert client.replies(3) == [b"+OK\r\n", invalidation(b"k"), b"+PONG\r\n"]
        assert no_loop.replies(1) == [invalidation(b"k")]
        assert no_loop.pipeline(("SET", "own", "v")) + no_loop.pipeline(("DEL", "own")) == [
            b"+OK\r\n",
            b":1\r\n",
        ]
        stage.wait(0.2)
        assert (client.unread, no_loop.unread) == (b"", b"")


@pytest.mark.parametrize("options", [(), ("BCAST",)])
def test_invalidation_never_precedes_reply_to_own_write(options: tuple[str, ...]) -> None:
    stage = Stage(durable=False, groups=1)
    client = tracker(stage, stage.leader(0), *options)
    for line in ("RPUSH k a b c", "BLMOVE k k LEFT RIGHT 0", "LPOP k", "RENAME k k2", "FLUSHALL"):
        client.pipeline(("EXISTS", "k"))
        (reply,) = client.pipeline(tuple(line.split()))
        stage.wait(0.1)
        assert not reply.startswith(b">") and client.unread.startswith(b">"), line
        client.data = b""


def test_noloop_invalidates_key_that_one_entry_changes_twice(stage: Stage) -> None:
    for name in stage.cluster.names:
        client = tracker(stage, name, "BCAST", "NOLOOP")
        client.pipeline(("SET", "k", "1"), ("SET", "k", "2"))
        stage.wait(0.2)
        assert client.unread == invalidation(b"k")


def test_tracking_starts_while_remote_group_has_no_leader() -> None:
    stage = Stage(durable=True, size=5, groups=1, replication=3)
    _, *crashed = (name for name in stage.cluster.names if stage.node(name).replicas)
    node = next(name for name in stage.cluster.names if not stage.node(name).replicas)
    for name in crashed:
        stage.cluster.crash(name, power=False)
    stage.wait(2.0)
    stage.node(node).redis.feeds._staleness_s = 60.0
    client = tracker(stage, node)
    for name in crashed:
        stage.cluster.start(name)
    stage.until(lambda: client.unread == INVALIDATE_ALL)  # the feed can begin after a read


def test_invalidation_during_read_follows_reply() -> None:
    stage = Stage(durable=False, groups=1)
    client = tracker(stage, stage.leader(0))
    client.send(("GET", "k"), ("SET", "k", "v"))
    assert client.replies(3) == [b"_\r\n", b"+OK\r\n", invalidation(b"k")]


def test_partitioned_node_invalidates_all_keys_in_time(stage: Stage) -> None:
    for name in stage.cluster.names:
        client = tracker(stage, name)
        client.pipeline(("GET", "k"))
        stage.isolate(name)
        settings = stage.node(name).settings
        stage.wait(max(settings.readonly_staleness, 4 * settings.heartbeat_interval))
        assert client.unread.startswith(INVALIDATE_ALL)
        stage.cluster.network.heal()
        stage.wait(1.0)


async def test_redirect_to_resp2_client_works_until_it_disconnects(served: Served) -> None:
    target = await served.connect()
    client = await served.connect()
    number = int((await target.call("CLIENT", "ID"))[1:])
    await target.call("SUBSCRIBE", "__redis__:invalidate")
    await client.call("HELLO", 3)
    await client.call("CLIENT", "TRACKING", "ON", "REDIRECT", number)
    await client.call("MGET", "a", "b")
    await served.call("SET", "a", 1)
    expected = b"*3\r\n$7\r\nmessage\r\n$20\r\n__redis__:invalidate\r\n*1\r\n$1\r\na\r\n"
    assert await target.reply() == expected
    await served.call("CLIENT", "KILL", "ID", number)
    await served.call("SET", "b", 1)
    assert await client.reply() == b">2\r\n$21\r\ntracking-redir-broken\r\n:%d\r\n" % number


def test_keys_above_tracking_limit_are_invalidated(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tracking, "MAX_TRACKED_BYTES", 1000)
    client = tracker(Stage(durable=False, size=1), "n1")
    client.pipeline(("MGET", "a", "b"))
    client.send(("GET", "c"))
    assert client.replies(2) == [invalidation(b"a"), b"_\r\n"]


@pytest.mark.parametrize("native", [False, True])
def test_in_place_changes_send_invalidations(native: bool) -> None:
    stage = Stage(durable=False, size=1, native=native)
    client = tracker(stage, "n1", "BCAST")
    writer = Client(stage, "n1")
    for line in (
        *("SET k 1", "SET k 2", "INCR k", "EXPIRE k 9", "APPEND k " + "x" * 9000, "APPEND k y"),
        *("HSET h a 1", "HSET h b 1", "HDEL h a", "SADD s a", "SADD s b", "SREM s a"),
        *("LPUSH l a", "LPUSH l b", "RPUSH l c", "LPOP l", "RPOP l"),
        *("ZADD z 1 a", "ZADD z 2 b", "ZREM z a", "XADD x * a 1", "XADD x * a 2"),
    ):
        args = tuple(line.split())
        writer.pipeline(args)
        assert client.replies(1) == [invalidation(args[1].encode())], line


@pytest.mark.parametrize("options", [(), ("BCAST",), ("NOLOOP",)])
def test_invalidation_reaches_client_blocked_on_the_key(options: tuple[str, ...]) -> None:
    stage = Stage(durable=False, size=1)
    writer = Client(stage, "n1")
    writer.pipeline(("XADD", "s", "1-1", "f", "v"))
    client = tracker(stage, "n1", *options)
    client.pipeline(("XRANGE", "s", "-", "+"))
    client.send(("XREAD", "BLOCK", "0", "STREAMS", "s", "$"))
    stage.wait(0.1)
    writer.pipeline(("XDEL", "s", "1-1"))
    assert client.replies(1) == [invalidation(b"s")]
    writer.pipeline(("XADD", "s", "2-1", "f", "v"))
    stage.wait(1.0)
    # The key is no longer tracked, so the client must not cache the reply either.
    assert b"2-1" in client.unread and client.unread.endswith(invalidation(b"s"))


@pytest.mark.parametrize("command", ["GET", "DEL"])
def test_invalidation_is_not_withheld_by_slow_pipeline(
    monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    stage = Stage(durable=False, size=1)
    client = tracker(stage, "n1", "NOLOOP")
    writer = Client(stage, "n1")
    client.pipeline(("GET", "k"))
    with monkeypatch.context() as patch:
        patch.setattr(Backend, "submit", lambda *args: None)  # the operation stays in flight
        client.send((command, "k"))
    writer.pipeline(("SET", "k", "v"))
    assert client.replies(1) == [invalidation(b"k")]


def test_invalidation_follows_reply_that_waits_for_publish() -> None:
    stage = Stage(durable=False, groups=1)
    client = tracker(stage, stage.leader(0))
    writer = Client(stage, stage.leader(0))
    writer.pipeline(("SET", "k", "old"), ("PUBLISH", "c", "m"))
    client.pipeline(("MULTI",), ("GET", "k"), ("PUBLISH", "c", "m"))
    stage.isolate(stage.followers(0)[0])  # PUBLISH waits for this node
    client.send(("EXEC",))
    stage.wait(0.1)
    assert client.unread == b""
    writer.pipeline(("SET", "k", "new"))
    stage.wait(0.5)
    assert client.unread.endswith(b"old\r\n:0\r\n" + invalidation(b"k"))


@pytest.mark.parametrize(
    ("mode", "line"),
    [
        ("OPTOUT", "MULTI, GET k, CLIENT CACHING NO, GET j, EXEC"),
        ("OPTOUT", "CLIENT CACHING NO, UNKNOWN, GET k"),
        ("OPTIN", "MULTI, CLIENT CACHING YES, GET k, EXEC"),
    ],
)
def test_client_caching_leaves_no_cacheable_read_untracked(mode: str, line: str) -> None:
    client = tracker(Stage(durable=False, size=1), "n1", mode)
    client.pipeline(*(tuple(each.split()) for each in line.split(",")))
    client.another().pipeline(("SET", "k", "v"))
    assert client.replies(1) == [invalidation(b"k")]


def test_client_that_stops_tracking_does_not_affect_another(stage: Stage) -> None:
    client = tracker(stage, "n1")
    client.pipeline(("SELECT", "7"), ("GET", "k"))
    other = client.another()
    other.pipeline(("HELLO", "3"), ("CLIENT", "TRACKING", "ON"), ("SELECT", "7"), ("GET", "k"))
    other.pipeline(("CLIENT", "TRACKING", "OFF"), ("SET", "k", "v"))
    assert client.replies(1) == [invalidation(b"k")]


def test_noloop_write_without_effect_suppresses_no_invalidation(stage: Stage) -> None:
    client = tracker(stage, "n1", "NOLOOP")
    client.pipeline(("DEL", "k"), ("SET", "k", "v", "XX"), ("GET", "k"))
    Client(stage, "n2").pipeline(("SET", "k", "v"))
    assert client.replies(1) == [invalidation(b"k")]
