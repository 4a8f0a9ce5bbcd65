"""Hostile input of the maximum size, for every endpoint and command with the default limits."""

import asyncio
import contextlib
import re
import tracemalloc
from collections.abc import AsyncIterator, Iterator
from typing import Any, Final

import msgspec
import pytest
import structlog
from msgspec import Raw

from raftcache.cache.engine import records
from raftcache.cache.types.streams import MAX_ENTRY_FIELDS
from raftcache.compat.memcached import MemcachedServer
from raftcache.compat.memcached.connection import COMMANDS
from raftcache.compat.memcached.parser import MAX_ARGS, MAX_LINE_BYTES
from raftcache.compat.redis.commands.spec import TABLE
from raftcache.compat.redis.server.server import RespServer
from raftcache.config.limits import Limits
from raftcache.server.http import HttpServer
from raftcache.server.http.endpoint import ENDPOINTS, Endpoint
from raftcache.server.http.json_limits import CHUNK_BYTES, MAX_ELEMENTS
from raftcache.server.net.connection import MAX_BACKLOG_BYTES
from raftcache.server.net.context import ServerContext
from tests.support.event_loop import TickMonitor, normalized_ms
from tests.support.http.wire import request
from tests.support.memcached import binary
from tests.support.resp.server import Served, served
from tests.support.resp.wire import command
from tests.support.server.transport import Transport

__all__ = ["served"]

LIMITS: Final = Limits()
MB: Final = 1024**2
SEGMENT_BYTES: Final = 256 * 1024
MAX_ERROR_BYTES: Final = 4096
MAX_TICK_MS: Final = 500
REQUIRED: Final = {"prefix": "k", "node": "n1"}
"""Values of required parameters for which 1 is not suitable."""
HANDSHAKE: Final = {
    "Connection": "Upgrade",
    "Upgrade": "websocket",
    "Sec-WebSocket-Version": "13",
    "Sec-WebSocket-Key": "A" * 22 + "==",
}
RESTRICTIONS: Final = {
    "If-Match": '"1"',
    "If-None-Match": "*",
    "If-Modified-Since": "Thu, 01 Jan 2099 00:00:00 GMT",
    "If-Unmodified-Since": "Thu, 01 Jan 1970 00:00:00 GMT",
    "Idempotency-Key": "a",
    "Raftcache-TTL-Ms": "1",
    "raftcache-fencing-token": "1",
}
CHUNKED: Final = {"Transfer-Encoding": "chunked"}


class Client(Transport):
    """A connection without a socket that respects flow control."""

    def __init__(self, server: Any) -> None:
        super().__init__()
        self.paused = False
        self.connection = server.connection()
        self.connection.connection_made(self)

    def pause_reading(self) -> None:
        self.paused = True

    def resume_reading(self) -> None:
        self.paused = False

    async def send(self, data: bytes) -> None:
        for start in range(0, len(data), SEGMENT_BYTES):
            while self.paused and not self.closed:
                await asyncio.sleep(0)
            self.connection.data_received(data[start : start + SEGMENT_BYTES])
            await asyncio.sleep(0)


class Ports:
    """The servers of all protocols."""

    def __init__(self, served: Served) -> None:
        context = ServerContext(served.node, LIMITS)
        counters = served.node.metrics.front_end
        context.access.attach(served.node, from_log=True)
        self.servers = context.servers
        self.servers["http"] = HttpServer(context, counters("http"))
        self.servers["resp"] = RespServer(context, served.redis)
        self.servers["memcached"] = MemcachedServer(context, counters("memcached"))

    async def exchange(self, protocol: str, data: bytes) -> bytes:
        """Send ``data`` on a new connection, and return the first output."""
        client = Client(self.servers[protocol])
        async with asyncio.timeout(60):
            await client.send(data)
            while not (client.data or client.closed):
                await asyncio.sleep(0.001)
        client.close()
        client.connection.connection_lost(None)
        return client.data

    async def status(self, data: bytes) -> int:
        """Return the status of an HTTP request, whose error must be short and not internal."""
        response = await self.exchange("http", data)
        status = int(response[9:12])
        assert status != 500, data[:200]
        assert status < 400 or len(response) < MAX_ERROR_BYTES, response[:400]
        return status


@pytest.fixture
async def ports(served: Served, caplog: pytest.LogCaptureFixture) -> AsyncIterator[Ports]:
    """Yield the servers, and fail if a traceback or a long text is logged."""
    ports = Ports(served)
    assert await ports.status(request("PUT", "/v1/keys/1", b"1", {})) == 201
    with structlog.testing.capture_logs() as logs:
        yield ports
    assert not [str(x)[:200] for x in logs if x.get("exc_info") or len(str(x)) > MAX_ERROR_BYTES]
    assert not [x for x in caplog.get_records("call") if x.exc_info or "aiohttp" in x.name]


@contextlib.contextmanager
def short_ticks(label: object) -> Iterator[None]:
    monitor = TickMonitor()
    with monitor.measure():
        yield
    assert monitor.longest_s < 0.05 or normalized_ms(monitor.longest_s) < MAX_TICK_MS, label


def encode(
    endpoint: Endpoint,
    body: bytes | None = None,
    headers: dict[str, str] | None = None,
    segment: str = "1",
    **parameters: str,
) -> bytes:
    """Encode a request that is valid except for the given parts."""
    fields = msgspec.structs.fields(endpoint.query)
    values = {x.name: REQUIRED.get(x.name, "1") for x in fields if x.required or x.name == "prefix"}
    query = "&".join(map("=".join, (values | parameters).items()))
    target = re.sub("{.*}", segment, endpoint.path) + f"?{query}" * bool(query)
    defaults = HANDSHAKE if 101 in endpoint.responses else {"Content-Type": "application/json"}
    return request(endpoint.method, target, body, defaults | (headers or {}))


def at(path: str) -> Endpoint:
    return next(each for each in ENDPOINTS if each.path == path and each.method != "GET")


# -- no request does more than it says


async def test_undeclared_body_is_rejected(ports: Ports) -> None:
    for each in (each for each in ENDPOINTS if each.body is None):
        for data in (encode(each, b"5"), encode(each, b"1\r\n5\r\n0\r\n\r\n", CHUNKED)):
            response = await ports.exchange("http", data)
            assert response[9:12] == b"400" and b"takes no body" in response, data
    incr = at("/v1/keys/{key}/incr")
    assert b'"value":2' in await ports.exchange("http", encode(incr, b""))
    assert b'"value":3' in await ports.exchange("http", encode(incr, b"0\r\n\r\n", CHUNKED))


async def test_undeclared_restriction_of_a_write_is_rejected(ports: Ports) -> None:
    for each in (each for each in ENDPOINTS if each.method != "GET"):
        for name in RESTRICTIONS.keys() - {header["name"] for header in each.request_headers}:
            response = await ports.exchange("http", encode(each, b"", {name: RESTRICTIONS[name]}))
            assert f"does not support {name}".encode() in response, each.path
    assert await ports.exchange("resp", command("GET", 1)) == b"$1\r\n1\r\n"


async def test_malformed_or_conditional_command_deletes_nothing(ports: Ports) -> None:
    large = bytes(LIMITS.max_value_bytes + 1)
    for data in (
        b"flush_all 0 page:\r\n",
        b"flush_all noreply 100\r\n",
        binary.request(8, b"page:"),
        binary.request(8, value=b"page:"),
        binary.request(4, b"1", value=b"other"),
        binary.request(4, b"1", extras=b"\0\0\0\xff"),
        binary.request(1, b"1", bytes(8), large, cas=1),
        *(b"ms 1 %d %b\r\n" % (len(large), flag) for flag in (b"ME", b"MA", b"C1")),
    ):
        await ports.exchange("memcached", data)
        assert await ports.exchange("resp", command("EXISTS", 1)) == b":1\r\n", data[:40]
    for line in (
        *("FLUSHALL", "FLUSHDB", "FLUSHALL SYNC", "FLUSHDB ASYNC", "SCRIPT FLUSH", "GETDEL 1"),
        *("SCRIPT FLUSH SYNC", "SLOWLOG RESET", "ACL LOG RESET", "CONFIG RESETSTAT", "EXPIRE 1 0"),
    ):
        assert (await ports.exchange("resp", command(*line.split(), "page:")))[:1] == b"-", line


async def test_blocking_command_ends_at_once_after_shutdown_has_begun(ports: Ports) -> None:
    await ports.servers["resp"].drain(0)
    for body in (
        b'["BLPOP","none",0]',
        b'[["BZPOPMIN","a","b",0],["XREAD","BLOCK",0,"STREAMS","s","$"],["BRPOPLPUSH","a","b",0]]',
    ):
        assert await ports.status(encode(at("/v1/commands"), body)) == 504


# -- bounded cost


@pytest.mark.parametrize("state", ["unread", "waiting", "waiting and unread", "websocket"])
async def test_http_input_buffer_is_bounded(ports: Ports, state: str) -> None:
    client = Client(ports.servers["http"])
    unit = request("GET", "/v1/keys/1", None, {})
    if "waiting" in state:
        await client.send(request("GET", "/v1/keys/none?wait=60s", None, {}))
    elif state == "websocket":
        await client.send(request("GET", "/v1/leases", None, HANDSHAKE))
        unit = b"\x89\xfd" + bytes(4 + 125)  # a ping
    if state != "waiting":
        client.connection.pause_writing()
    sent = 0
    data = unit * (SEGMENT_BYTES // len(unit))
    while not client.paused:
        await client.send(data)
        sent += len(data)
        assert sent < 4 * MAX_BACKLOG_BYTES
    client.connection.connection_lost(None)


async def test_large_body_of_a_user_without_permissions_is_not_read(ports: Ports) -> None:
    await ports.exchange("resp", command("ACL", "SETUSER", "nobody", "on", "nopass"))
    for each in (each for each in ENDPOINTS if each.body is not None):
        for framing in ({"Content-Length": str(MB)}, CHUNKED):
            headers = {"Authorization": "Bearer nobody:x"} | framing
            assert await ports.status(encode(each, None, headers)) == 403


async def test_compressed_body_is_rejected(ports: Ports) -> None:
    for each in (each for each in ENDPOINTS if each.body is not None):
        assert await ports.status(encode(each, b"[]", {"Content-Encoding": "gzip"})) == 415


@pytest.mark.slow
async def test_parameters_are_cheap(ports: Ports) -> None:
    values = ["", "%0A", "1%0A", "%FF", "%00", "%C2%B2", "-1", "9" * 20, "1e999"]
    values += [unit * (90_000 // len(unit)) for unit in ("9", "%01", "1,", "/")]
    for each in ENDPOINTS:
        for name in (*each.query.__struct_fields__, *["segment"] * ("{" in each.path)):
            for value in values:
                parameters: dict[str, Any] = {name: value}
                with short_ticks((each.path, name, value[:9])):
                    await ports.status(encode(each, **parameters))
    for host in ("[", "[::1", "a:99999", "a:x", "\xe9", "a@b", "a" * 90_000):
        await ports.status(request("GET", f"http://{host}/v1/keys/1", None, {}))


@pytest.mark.slow
async def test_headers_are_cheap(ports: Ports) -> None:
    common = [*HANDSHAKE, "Sec-WebSocket-Protocol", "Sec-WebSocket-Extensions", "Sec-Fetch-Site"]
    common += ["Host", "Origin", "Accept", "Authorization", "Cookie", "Expect", "traceparent"]
    common += ["Content-Type", "Content-Length", "Content-Encoding", "Transfer-Encoding"]
    values = [b"", b"\xff", "\xb2".encode(), b"9" * 30_000, b'", ' * 10_000, b"\xff" * 30_000]
    for each in ENDPOINTS:
        names = [header["name"] for header in each.request_headers]
        if each.body or each.path in ("/", "/healthz", "/v1/leases"):
            names += common
        for name in names:
            template = encode(each, each.body and b"[]", {name: "VALUE"})
            for value in values:
                with short_ticks((each.path, name, value[:9])):
                    await ports.status(template.replace(b"VALUE", value))


def fill(template: bytes, size: int) -> bytes:
    """Repeat the part of ``template`` in angle brackets until the result has ``size`` bytes."""
    start, unit, end = re.split(b"[<>]", template)
    return start + unit * ((size - len(template)) // len(unit)) + end


JSON: Final = (
    *(b"< >", b"<[>", b"[<0,>0]", b"[<[],>[]]", b"[<9>]", b"[0.<9>]", b'["<\\u0001>"]'),
    *(b'{"<got `a`>":1}', b'[{"<\\u0001>":1}]', b'[{"a":<[>', b'[{"\xff<a>":1}]'),
    '{"\U0001f600<a>":1}'.encode(),
)
BODIES: Final = {
    "/v1/keys/{key}": (LIMITS.max_value_bytes, [b"<\r\n>"]),
    "/v1/batch": (
        LIMITS.max_batch_bytes,
        [
            *JSON,
            b'[<{"op":"get"},>0]',
            b'[{"op":"<a>"}]',
            '[{"op":"\U0001f600<\x7f>"}]'.encode(),
            b'[{"op":"get","key":"\xff"}< >]',
            b'[{"op":"get"<,"key":"ab">}]',
            b'[{"key":[<0,>0],"op":"get"}]',
            b'[{"op":"incr","key":"a","by":<9>}]',
            b'[{"op":"expire","key":"a","ttl":"<9>"}]',
            b'[{"op":"set","key":"a","value_base64":"<AAAA>"}]',
            b'[<{"op":"get","key":"%b"},>{"op":"get"}]' % (b"k" * LIMITS.max_key_bytes),
        ],
    ),
    "/v1/batch/get": (
        LIMITS.max_batch_bytes,
        [b'{"<a>":1}', b'{"keys_base64":["<AAAA>"]}', b'{"keys_base64":[<"AAAA",>""]}'],
    ),
    "/v1/commands": (
        LIMITS.max_batch_bytes,
        [
            *JSON,
            b'["GET"<,%b>]' % (b"9" * 4000),
            b'["GET"<,2.%be-308>]' % (b"2" * 800),
            b'["GET",{"$base64":"<AAAA>"}]',
            b'["GET"%b< >]' % (b",1e-308" * MAX_ELEMENTS),
            b"[%b[0]< >]" % (b"[0]," * MAX_ELEMENTS),
        ],
    ),
    "/v1/restore": (LIMITS.max_batch_bytes, [b"<\x91>", b"\xdd\x01\xff\0\0<\x90>"]),
    "/v1/restore/users": (
        2 * MB,
        [*JSON, b'[<{"line":""},>0]', b'[{"line":"dXNlciB1<ICgp>"}]'],  # user u () () ...
    ),
}
"""For each endpoint with a body, the maximum size and templates for ``fill``."""


@pytest.mark.slow
@pytest.mark.parametrize("path", [each.path for each in ENDPOINTS if each.body])
async def test_bodies_are_cheap(ports: Ports, path: str) -> None:
    size, templates = BODIES[path]
    for template in templates:
        data = encode(at(path), fill(template, size), timeout="60s")
        with short_ticks(template[:40]):
            await ports.status(data)
    with short_ticks("tiny chunks"):
        await ports.status(encode(at(path), fill(b"<1\r\n \r\n>0\r\n\r\n", MB // 4), CHUNKED))
    assert await ports.status(encode(at(path), None, {"Content-Length": str(size + 1)})) == 413


@pytest.mark.parametrize("padding", range(5))
async def test_json_limits_ignore_the_content_of_strings(ports: Ports, padding: int) -> None:
    """The padding moves the chunk boundaries through the escapes."""
    value = msgspec.json.encode(" " * padding + ',"\\' * (MAX_ELEMENTS + CHUNK_BYTES))
    commands = at("/v1/commands")
    assert await ports.status(encode(commands, b'["EXISTS",%b]' % value)) == 422
    assert (
        await ports.status(encode(commands, b"[%b%b]" % (value, b",0" * MAX_ELEMENTS * 2))) == 413
    )
    body = b"{%b%b:0}" % (value, b" " * padding * CHUNK_BYTES)
    assert b"very long field" in await ports.exchange("http", encode(commands, body))


@pytest.mark.parametrize("field", [b"op", rb"\u006Fp"])
@pytest.mark.parametrize("padding", [0, CHUNK_BYTES - 4, 2 * CHUNK_BYTES])
async def test_long_op_is_rejected_before_decoding(
    ports: Ports, field: bytes, padding: int
) -> None:
    text = b"a" * 2 * CHUNK_BYTES
    spaces = b" " * padding
    body = b'[{%b"%b"%b:%b"%b"}]' % (spaces, field, spaces, spaces, text)
    assert b"very long op" in await ports.exchange("http", encode(at("/v1/batch"), body))
    body = b'[{"op":"set","key":"op","value":%b"%b"}]' % (spaces, text)
    assert await ports.status(encode(at("/v1/batch"), body)) == 200
    assert await ports.status(encode(at("/v1/commands"), b'["SET","op","%b"]' % text)) == 200


def stream_page(entries: int, fields: int) -> bytes:
    row: Any = Raw(b"\xdd" + (2 * fields).to_bytes(4) + b"\xc4\x02ab" * 2 * fields)
    rows: list[Any] = [records.StreamHeaderRow(b"\xff" * 16, bytes(16), entries)]
    rows += [records.StreamEntryRow((1 + n).to_bytes(16), row) for n in range(entries)]
    return records.encode_page([records.StreamRecord(b"s", 0, 0, 0, rows)])


@pytest.mark.slow
async def test_restore_rejects_an_oversized_page_without_decoding_it(ports: Ports) -> None:
    hashes = [records.HashRecord(b"h", 0, 0, 0, [(b"ab", b"cd")] * records.MAX_ROWS)] * 1024
    for page in (stream_page(1, 4_000_000), stream_page(1000, 4000), records.encode_page(hashes)):
        data = encode(at("/v1/restore"), page, timeout="60s")
        tracemalloc.start()
        try:
            assert await ports.status(data) == 400
            assert tracemalloc.get_traced_memory()[1] < 3 * len(page)
        finally:
            tracemalloc.stop()


@pytest.mark.slow
async def test_restore_and_xadd_have_the_same_field_limit(ports: Ports) -> None:
    for fields, status, reply in ((MAX_ENTRY_FIELDS, 200, b"$"), (MAX_ENTRY_FIELDS + 1, 400, b"-")):
        with short_ticks(fields):
            assert await ports.status(encode(at("/v1/restore"), stream_page(1, fields))) == status
        xadd = command("XADD", "x", "*", *[b"a"] * 2 * fields)
        assert (await ports.exchange("resp", xadd)).startswith(reply)


@pytest.mark.slow
async def test_redis_errors_are_short(ports: Ports) -> None:
    failures = []
    for name, spec in TABLE.items():
        if name != name.upper():
            continue
        for start in [[name], *([name, each] for each in spec.subcommands or ())]:
            least = max(1, abs(spec.arity) - len(start))
            for count in range(least, least + (3 if spec.arity < 0 else 1)):
                for index in range(count):
                    args = [b"x" * 20_000 if n == index else b"1" for n in range(count)]
                    data = command(*start, *args) + command("QUIT")
                    with short_ticks(start):
                        reply = await ports.exchange("resp", data)
                    if reply[:1] == b"-" and len(reply) > MAX_ERROR_BYTES:
                        failures.append((start, index, reply[:60]))
    assert not failures


@pytest.mark.slow
async def test_memcached_lines_are_cheap(ports: Ports) -> None:
    for name in COMMANDS:
        for rest in (b" k " + b"9" * (MAX_LINE_BYTES - 20), b" k" * (MAX_ARGS - 2) + b"k" * 300):
            with short_ticks(name):
                reply = await ports.exchange("memcached", name + rest + b"\r\n")
            assert len(reply) < MAX_ERROR_BYTES
