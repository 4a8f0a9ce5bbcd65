"""Tests that a password protects every client protocol."""

import pytest

from jepsen_like.simulation.cluster import HTTP_PORT
from tests.support.server.node import PASSWORD, READ, TOKEN, VALID_CREDENTIALS, PasswordNode, node

INVALID = [
    b"",
    b" ",
    b"\0",
    b":",
    b"None",
    b"default",
    b"default ",
    b"default:",
    PASSWORD[:-1],
    PASSWORD + b" ",
    b"Basic",
    b"Basic ",
    b"Basic Og==",
    b"Basic " + TOKEN[:-4],
    b"Bearer " + TOKEN,
    b"nobody " + PASSWORD,
]
WRITES = [
    b"PUT /v1/keys/k HTTP/1.1\r\nHost: a\r\nAuthorization:\r\nContent-Length: 1\r\n\r\nx",
    b"POST /v1/flush HTTP/1.1\r\nHost: a\r\n\r\n",
    b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$1\r\nx\r\n",
    b"FLUSHALL\r\n",
    b"set k 0 0 1\r\nx\r\n",
    b"flush_all\r\n",
]


@pytest.mark.slow
@pytest.mark.parametrize("warm", [False, True], ids=["cold", "warm"])
@pytest.mark.parametrize("port", READ)
def test_password_is_required_for_reads(port: int, warm: bool) -> None:
    """Repeated attempts also fail, when the node may have cached state from the first."""
    server = node(warm)
    assert server.ports.keys() == READ.keys(), "the test must cover all client ports"
    server.batches.clear()
    for credentials in INVALID:
        request = READ[port](credentials)
        assert b"treasure" not in server.exchange(port, request, request, request), credentials
    assert server.batches == []


@pytest.mark.parametrize("warm", [False, True], ids=["cold", "warm"])
@pytest.mark.parametrize("port", READ)
def test_password_is_required_for_writes(port: int, warm: bool) -> None:
    server = node(warm)
    server.batches.clear()
    for request in WRITES:
        server.exchange(port, request, request, request)
    assert server.batches == []


@pytest.mark.parametrize("port", [port for port in READ if port != HTTP_PORT])
def test_password_cannot_be_sent_by_a_web_page(port: int) -> None:
    """Otherwise a page could make browsers near the cluster guess passwords."""
    page = b"POST / HTTP/1.1\r\nHost: a\r\nOrigin: http://evil.example\r\n\r\n"
    assert b"treasure" not in node(False).exchange(port, page + READ[port](VALID_CREDENTIALS[port]))


@pytest.mark.parametrize("port", READ)
def test_password_grants_access(port: int) -> None:
    assert b"treasure" in PasswordNode(warm=False).exchange(
        port, READ[port](VALID_CREDENTIALS[port])
    )
