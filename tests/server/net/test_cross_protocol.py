"""Tests that input in another protocol gets an error and is never executed, on any client port.

A web page controls parts of what a browser sends: the target and body of a request, the session
ticket in a TLS ClientHello, and the user name in a WebRTC message.
"""

import pytest

from jepsen_like.simulation.cluster import HTTP_PORT, RESP_PORT
from tests.support.resp.wire import command
from tests.support.server.node import MEMCACHED_PORT, ServedNode, open_node

LINES = {
    HTTP_PORT: b"\r\n\r\nPUT /v1/keys/k HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\n\r\nx",
    RESP_PORT: b"\r\nSET k x\r\n*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1\r\nx\r\n",
    MEMCACHED_PORT: b"\r\nset k 0 0 1\r\nx\r\n",
}
"""For each port, a write command embedded in other data."""
PREAMBLES = {
    "tls": b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03",
    "ssl2": b"\x80\x2e\x01\x00\x02\x00\x15\x00\x00\x00\x10",
    "stun": b"\x00\x03\x00\x5c\x21\x12\xa4\x42",
    "ice": b"\x00\x5c\x00\x01\x00\x58\x21\x12\xa4\x42",
    "http2": b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x12\x04\x00\x00\x00\x00\x00",
}
METHODS = (b"GET", b"HEAD", b"POST", b"OPTIONS")
"""Methods that a browser sends without a CORS preflight, and the preflight itself."""
PAGES = [
    b"%b /? HTTP/1.1\r\nHost: a\r\nOrigin: http://x.example\r\nContent-Length: 999\r\n\r\n" % each
    for each in METHODS
]


@pytest.mark.slow
@pytest.mark.parametrize("port", LINES)
@pytest.mark.parametrize("preamble", [*PREAMBLES.values(), *PAGES], ids=lambda sent: repr(sent[:8]))
def test_browser_input_is_never_executed(preamble: bytes, port: int) -> None:
    server = open_node()
    assert server.ports.keys() == LINES.keys(), "the test must cover all client ports"
    server.batches.clear()
    sent = preamble + LINES[port] * 2
    server.exchange(port, sent)
    server.exchange(port, *[sent[offset : offset + 1] for offset in range(len(sent))])
    assert server.batches == []


@pytest.mark.parametrize("port", LINES)
def test_tls_handshake_gets_immediate_plaintext_error(port: int) -> None:
    """The first byte must suffice, because the client may wait forever for a ServerHello."""
    assert b"TLS is not enabled on this port" in open_node().exchange(port, PREAMBLES["tls"][:1])


@pytest.mark.parametrize(
    ("port", "method", "body"),
    [
        (RESP_PORT, b"SET", b"SET /k pwned\r\n"),
        (MEMCACHED_PORT, b"gets", b"set /k 0 0 5\r\npwned\r\n"),
    ],
)
def test_http_method_is_not_executed_as_command(port: int, method: bytes, body: bytes) -> None:
    server = ServedNode()
    page = server.connect(port, method + b" /k HTTP/1.1\r\nHost: a\r\n\r\n" + body)
    server.wait(20.0)
    assert page.closed
    assert server.exchange(RESP_PORT, command("GET", "/k")) == b"$-1\r\n"
