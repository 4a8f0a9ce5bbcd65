"""``POST /v1/commands`` on the fast path, which must behave like the internal connection."""

import asyncio
import json
import re

import pytest

from raftcache.cluster.slots import SlotMap
from raftcache.compat.redis.server.internal_client import InternalClient
from raftcache.runtime.tick import Tick
from raftcache.server.http.transport import fastpath
from raftcache.server.http.transport.memory_account import HttpMemoryAccount
from tests.support.acl.code_paths import basic
from tests.support.acl.simulated_client import Client, set_user
from tests.support.cluster.stage import Stage
from tests.support.native.http import HttpClient

JSON = "Content-Type: application/json"
SETUP = [
    ["SET", "{a}s", "text"],
    ["SET", "{a}b", {"$base64": "/wA="}],
    ["HSET", "{a}h", "f", 1, "$base64", 2],
    ["ZADD", "{a}z", 1.5, "m", "inf", "n"],
    ["RPUSH", "{a}l", *range(900)],
]
DIRECT = [
    ["GET", "{a}s"],
    ["get", "{a}b"],
    ["GET", "missing"],
    ["GET", "{a}h"],
    ["MGET", "{a}s", "{a}h"],
    ["STRLEN", "{a}s"],
    ["TTL", "{a}s"],
    ["INCR", "{a}s"],
    ["SET", "{a}s", "new", "GET"],
    ["DEL", "{a}s", "{a}h"],
    ["HGETALL", "{a}h"],
    ["HINCRBY", "{a}h", "f", 2],
    ["HINCRBY", "{a}s", "f", 2],
    ["ZRANGE", "{a}z", 0, -1, "WITHSCORES"],
    ["LRANGE", "{a}l", 0, -1],
    ["LMOVE", "{a}l", "{a}m", "LEFT", "LEFT"],
    [["SET", "x", 1], ["INCR", "x"], ["GET", "x"], ["GET", "{a}h"], ["HLEN", "{a}h"]],
    [["HSET", "y", "f", 1], ["HGET", "y", "f"], ["DEL", "y"], ["LLEN", "{a}l"]],
    {"commands": [["INCR", "{a}n"], ["INCR", "{a}s"], ["GET", "{a}n"]], "atomic": True},
    {"commands": [["HINCRBY", "{a}h", "f", 1], ["LRANGE", "{a}l", 0, -1]], "atomic": True},
]
WITH_CONNECTION = [
    ["NOPE"],
    ["GET"],
    ["SET", "{a}s", "v", "NOPE"],
    ["EVAL", "return redis.call('GET', KEYS[1])", 1, "{a}s"],
    ["BLPOP", "{a}l", 1],
    ["PUBLISH", "channel", "message"],
    ["MSET", *(x for key in "abcdefgh" for x in (key, 1))],
    [["GET", "{a}s"]] * 17,
    {"commands": []},
    {"commands": [["SET", "{a}s", 1], ["GET"]], "atomic": True},
]


@pytest.fixture(scope="module")
def stage():
    return Stage(durable=False, native=True, size=1, groups=3)


@pytest.fixture
def connections(monkeypatch):
    """The internal connections that requests have opened."""
    opened = []
    execute = InternalClient.execute
    monkeypatch.setattr(InternalClient, "execute", lambda *x: opened.append(x[0]) or execute(*x))
    return opened


def connect(stage):
    return HttpClient(stage, stage.node("n1").front_ends.context.servers["http"])


def post(client, body, *fields):
    client.send("POST", "/v1/commands", JSON, *fields, body=json.dumps(body))
    head, _, response = client.receive().partition(b"\r\n\r\n")
    return int(re.search(rb"\d{3}", head)[0]), json.loads(response)


def outcome(stage, body, *, fast):
    client = connect(stage)
    if not fast:
        client.connection.fastpath = None
    post(client, [["DEL", key] for key in ("{a}l", "{a}m", "{a}h", "{a}n")] + SETUP)
    counters = client.connection.server.context.servers["resp"].counters
    errors = sum(counters.errors.values())
    response = post(client, body)
    errors = sum(counters.errors.values()) - errors
    state = post(client, [["DUMP", "{a}" + name] for name in "sbhlmn" * 3])
    client.close()
    return response, errors, state


@pytest.mark.parametrize("body", DIRECT + WITH_CONNECTION, ids=lambda x: str(x)[:40])
def test_fast_path_replies_like_aiohttp(stage, connections, body):
    expected = outcome(stage, body, fast=False)
    connections.clear()
    client = connect(stage)
    post(client, body)
    client.close()
    assert bool(connections) == (body in WITH_CONNECTION)
    assert outcome(stage, body, fast=True) == expected


def test_short_transaction_needs_no_connection_on_a_busy_node(stage, connections, monkeypatch):
    client = connect(stage)
    body = json.dumps({"commands": [["INCR", "busy"]] * 2, "atomic": True})
    with monkeypatch.context() as patch:
        patch.setattr(Tick, "exhausted", True)
        client.send("POST", "/v1/commands", JSON, body=body)
    assert client.receive().endswith(b'{"results":[{"result":1},{"result":2}]}')
    assert not connections
    client.close()


def test_long_reply_waits_for_its_turn(stage, monkeypatch):
    client = connect(stage)
    post(client, ["SETRANGE", "long", 20_000, "x"])
    sizes = []
    take_turn = HttpMemoryAccount.take_turn
    monkeypatch.setattr(
        HttpMemoryAccount, "take_turn", lambda x: sizes.append(x.unencoded_bytes) or take_turn(x)
    )
    assert post(client, ["STRLEN", "long"]) == (200, {"result": 20_001})
    assert len(post(client, ["GET", "long"])[1]["result"]) == 20_001
    assert sizes == [20_001] and not client.connection.account.unencoded_bytes
    client.close()


def test_commands_are_monitored_and_paused():
    stage = Stage(durable=False, native=True, size=1)
    client = connect(stage)
    monitor = Client(stage, "n1")
    monitor.call("MONITOR")
    post(client, ["GET", "watched"])
    assert b'"watched"' in monitor.reply()
    monitor.call("QUIT")
    Client(stage, "n1").call("CLIENT PAUSE 500")
    started = stage.node("n1").now()
    assert post(client, ["GET", "paused"]) == (200, {"result": None})
    assert stage.node("n1").now() - started > 0.4
    client.close()


def test_each_request_has_the_permissions_of_its_user(connections):
    stage = Stage(durable=False, native=True, size=1)
    set_user(stage, "reader", "+get ~a:*")
    client = connect(stage)
    reader = basic("reader", "secret")
    for _ in range(2):
        assert post(client, ["SET", "b:1", "secret"])[0] == 200
        assert post(client, ["GET", "a:1"], reader)[0] == 200  # authenticates
        connections.clear()
        assert post(client, ["GET", "a:1"], reader)[0] == 200 and not connections
        assert post(client, ["GET", "b:1"], reader)[0] == 403
        assert post(client, ["SET", "a:1", 1], reader)[0] == 403
        assert post(client, {"commands": [["GET", "a:1"]], "atomic": True}, reader)[0] == 403


@pytest.mark.parametrize("body", [["INCR", "a:1"], ["HINCRBY", "a:1", "f", 1]])
def test_waiting_command_ends_with_its_permission(connections, monkeypatch, body):
    stage = Stage(durable=False, native=True, size=1)
    set_user(stage, "writer", "+@all ~a:*")
    client = connect(stage)
    writer = basic("writer", "secret")
    post(client, ["GET", "a:1"], writer)
    connections.clear()
    router = stage.node("n1").router
    dispatch = router._dispatch

    def park_the_command(batch):
        is_command = getattr(batch.ops[0], "key", None) == b"a:1"
        (router._park if is_command else dispatch)(batch)

    with monkeypatch.context() as patch:
        patch.setattr(router, "_dispatch", park_the_command)
        client.send("POST", "/v1/commands", JSON, writer, body=json.dumps(body))
        stage.wait(0.1)
        set_user(stage, "writer", "+@all ~b:*")
    assert client.receive().startswith(b"HTTP/1.1 503") and not connections
    assert post(client, ["EXISTS", "a:1"]) == (200, {"result": 0})


@pytest.mark.parametrize(
    ("commands", "expected"),
    [
        ("SUNIONSTORE a b|SCARD a", [1, 1]),
        ("SMOVE b a x|SCARD b", [1, 0]),
        ("SUNIONSTORE a b|SREM b x|SCARD a", [1, 1, 1]),
        ("SREM b x|MGET a b|SUNION a b", [1, [None, None], []]),
    ],
)
def test_commands_stay_in_order_if_a_split_precedes_their_task(
    connections, monkeypatch, commands, expected
):
    stage = Stage(durable=False, native=True, size=1, groups=1)
    stage.slots = SlotMap(2)
    keys = {"a": stage.key_of(0).decode(), "b": stage.key_of(1).decode()}
    client = connect(stage)
    post(client, ["SADD", keys["b"], "x"])
    carry_out = fastpath.carry_out

    async def carry_out_after_split(call, plan):
        while stage.node().topology.member_list.owners < 2:
            await asyncio.sleep(0.01)
        call.context.restart(stage.node().now())
        return await carry_out(call, plan)

    monkeypatch.setattr(fastpath, "carry_out", carry_out_after_split)
    body = [[keys.get(word, word) for word in line.split()] for line in commands.split("|")]
    client.send("POST", "/v1/commands", JSON, body=json.dumps(body))
    stage.cluster.raise_groups(2)
    stage.until(lambda: not client.connection.busy, 30.0)
    results = json.loads(client.receive().partition(b"\r\n\r\n")[2])["results"]
    assert results == [{"result": each} for each in expected]
    assert not connections
