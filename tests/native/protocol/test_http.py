"""Tests that HTTP responses are identical with and without the fast path."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from typing import cast

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftcache.cache.ops import Set
from raftcache.server.recaching import PLACEHOLDER, STALE
from tests.support.native.http import responses, send_chunks, shared_server
from tests.support.repetitions import EXAMPLES
from tests.support.server.transport import SlowReader, Transport

targets = st.sampled_from(
    [
        "/v1/keys/a",
        "/v1/keys/b",
        "/v1/keys/a%2Fb%00",
        "/v1/keys/%7b%7D",
        "/v1/keys/a%2",
        "/v1/keys/",
        "/v1/keys/a?ttl=9s",
        "/v1/keys/a?ttl=1d",
        "/v1/keys/a?ttl=100",
        "/v1/keys/a?ttl=0",
        "/v1/keys/a?ttl=1.5h",
        "/v1/keys/a?ttl=9x",
        "/v1/keys/a?flags=1",
        "/v1/keys/a?",
        "/v1/keys/a/incr",
        "/v1/keys/" + "k" * 1025,
        "/v1/keys/\xe9",
        "/healthz",
    ]
)
fields = st.lists(
    st.sampled_from(
        [
            "User-Agent: curl/8",
            "Accept: */*",
            "traceparent: 00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
            "Cookie: a=b; c=d",
            "Sec-Fetch-Mode: cors",
            "sec-fetch-site: cross-site",
            "Connection: keep-alive",
            "connection: Keep-Alive",
            "Connection: close",
            "Expect: 100-continue",
            "If-None-Match: *",
            'If-Match: "1"',
            "Idempotency-Key: x",
            "Content-Encoding: gzip",
            "Transfer-Encoding: chunked",
            "Content-Length: 1",
            "X-Empty:",
            "X-Tab:\t a\t",
            "Bad Name: x",
            "X-Folded: a\r\n b",
            "X-High: \xe9",
            "Origin: http://evil.example",
            "Host: other.example.com",
            "Content-Type: text/plain",
            "Content-Location: /",
            "ETag: x",
            "Max-Forwards: 9",
            "Server: x",
            "X-Long: " + "x" * 9000,
        ]
    ),
    max_size=4,
)
methods = st.sampled_from(["GET", "GET", "PUT", "PUT", "HEAD", "DELETE", "get"])


@st.composite
def requests(draw: st.DrawFn) -> bytes:
    method, body = draw(methods), draw(st.sampled_from(["", "value", "x" * 9000]))
    lines = draw(fields)
    if lines and draw(st.integers(0, 9)) == 0:
        lines.append(lines[0].swapcase())
    lines.insert(draw(st.integers(0, len(lines))), "hOsT: localhost:8000")
    if method == "PUT" or draw(st.integers(0, 9)) == 0:
        lines.insert(draw(st.integers(0, len(lines))), f"Content-Length: {len(body)}")
    else:
        body = ""
    version = draw(st.sampled_from(["1.1"] * 9 + ["1.0"]))
    head = f"{method} {draw(targets)} HTTP/{version}\r\n" + "\r\n".join(lines) + "\r\n\r\n"
    return (head + body).encode("latin-1")


client_inputs = st.lists(
    st.tuples(
        st.lists(requests(), min_size=1, max_size=3).map(b"".join),
        st.integers(0, 2000),
        st.booleans(),
    ),
    max_size=6,
)
"""Client input: the bytes, the offset at which to split them, and whether to wait for responses."""


@settings(deadline=None, max_examples=EXAMPLES)
@given(client_inputs)
def test_http_fast_path_responses_match_python(chunks: list[tuple[bytes, int, bool]]) -> None:
    assert responses(True, chunks) == responses(False, chunks)


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        (0, None),
        (7, b"7"),
        (STALE - 1, b"4294901759"),
        (STALE, None),
        (STALE + 7, b"7"),
        (PLACEHOLDER, None),
    ],
)
def test_http_flags_header_matches_stored_flags(flags: int, expected: bytes | None) -> None:
    get = b"GET /v1/keys/marked HTTP/1.1\r\nHost: localhost\r\n\r\n"
    for native in (False, True):
        shared_server(native)[0].write(Set(b"marked", b"v", flags=flags))
        data = send_chunks(native, [(get, 0, True)] * 2).data
        assert data.endswith(b"\r\n\r\nv")
        assert re.findall(rb"Raftcache-Flags: (\d+)", data) == [expected] * 2 * (
            expected is not None
        )


COMMON_REQUESTS = {
    "curl": b"GET /v1/keys/user:1 HTTP/1.1\r\nHost: localhost\r\nUser-Agent: curl/7.88.1\r\n"
    b"Accept: */*\r\n\r\n",
    "node": b"PUT /v1/keys/user:1 HTTP/1.1\r\nhost: localhost\r\nconnection: keep-alive\r\n"
    b"content-type: text/plain;charset=UTF-8\r\naccept: */*\r\naccept-language: *\r\n"
    b"sec-fetch-mode: cors\r\nuser-agent: node\r\naccept-encoding: gzip, deflate\r\n"
    b"content-length: 3\r\n\r\nabc",
    "java": b"GET /v1/keys/user%3A1 HTTP/1.1\r\nContent-Length: 0\r\nHost: localhost\r\n"
    b"User-Agent: Java-http-client/21.0.1\r\n\r\n",
    "traced": b"GET /v1/keys/user:1 HTTP/1.1\r\ntraceparent: 00-0af7-b7ad-01\r\nHost: localhost\r\n"
    b"Cookie: a=b\r\n\r\n",
}


@pytest.mark.parametrize("client", COMMON_REQUESTS)
def test_http_fast_path_handles_common_clients(client: str) -> None:
    stage, server = shared_server(True)
    asyncio._set_running_loop(stage.node("n1").process.loop)
    try:
        connection, transport = server.connection(), Transport()
        connection.connection_made(cast(asyncio.Transport, transport))
        connection.data_received(b"GET /v1/keys/a HTTP/1.1\r\nHost: localhost\r\n\r\n")
    finally:
        asyncio._set_running_loop(None)
    stage.wait(0.1)  # the Host value is now cached
    asyncio._set_running_loop(stage.node("n1").process.loop)
    try:
        connection.data_received(COMMON_REQUESTS[client])
        assert connection.pending_operations == 1
    finally:
        asyncio._set_running_loop(None)
    stage.wait(0.1)
    assert connection.pending_operations == 0 and transport.data.count(b"HTTP/1.1 ") == 2


def test_http_large_values_respect_backpressure() -> None:
    stage, server = shared_server(True)
    loop = stage.node("n1").process.loop
    stage.write(Set(b"long", b"x" * 1_000_000))
    client, connection = SlowReader(), server.connection()
    client.connection = connection
    get = b"GET /v1/keys/long HTTP/1.1\r\nHost: localhost\r\n\r\n"

    def call_in_loop(function: Callable[..., object], *arguments: object) -> None:
        asyncio._set_running_loop(loop)
        try:
            function(*arguments)
        finally:
            asyncio._set_running_loop(None)

    call_in_loop(connection.connection_made, client)
    call_in_loop(connection.data_received, get)  # the Host value is now cached
    stage.until(lambda: client.unread > 0)
    call_in_loop(client.read)
    call_in_loop(connection.data_received, get * 20)
    assert connection.pending_operations
    for _ in range(20):
        stage.until(lambda: client.unread > 0)
        assert client.unread < 2_000_000
        call_in_loop(client.read)
    assert client.data.count(b"HTTP/1.1 200 OK") == 21
    assert client.data.count(b"x" * 1_000_000) == 21
    call_in_loop(connection.connection_lost, None)
