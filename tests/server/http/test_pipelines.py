"""Tests that pipelined requests, split at any byte, get the same responses as separate ones."""

import asyncio
import json
from itertools import pairwise

import pytest
import structlog
from aiohttp.base_protocol import BaseProtocol
from aiohttp.http import HttpRequestParser
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from raftcache.cache import Machine
from raftcache.cache.ops import Set
from tests.support.http.echo import EchoServer
from tests.support.http.server import RunningServer
from tests.support.http.wire import request

BATCH = json.dumps([{"op": "get", "key": "a"}, {"op": "incr", "key": "n"}]).encode()
JSON = {"Content-Type": "application/json"}
CHUNKED = b"PUT /v1/keys/a HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n"
TIMES = {"date": "", "raftcache-time": ""}
REQUESTS = [
    request("GET", "/healthz", None, {}),
    request("GET", "/v1/cluster", None, {}),
    request("GET", "/nowhere", None, {}),
    request("HEAD", "/v1/keys/a", None, {}),
    request("POST", "/v1/keys/n/incr?by=%31", b"", {}),
    request("POST", "/v1/batch", BATCH, JSON),
    request("POST", "/v1/batch", b"{", JSON),
    request("GET", "/v1/keys/a?consistency=linearizable", None, {}),
    request("PUT", "/v1/keys/a?ttl=0", b"x", {}),
    request("PUT", "/v1/keys/a", b"new", {"If-Match": '"1", "2"'}),
    request("PUT", "/v1/keys/a", b"once", {"Idempotency-Key": "k-1", "Cookie": "a=b"}),
    request("DELETE", "/v1/keys/a", b"a body", {}),
    request("GET", "/v1/keys/a", None, {"TE": "trailers"}),
    CHUNKED + b"1\r\nc\r\n0\r\n\r\n",
    CHUNKED + b"2;x=y\r\ncd\r\n00a\r\n0123456789\r\n0\r\nX-Trailer: z\r\n\r\n",
    b"GET /v1/keys/a HTTP/1.1\r\nHost: a\r\nX-Long: " + b"y" * 5000 + b"\r\n\r\n",
    b"\r\n" + request("GET", "/v1/keys/a", None, {}),
    request("GET", "/v1/keys/a", None, {}),
    request("PUT", "/v1/keys/a", b"value", {}),
    request("DELETE", "/v1/keys/a", None, {}),
    request("POST", "/v1/keys/n/incr", None, {}),
]
LAST = [
    request("GET", "/v1/keys/a", None, {"Connection": "close"}),
    request("PUT", "/v1/keys/a", b"x" * 5000, {}),
    CHUNKED + b"1\nc\r\n0\r\n\r\n",
    b"nonsense\r\n\r\n",
]


async def test_garbage_after_request_does_not_affect_its_response(http: RunningServer) -> None:
    wire = await http.connect()
    put = request("PUT", "/v1/keys/a", b"value", {})
    wire.send(put + REQUESTS[0] + b"nonsense\r\n\r\n" + put)
    assert [(await wire.read_response()).code for _ in range(3)] == [201, 200, 400]
    assert await wire.wait_closed()
    wire.close()


async def run_pipelined(
    http: RunningServer, chunks: list[bytes], requests: list[bytes], *, half_close: bool
) -> object:
    """Send ``requests`` as ``chunks``, and return the responses and the final stored value.

    If ``half_close`` is set, the client closes its sending side after the last chunk.
    """
    http.service.machine = Machine()
    http.service.apply(Set(b"a", b"stored", 60_000, 7))
    wire = await http.connect()
    for chunk in chunks:
        wire.send(chunk)
        await asyncio.sleep(0)
    if half_close:
        wire.writer.write_eof()
    found = []
    for each in requests:
        response = await wire.read_response(is_head=each.startswith(b"HEAD"))
        found.append((response.code, response.body, {**response.headers, **TIMES}))
        if response.headers.get("connection") == "close":
            break
    if half_close or last_response_closes(found):
        assert await wire.wait_closed()
    wire.close()
    return found, http.service.stored(b"a")


def last_response_closes(found: list[tuple[int, bytes, dict[str, str]]]) -> bool:
    return bool(found) and found[-1][2].get("connection") == "close"


async def run_sequentially(http: RunningServer, requests: list[bytes]) -> object:
    """Send each request on its own connection, and return the responses and the final stored
    value.
    """
    http.service.machine = Machine()
    http.service.apply(Set(b"a", b"stored", 60_000, 7))
    found = []
    for each in requests:
        wire = await http.connect()
        wire.send(each)
        response = await wire.read_response(is_head=each.startswith(b"HEAD"))
        found.append((response.code, response.body, {**response.headers, **TIMES}))
        wire.close()
    return found, http.service.stored(b"a")


@pytest.mark.slow
@settings(
    max_examples=200, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture]
)
@given(
    requests=st.lists(st.sampled_from(REQUESTS), max_size=8),
    last=st.sampled_from([[], *([each] for each in LAST)]),
    cuts=st.lists(st.integers(0, 1500), max_size=6),
    half_close=st.booleans(),
)
@example(
    requests=[REQUESTS[5], REQUESTS[0]], last=[], cuts=[len(REQUESTS[5]) - 3], half_close=False
)
@example(requests=[REQUESTS[5], REQUESTS[0]], last=[], cuts=[len(REQUESTS[5]) + 3], half_close=True)
async def test_pipeline_matches_sequential_requests(
    http: RunningServer, requests: list[bytes], last: list[bytes], cuts: list[int], half_close: bool
) -> None:
    requests = requests + last
    data = b"".join(requests)
    offsets = [0, *sorted(cuts), len(data)]
    chunks = [data[a:b] for a, b in pairwise(offsets) if a < b]
    piped = await run_pipelined(http, chunks, requests, half_close=half_close)
    assert piped == await run_sequentially(http, requests)


LINES = st.lists(
    st.sampled_from(
        [
            b"Host: a\r\n",
            b"Accept: */*\r\n",
            b"X-Empty: \r\n",
            b"X-Empty:\r\n",
            b"X-Odd: \x7f\r\n",
            b"X-Many: a, b;q=1\r\n",
            b" folded\r\n",
            b"Content-Length: 3\r\n",
            b"content-length: 0\r\n",
            b"Content-Length: 007\r\n",
            b"Content-Length: -1\r\n",
            b"Content-Length : 3\r\n",
            b"Transfer-Encoding: chunked\r\n",
            b"Connection: keep-alive\r\n",
            b"Connection: upgrade\r\n",
            b"Upgrade: websocket\r\n",
            b"Expect: 100-continue\r\n",
            b"Content-Encoding: gzip\r\n",
            b"no header\r\n",
            b"Bare: cr\r\r\n",
            b"Bare: lf\n",
        ]
    ),
    max_size=5,
)


@pytest.mark.slow
@settings(max_examples=500, deadline=None)
@given(
    method=st.sampled_from([b"GET", b"HEAD", b"PUT", b"POST", b"DELETE"]),
    target=st.sampled_from([b"/", b"/v1/keys/a?b=c%20", b"*", b"a b", b"/\xc3\xa9", b"http://h/p"]),
    version=st.sampled_from([b"HTTP/1.1", b"HTTP/1.1", b"HTTP/1.0"]),
    lines=LINES,
    body=st.sampled_from(
        [b"", b"abc", b"0\r\n\r\n", b"2\r\nab\r\n0\r\n\r\n", b"GET / HTTP/1.1\r\n\r\n"]
    ),
)
async def test_parser_agrees_with_aiohttp_on_accepted_requests(
    method: bytes, target: bytes, version: bytes, lines: list[bytes], body: bytes
) -> None:
    """aiohttp parses any accepted request identically, up to the same byte. The converse need not
    hold.
    """
    data = method + b" " + target + b" " + version + b"\r\n" + b"".join(lines) + b"\r\n" + body
    loop = asyncio.get_running_loop()
    accepted, _ = await EchoServer().parse([data])
    if not accepted:
        return
    ours = accepted[0]
    parser = HttpRequestParser(BaseProtocol(loop), loop, 65_536, auto_decompress=False)
    ((message, payload),), _, tail = parser.feed_data(data[: ours.size])
    assert not tail
    assert payload.is_eof()
    theirs = message.method, message.path, list(message.headers.items()), payload.read_nowait()
    assert theirs == ours[:4]


async def test_trailer_does_not_become_header_of_next_request(http: RunningServer) -> None:
    """aiohttp's parser has this bug when one instance parses both requests."""
    http.service.apply(Set(b"a", b"stored"))
    wire = await http.connect()
    wire.send(CHUNKED + b"1\r\nc\r\n0\r\nIf-Match: *\r\nIf-None-Match: *\r\n\r\n")
    wire.send(request("PUT", "/v1/keys/a", b"new", {}))
    assert [(await wire.read_response()).code for _ in range(2)] == [200, 200]
    wire.close()


async def test_pipelined_requests_execute_in_order(http: RunningServer) -> None:
    http.service.hold()
    wire = await http.connect()
    wire.send(request("PUT", "/v1/keys/a", b"1", {}))
    await http.until(lambda: len(http.service.writes) == 1)
    wire.send(request("GET", "/v1/keys/a", None, {}) + request("DELETE", "/v1/keys/a", None, {}))
    wire.send(request("GET", "/v1/keys/a", None, {}))
    http.service.release()
    assert [(await wire.read_response()).code for _ in range(4)] == [201, 200, 204, 404]
    wire.close()


@pytest.mark.slow
async def test_pipeline_read_ahead_is_limited_to_backlog(http: RunningServer) -> None:
    http.service.hold()
    wire = await http.connect()
    wire.send(request("PUT", "/v1/keys/a", b"1", {}))
    await http.until(lambda: len(http.service.writes) == 1)
    count = 5_000
    wire.send(request("PUT", "/v1/keys/a", b"v" * 1000, {}) * count)
    for _ in range(200):
        await asyncio.sleep(0)
    assert len(http.service.writes) == 1
    http.service.release()
    expected = [201] + [200] * count
    assert [(await wire.read_response()).code for _ in range(count + 1)] == expected
    wire.close()


async def test_client_that_does_not_read_gets_backpressure(http: RunningServer) -> None:
    http.service.apply(Set(b"big", b"v" * 1_000_000))
    wire = await http.connect()
    count = 200
    wire.send(request("GET", "/v1/keys/big", None, {}) * count)
    await http.until(lambda: len(http.service.reads) > 0)
    for _ in range(200):
        await asyncio.sleep(0)
    assert len(http.service.reads) < count
    for _ in range(count):
        assert len((await wire.read_response()).body) == 1_000_000
    wire.close()


async def test_service_exception_is_500(
    http: RunningServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    def broken(*_: object, **__: object) -> None:
        raise RuntimeError("injected")

    with monkeypatch.context() as patch, structlog.testing.capture_logs() as logs:
        patch.setattr(http.service, "submit", broken)
        response = await http.send("PUT", "/v1/keys/k", b"1")
    assert (response.code, response.problem) == (500, "internal-error")
    assert [entry["event"] for entry in logs] == ["request failed"]
