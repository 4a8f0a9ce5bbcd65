"""A password guards every port for clients."""

from __future__ import annotations

import pytest

from jepsen_like.simulation.cluster import HTTP_PORT
from tests.support.server.node import PASSWORD, READ, RIGHT, TOKEN, GuardedNode, node

WRONG = [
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


@pytest.mark.parametrize("known", [False, True], ids=["never-said", "said-by-others"])
@pytest.mark.parametrize("port", READ)
def test_nothing_is_told_without_the_password(port: int, known: bool) -> None:
    """Nor the second time, when the node has seen such a client before."""
    there = node(known)
    assert there.ports.keys() == READ.keys(), "these are all ports for clients"
    there.batches.clear()
    for said in WRONG:
        request = READ[port](said)
        assert b"treasure" not in there.answer(port, request, request, request), said
    assert there.batches == []


@pytest.mark.parametrize("known", [False, True], ids=["never-said", "said-by-others"])
@pytest.mark.parametrize("port", READ)
def test_nothing_is_written_without_it(port: int, known: bool) -> None:
    there = node(known)
    there.batches.clear()
    for request in WRITES:
        there.answer(port, request, request, request)
    assert there.batches == []


@pytest.mark.parametrize("port", [port for port in READ if port != HTTP_PORT])
def test_a_web_page_cannot_say_it(port: int) -> None:
    """Or it could have the browsers of people near the cluster guess."""
    page = b"POST / HTTP/1.1\r\nHost: a\r\nOrigin: http://evil.example\r\n\r\n"
    assert b"treasure" not in node(False).answer(port, page + READ[port](RIGHT[port]))


@pytest.mark.parametrize("port", READ)
def test_who_says_it_gets_in(port: int) -> None:
    assert b"treasure" in GuardedNode(known=False).answer(port, READ[port](RIGHT[port]))
