"""Requests sent ahead of their answers, and cut anywhere: each is answered as if it came alone."""

from __future__ import annotations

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
from raftcache.server.http.parser import RequestParser
from raftcache.server.http.problems import ProblemError
from tests.support.http.server import Running
from tests.support.http.wire import request

BATCH = json.dumps([{"op": "get", "key": "a"}, {"op": "incr", "key": "n"}]).encode()
JSON = {"Content-Type": "application/json"}
CHUNKED = b"PUT /v1/keys/a HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n"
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


async def test_nonsense_behind_a_request_costs_it_nothing(http: Running) -> None:
    wire = await http.connect()
    put = request("PUT", "/v1/keys/a", b"value", {})
    wire.send(put + REQUESTS[0] + b"nonsense\r\n\r\n" + put)
    assert [(await wire.answer()).code for _ in range(3)] == [201, 200, 400]
    assert await wire.ended()
    wire.close()


async def answers(
    http: Running, pieces: list[bytes], requests: list[bytes], *, ends: bool
) -> object:
    """All that comes back to ``requests``, sent in ``pieces``, and what is stored then. ``ends``:
    the client closes its sending side behind them."""
    http.service.machine = Machine()
    http.service.apply(Set(b"a", b"stored", 60_000, 7))
    wire = await http.connect()
    for piece in pieces:
        wire.send(piece)
        await asyncio.sleep(0)
    if ends:
        wire.writer.write_eof()
    found = []
    for each in requests:
        answer = await wire.answer(to_head=each.startswith(b"HEAD"))
        found.append((answer.code, answer.body, {**answer.headers, "date": ""}))
        if answer.headers.get("connection") == "close":
            break
    if ends or answer_closes(found):
        assert await wire.ended()
    wire.close()
    return found, http.service.stored(b"a")


def answer_closes(found: list[tuple[int, bytes, dict[str, str]]]) -> bool:
    return bool(found) and found[-1][2].get("connection") == "close"


async def answers_one_by_one(http: Running, requests: list[bytes]) -> object:
    """The same for requests that each wait for the answer to the one before, on connections of
    their own."""
    http.service.machine = Machine()
    http.service.apply(Set(b"a", b"stored", 60_000, 7))
    found = []
    for each in requests:
        wire = await http.connect()
        wire.send(each)
        answer = await wire.answer(to_head=each.startswith(b"HEAD"))
        found.append((answer.code, answer.body, {**answer.headers, "date": ""}))
        wire.close()
    return found, http.service.stored(b"a")


@settings(
    max_examples=200, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture]
)
@given(
    requests=st.lists(st.sampled_from(REQUESTS), max_size=8),
    last=st.sampled_from([[], *([each] for each in LAST)]),
    cuts=st.lists(st.integers(0, 1500), max_size=6),
    ends=st.booleans(),
)
@example(requests=[REQUESTS[5], REQUESTS[0]], last=[], cuts=[len(REQUESTS[5]) - 3], ends=False)
@example(requests=[REQUESTS[5], REQUESTS[0]], last=[], cuts=[len(REQUESTS[5]) + 3], ends=True)
async def test_a_pipeline_is_answered_as_its_requests_one_by_one(
    http: Running, requests: list[bytes], last: list[bytes], cuts: list[int], ends: bool
) -> None:
    requests = requests + last
    data = b"".join(requests)
    places = [0, *sorted(cuts), len(data)]
    pieces = [data[a:b] for a, b in pairwise(places) if a < b]
    piped = await answers(http, pieces, requests, ends=ends)
    assert piped == await answers_one_by_one(http, requests)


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
async def test_a_parser_of_whole_requests_sees_the_same_one(
    method: bytes, target: bytes, version: bytes, lines: list[bytes], body: bytes
) -> None:
    """What is taken here is taken by aiohttp's with the body, to the same byte; the reverse is not
    promised."""
    data = method + b" " + target + b" " + version + b"\r\n" + b"".join(lines) + b"\r\n" + body
    loop = asyncio.get_running_loop()
    taken, rest, left = RequestParser(8190, loop), data, len(data) + 1
    try:
        while len(rest) < left and not taken.complete:
            rest, left = taken.feed(rest), len(rest)
    except ProblemError:
        return
    if taken.head is None or not taken.complete:
        return
    parser = HttpRequestParser(BaseProtocol(loop), loop, 65_536, auto_decompress=False)
    ((message, payload),), _, tail = parser.feed_data(data[: len(data) - len(rest)])
    assert not tail
    assert payload.is_eof()
    assert payload.read_nowait() == taken.body.read_nowait()
    assert repr(message) == repr(taken.head)


async def test_a_trailer_is_no_header_of_the_next_request(http: Running) -> None:
    """aiohttp's parser makes it one when it reads both."""
    http.service.apply(Set(b"a", b"stored"))
    wire = await http.connect()
    wire.send(CHUNKED + b"1\r\nc\r\n0\r\nIf-Match: *\r\nIf-None-Match: *\r\n\r\n")
    wire.send(request("PUT", "/v1/keys/a", b"new", {}))
    assert [(await wire.answer()).code for _ in range(2)] == [200, 200]
    wire.close()


async def test_what_is_sent_ahead_waits_its_turn_and_order_is_kept(http: Running) -> None:
    http.service.hold()
    wire = await http.connect()
    wire.send(request("PUT", "/v1/keys/a", b"1", {}))
    await http.until(lambda: len(http.service.writes) == 1)
    wire.send(request("GET", "/v1/keys/a", None, {}) + request("DELETE", "/v1/keys/a", None, {}))
    wire.send(request("GET", "/v1/keys/a", None, {}))
    http.service.release()
    assert [(await wire.answer()).code for _ in range(4)] == [201, 200, 204, 404]
    wire.close()


async def test_a_flood_sent_ahead_is_read_no_further_than_the_backlog(http: Running) -> None:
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
    assert [(await wire.answer()).code for _ in range(count + 1)] == expected
    wire.close()


async def test_a_client_that_does_not_read_is_not_answered_without_end(http: Running) -> None:
    http.service.apply(Set(b"big", b"v" * 1_000_000))
    wire = await http.connect()
    count = 200
    wire.send(request("GET", "/v1/keys/big", None, {}) * count)
    await http.until(lambda: len(http.service.reads) > 0)
    for _ in range(200):
        await asyncio.sleep(0)
    assert len(http.service.reads) < count
    for _ in range(count):
        assert len((await wire.answer()).body) == 1_000_000
    wire.close()


async def test_a_bug_in_the_service_is_a_500(
    http: Running, monkeypatch: pytest.MonkeyPatch
) -> None:
    def broken(*_: object, **__: object) -> None:
        raise RuntimeError("injected")

    with monkeypatch.context() as patch, structlog.testing.capture_logs() as logs:
        patch.setattr(http.service, "submit", broken)
        answer = await http.send("PUT", "/v1/keys/k", b"1")
    assert (answer.code, answer.problem) == (500, "internal")
    assert [entry["event"] for entry in logs] == ["request failed"]
