"""HTTP clients get the same answers whether their requests take the way in C or not."""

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
from tests.support.native.http import answers, served, served_client
from tests.support.native.settings import EXAMPLES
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


sent = st.lists(
    st.tuples(
        st.lists(requests(), min_size=1, max_size=3).map(b"".join),
        st.integers(0, 2000),
        st.booleans(),
    ),
    max_size=6,
)
"""What comes in one piece, or cut in two; whether the client waits for answers before the next."""


@settings(deadline=None, max_examples=EXAMPLES)
@given(sent)
def test_the_answers_are_the_same(pieces: list[tuple[bytes, int, bool]]) -> None:
    assert answers(True, pieces) == answers(False, pieces)


@pytest.mark.parametrize(
    ("flags", "shown"),
    [
        (0, None),
        (7, b"7"),
        (STALE - 1, b"4294901759"),
        (STALE, None),
        (STALE + 7, b"7"),
        (PLACEHOLDER, None),
    ],
)
def test_both_ways_show_the_flags_that_a_client_has_stored(flags: int, shown: bytes | None) -> None:
    get = b"GET /v1/keys/marked HTTP/1.1\r\nHost: localhost\r\n\r\n"
    for native in (False, True):
        served(native)[0].write(Set(b"marked", b"v", flags=flags))
        data = served_client(native, [(get, 0, True)] * 2).data
        assert data.endswith(b"\r\n\r\nv")
        assert re.findall(rb"Raftcache-Flags: (\d+)", data) == [shown] * 2 * (shown is not None)


COMMON = {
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


@pytest.mark.parametrize("client", COMMON)
def test_the_front_knows_what_common_clients_send(client: str) -> None:
    stage, server = served(True)
    asyncio._set_running_loop(stage.node("n1").process.loop)
    try:
        connection, transport = server.connection(), Transport()
        connection.connection_made(cast(asyncio.Transport, transport))
        connection.data_received(b"GET /v1/keys/a HTTP/1.1\r\nHost: localhost\r\n\r\n")
    finally:
        asyncio._set_running_loop(None)
    stage.wait(0.1)  # now the host is known
    asyncio._set_running_loop(stage.node("n1").process.loop)
    try:
        connection.data_received(COMMON[client])
        assert connection.waiting == 1
    finally:
        asyncio._set_running_loop(None)
    stage.wait(0.1)
    assert connection.waiting == 0 and transport.data.count(b"HTTP/1.1 ") == 2


def test_long_values_are_written_as_fast_as_the_client_reads() -> None:
    stage, server = served(True)
    loop = stage.node("n1").process.loop
    stage.write(Set(b"long", b"x" * 1_000_000))
    client, connection = SlowReader(), server.connection()
    client.connection = connection
    get = b"GET /v1/keys/long HTTP/1.1\r\nHost: localhost\r\n\r\n"

    def do(function: Callable[..., object], *arguments: object) -> None:
        asyncio._set_running_loop(loop)
        try:
            function(*arguments)
        finally:
            asyncio._set_running_loop(None)

    do(connection.connection_made, client)
    do(connection.data_received, get)  # now the host is known
    stage.until(lambda: client.unread > 0)
    do(client.read)
    do(connection.data_received, get * 20)
    assert connection.waiting
    for _ in range(20):
        stage.until(lambda: client.unread > 0)
        assert client.unread < 2_000_000
        do(client.read)
    assert client.data.count(b"HTTP/1.1 200 OK") == 21
    assert client.data.count(b"x" * 1_000_000) == 21
    do(connection.connection_lost, None)
