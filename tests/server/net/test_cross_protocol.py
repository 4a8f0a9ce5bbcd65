"""What speaks another protocol is told so, and none of its lines are run, at any port for clients.

A web page chooses parts of what a browser sends: the target and the body of a request, the session
ticket in a TLS greeting, the user name in a message of WebRTC."""

from __future__ import annotations

import pytest

from jepsen_like.simulation.cluster import HTTP_PORT, RESP_PORT
from tests.support.resp.wire import command
from tests.support.server.node import MEMCACHED_PORT, ServedNode, open_node

LINES = {
    HTTP_PORT: b"\r\n\r\nPUT /v1/keys/k HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\n\r\nx",
    RESP_PORT: b"\r\nSET k x\r\n*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1\r\nx\r\n",
    MEMCACHED_PORT: b"\r\nset k 0 0 1\r\nx\r\n",
}
"""For each port what changes a key, in the middle of something else."""
GREETINGS = {
    "tls": b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",
    "ssl2": b"\x80\x2e\x01\x00\x02\x00\x15\x00\x00\x00\x10",
    "stun": b"\x00\x03\x00\x5c\x21\x12\xa4\x42",
    "ice": b"\x00\x5c\x00\x01\x00\x58\x21\x12\xa4\x42",
    "http2": b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x12\x04\x00\x00\x00\x00\x00",
}
METHODS = (b"GET", b"HEAD", b"POST", b"OPTIONS")
"""A browser asks before it uses any other, by ``OPTIONS``."""
PAGES = [
    b"%b /? HTTP/1.1\r\nHost: a\r\nOrigin: http://x.example\r\nContent-Length: 999\r\n\r\n" % each
    for each in METHODS
]


@pytest.mark.parametrize("port", LINES)
@pytest.mark.parametrize("greeting", [*GREETINGS.values(), *PAGES], ids=lambda sent: repr(sent[:8]))
def test_no_line_of_what_a_browser_sends_is_run(greeting: bytes, port: int) -> None:
    there = open_node()
    assert there.ports.keys() == LINES.keys(), "these are all ports for clients"
    there.batches.clear()
    sent = greeting + LINES[port] * 2
    there.answer(port, sent)
    there.answer(port, *[sent[at : at + 1] for at in range(len(sent))])
    assert there.batches == []


@pytest.mark.parametrize("port", LINES)
def test_tls_is_answered_at_once_and_in_words(port: int) -> None:
    """By the first byte: a client waits for the server's part of the greeting, perhaps for ever."""
    assert b"this port has no TLS" in open_node().answer(port, GREETINGS["tls"][:1])


@pytest.mark.parametrize(
    ("port", "method", "body"),
    [
        (RESP_PORT, b"SET", b"SET /k pwned\r\n"),
        (MEMCACHED_PORT, b"gets", b"set /k 0 0 5\r\npwned\r\n"),
    ],
)
def test_a_page_chooses_no_command_as_its_method(port: int, method: bytes, body: bytes) -> None:
    there = ServedNode()
    page = there.connect(port, method + b" /k HTTP/1.1\r\nHost: a\r\n\r\n" + body)
    there.wait(20.0)
    assert page.closed
    assert there.answer(RESP_PORT, command("GET", "/k")) == b"$-1\r\n"
