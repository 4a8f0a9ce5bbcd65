"""Tests for ``POST /v1/commands`` against a real node."""

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, cast

import aiohttp
import pytest

from raftcache.cache.ops import Result, Status
from raftcache.compat.redis.server.commands.admin.unsupported import UNSUPPORTED_REASONS
from raftcache.compat.redis.server.json_replies import ReplyConverter
from raftcache.server.http import HttpServer
from raftcache.server.http.problems import http_status_of
from tests.support.http import wire
from tests.support.http.openapi import fuzz
from tests.support.resp.server import Served, served
from tests.support.server.transport import Transport

__all__ = ["served"]


class CommandsClient:
    def __init__(
        self, session: aiohttp.ClientSession, node: Served, server: HttpServer, port: int
    ) -> None:
        self.session = session
        self.node = node
        self.server = server
        self.port = port

    async def post(self, body: Any, **headers: str) -> tuple[int, Any]:
        async with self.session.post("/v1/commands", json=body, headers=headers) as response:
            return response.status, json.loads(await response.read())

    async def result(self, *args: Any) -> Any:
        status, response = await self.post(args)
        assert status == 200, response
        return response["result"]


@pytest.fixture
async def http(served: Served) -> AsyncIterator[CommandsClient]:
    counters = served.node.metrics.front_end("http")
    server = HttpServer(served.server.context, counters)
    port = await server.start("127.0.0.1", 0)
    async with aiohttp.ClientSession(f"http://127.0.0.1:{port}") as session:
        yield CommandsClient(session, served, server, port)
    server.close()


async def test_unsupported_commands_are_explained_on_every_path(http: CommandsClient) -> None:
    wire = await http.node.connect()
    for name, reason in UNSUPPORTED_REASONS.items():
        call = name.upper(), "k"
        script = "EVAL", "return redis.call(unpack(ARGV))", 0, *call
        replies = await wire.pipeline(call, script, ("MULTI",), call, ("EXEC",))
        alone, scripted, _, queued, executed = map(bytes.decode, replies)
        assert all(each.startswith("-ERR") and reason in each for each in (alone, scripted, queued))
        assert executed.startswith("-EXECABORT")
        for body in (call, {"commands": [call]}, {"commands": [call], "atomic": True}):
            assert reason in str(await http.post(body))


async def test_commands_convert_all_reply_types_to_json(http: CommandsClient) -> None:
    binary = {"$base64": "/wA="}
    assert await http.result("HSET", "h", "name", "Änn", "age", 7, binary, binary) == 3
    assert await http.result("HGETALL", "h") == {"name": "Änn", "age": "7", "$base64:/wA=": binary}
    assert await http.result("HMGET", "h", "age", "none") == ["7", None]
    assert await http.result("ZADD", "z", 1.5, "a", "inf", "b") == 2
    assert await http.result("ZRANGE", "z", 0, -1, "WITHSCORES") == [["a", 1.5], ["b", "inf"]]
    assert await http.result("SMEMBERS", "none") == []
    assert await http.result("SET", "k", "v") == "OK"
    assert await http.result("EVAL", "return {1, {2, {}}, ARGV[1]}", 0, "x") == [1, [2, []], "x"]
    assert await http.node.call("HGET", "h", "age") == b"$1\r\n7\r\n"
    assert len(http.node.server.connections) == 1


@pytest.mark.parametrize(
    ("field", "encoded"), [("$base64", "JGJhc2U2NA=="), ("$base64:aWQ=", "JGJhc2U2NDphV1E9")]
)
async def test_commands_encode_map_key_that_resembles_binary_data(
    http: CommandsClient, field: str, encoded: str
) -> None:
    await http.result("HSET", "h", field, field)
    assert await http.result("HGETALL", "h") == {f"$base64:{encoded}": field}


@pytest.mark.parametrize("atomic", [False, True])
async def test_commands_report_errors_individually(http: CommandsClient, atomic: bool) -> None:
    commands = [["RPUSH", "l", "a", "b"], ["INCR", "l"], ["LRANGE", "l", 0, -1], ["GET", "other"]]
    status, response = await http.post({"commands": commands, "atomic": atomic})
    wrong_type = {"error": "WRONGTYPE Operation against a key holding the wrong kind of value"}
    assert status == 200
    assert response["results"] == [
        {"result": 2},
        wrong_type,
        {"result": ["a", "b"]},
        {"result": None},
    ]
    assert await http.post([["LLEN", "l"]]) == (200, {"results": [{"result": 2}]})
    assert await http.post({"commands": [], "atomic": atomic}) == (200, {"results": []})


async def test_commands_rejected_return_problem_and_change_nothing(http: CommandsClient) -> None:
    await http.result("SADD", "s", "a")
    write = ["SET", "k", "v"]
    for body, status, message in [
        (["GET", "s"], 409, "WRONGTYPE"),
        (["NOPE"], 422, "unknown command"),
        (["HSET", "h", "f"], 422, "wrong number"),
        ({"commands": [write, ["SHUTDOWN"]]}, 422, "use the Redis protocol"),
        ({"commands": [write, ["SUBSCRIBE", "c"]]}, 422, "use the Redis protocol"),
        ({"commands": [write, ["GET"]], "atomic": True}, 422, "wrong number"),
        ([], 400, "length"),
        (["SET", "k", None], 400, "null"),
    ]:
        actual, problem = await http.post(body)
        assert (actual, message in problem["detail"]) == (status, True), problem
    assert (await http.post(write, **{"Idempotency-Key": "x"}))[0] == 400
    assert await http.result("EXISTS", "k") == 0
    async with http.session.get("/v1/keys/s") as response:
        assert response.status == 409 and "/v1/commands" in await response.text()


@pytest.mark.parametrize(
    "failure",
    [
        "redis.call('LPUSH', KEYS[1], 1)",
        "redis.pcall('LPUSH', KEYS[1], 1)",
        "redis.error_reply('TRYAGAIN rate limit reached')",
        "redis.error_reply('TRYAGAIN the payment was not applied')",
        "redis.error_reply('OOM command not allowed')",
        "redis.error_reply('UNCERTAIN result')",
    ],
)
async def test_script_error_after_write_is_not_reported_as_not_applied(
    http: CommandsClient, failure: str
) -> None:
    status, _ = await http.post(["eval", f"redis.call('INCR', KEYS[1]) return {failure}", 1, "n"])
    assert (status, await http.result("GET", "n")) == (422, "1")


@pytest.mark.parametrize(
    "status", [Status.UNAVAILABLE, Status.UNKNOWN, Status.STORAGE_FULL, Status.OUT_OF_MEMORY]
)
async def test_script_rejected_by_node_keeps_its_status(
    http: CommandsClient, monkeypatch: pytest.MonkeyPatch, status: Status
) -> None:
    monkeypatch.setattr(http.node.redis, "run_script", lambda op, overlay: Result(status))
    assert (await http.post(["EVAL", "return 1", 1, "n"]))[0] == http_status_of(status)


async def test_script_error_across_groups_is_not_reported_as_not_applied(
    http: CommandsClient,
) -> None:
    script = """
        for _, key in ipairs(KEYS) do redis.call('INCR', key) end
        return redis.error_reply('TRYAGAIN the payment was not applied')
    """
    status, _ = await http.post(["EVAL", script, 8, *"abcdefgh"])
    assert (status, await http.result("GET", "h")) == (422, "1")


async def test_commands_blocking_pop_is_canceled_on_disconnect(http: CommandsClient) -> None:
    _, writer = await asyncio.open_connection("127.0.0.1", http.port)
    body = b'["BLPOP","jobs",0]'
    head = b"POST /v1/commands HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Type: application/json\r\n"
    writer.write(b"%bContent-Length: %d\r\n\r\n%b" % (head, len(body), body))
    async with asyncio.timeout(10):
        for clients in (1, 0):
            while len(http.node.server.connections) != clients:
                await asyncio.sleep(0.001)
            writer.close()
    assert await http.result("RPUSH", "jobs", "a") == 1
    assert await http.result("BLPOP", "jobs", 1) == ["jobs", "a"]


async def test_commands_do_not_block_after_earlier_half_close(http: CommandsClient) -> None:
    """The client closes its side before the handler has started."""
    connection = http.server.connection()
    client = Transport()
    connection.connection_made(cast(Any, client))
    body = b'[["SET","k","v"],["BLPOP","jobs",0]]'
    headers = {"Content-Type": "application/json"}
    connection.data_received(wire.request("POST", "/v1/commands", body, headers))
    connection.eof_received()
    async with asyncio.timeout(10):
        while not client.closed:
            await asyncio.sleep(0.001)
    connection.connection_lost(None)
    assert await http.result("GET", "k") == "v"
    assert await http.result("RPUSH", "jobs", "a") == 1
    assert await http.result("LLEN", "jobs") == 1


@pytest.mark.integration
async def test_commands_conform_to_openapi_document(http: CommandsClient, tmp_path: Path) -> None:
    status, output = await fuzz(http.port, tmp_path, "--include-path", "/v1/commands")
    assert status == 0, output[-20_000:]


async def test_publish_on_reserved_channel_fails(http: CommandsClient) -> None:
    status, problem = await http.post(["PUBLISH", "+switch-master", "mymaster a 1 b 2"])
    assert status == 422 and "is reserved" in problem["detail"]


async def test_redirect_to_http_request_fails(http: CommandsClient) -> None:
    request = asyncio.ensure_future(http.post([["BLPOP", "jobs", 0], ["GET", "k"]]))
    sessions = http.node.server.backend.sessions
    async with asyncio.timeout(60):
        while not any(each.blocked for each in sessions()):
            await asyncio.sleep(0.001)
    (internal,) = sessions()
    client = await http.node.connect()
    reply = await client.call("CLIENT", "TRACKING", "ON", "BCAST", "REDIRECT", internal.client_id)
    await client.call("RPUSH", "jobs", "a")
    assert await request == (200, {"results": [{"result": ["jobs", "a"]}, {"result": None}]})
    assert reply.startswith(b"-ERR")


def test_reply_converter_skips_pushes() -> None:
    push = b">2\r\n$10\r\ninvalidate\r\n*2\r\n$4\r\n\r\n:1\r\n%1\r\n+a\r\n_\r\n"
    reader = ReplyConverter(push + push + b":7\r\n" + push + b"-ERR no\r\n")
    assert b"".join(reader.convert_next()) == b'{"result":7}'
    assert b"".join(reader.convert_next()) == b'{"error":"ERR no"}'


async def test_commands_atomic_are_aborted_by_limit(http: CommandsClient) -> None:
    await http.result("SETRANGE", "k", 99_999, "x")
    for reads in ([["APPEND", "k", "x"]], [["GET", "k"]] * 3):
        status, response = await http.post({"commands": [*reads, ["DEL", "k"]], "atomic": True})
        assert status == 422 and response["detail"].startswith("EXECABORT")
        assert await http.result("EXISTS", "k") == 1


async def test_commands_above_reply_limit_lose_no_data(http: CommandsClient) -> None:
    await http.result("SETRANGE", "{a}k", 99_999, "x")
    await http.result("RPUSH", "{a}list", "first", "second")
    script = ["EVAL", "return redis.call('LPOP', KEYS[1])", 1, "{a}list"]
    status, response = await http.post(
        [*[["GET", "{a}k"]] * 20, ["LPOP", "{a}list"], script, script]
    )
    *reads, first, second, rejected = response["results"]
    assert status == 200 and "result" in reads[0] and "max_response_bytes" in reads[-1]["error"]
    assert "not applied" in rejected["error"]
    popped = [each["result"] for each in (first, second) if "result" in each]
    assert [*popped, *await http.result("LRANGE", "{a}list", 0, -1)] == ["first", "second"]


@pytest.mark.parametrize("status", [Status.OUT_OF_MEMORY, Status.TOO_LARGE])
async def test_transaction_aborted_for_memory_keeps_its_status(
    http: CommandsClient, monkeypatch: pytest.MonkeyPatch, status: Status
) -> None:
    def reject(context: Any, ops: Any, finish: Any, **_: Any) -> None:
        asyncio.get_running_loop().call_soon(finish, [Result(status)])

    monkeypatch.setattr(http.node.node, "submit", reject)
    commands = [["SET", "a", 1], ["SET", "a", 2]]
    code, problem = await http.post({"commands": commands, "atomic": True})
    assert problem["detail"].startswith("EXECABORT")
    assert code == http_status_of(Status.OUT_OF_MEMORY)


async def test_command_without_a_connection_slot_reports_max_clients(http: CommandsClient) -> None:
    await http.result("SET", "k", "v")
    await asyncio.sleep(0)
    clients = http.server.context.clients
    clients.max_clients = clients.count
    clients.close_idle = lambda: None
    code, problem = await http.post(["BLPOP", "l", 1])
    assert code == 503 and problem["type"].endswith("too-many-clients")
