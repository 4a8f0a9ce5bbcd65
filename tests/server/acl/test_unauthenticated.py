"""Strangers get nothing of a node with a password: by every command, path and opcode that there is,
as the code has them."""

from __future__ import annotations

import tracemalloc
from itertools import pairwise

import pytest
from structlog.testing import capture_logs

from jepsen_like.simulation.cluster import HTTP_PORT, RESP_PORT, SECRET
from raftcache.server.acl.throttle import FREE_GUESSES, LONGEST_WAIT_S
from raftcache.server.http.endpoint import ENDPOINTS
from raftcache.server.memcached.connection import COMMANDS
from raftcache.server.memcached.parser import FRAME
from raftcache.server.resp.dispatch import TABLE
from tests.support.resp.wire import command
from tests.support.server.node import (
    MEMCACHED_PORT,
    PASSWORD,
    READ,
    RIGHT,
    VALUE,
    ServedNode,
    node,
    open_node,
)

KEY = b"k"


def redis_commands() -> dict[str, bytes]:
    """Each command, and each of its subcommands, with as many arguments as it needs."""
    calls: dict[str, bytes] = {}
    for name, declared in TABLE.items():
        for subcommand, arity in (declared.subcommands or {"": declared.arity}).items():
            words = [name, *filter(None, [subcommand.encode()])]
            words += [KEY] * (abs(arity) - len(words))
            calls[b" ".join(words).decode()] = command(*words)
    return calls


def http_requests() -> dict[str, bytes]:
    """Each method of each path."""
    calls = {}
    for each in ENDPOINTS:
        path = each.path.replace("{key}", "k").replace("{group}", "0").encode()
        for method in [each.method, "HEAD"][: 1 + (each.method == "GET")]:
            if each.guarded:
                calls[f"{method} {each.path}"] = (
                    b"%b %b HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\n\r\n1"
                    % (method.encode(), path)
                )
    return calls


def memcached_commands() -> dict[str, bytes]:
    """Each command of the text protocol, with and without a value, and each opcode."""
    calls = {
        name.decode(): b" ".join([name, KEY, b"0", b"0", b"1"][: max(2, kind.least)]) + b"\r\n1\r\n"
        for name, kind in COMMANDS.items()
    }
    for opcode in range(0x30):
        extras = bytes(8)
        head = FRAME.pack(0x80, opcode, len(KEY), len(extras), 0, 0, len(extras) + 2, 0, 0)
        calls[f"opcode {opcode}"] = head + extras + KEY + b"1"
    return calls


CALLS = {
    HTTP_PORT: http_requests(),
    RESP_PORT: redis_commands(),
    MEMCACHED_PORT: memcached_commands(),
}
"""For each port all that can be asked there."""
REFUSED = {
    HTTP_PORT: (b" 401 ",),
    RESP_PORT: (b"-NOAUTH ", b"-WRONGPASS ", b"-ERR AUTH", b"-NOPROTO", b"-ERR Protocol version"),
    MEMCACHED_PORT: (b"CLIENT_ERROR unauthenticated", b"CLIENT_ERROR auth", b"Auth failure."),
}
HARMLESS = ("QUIT", "RESET", "quit", "opcode 7", "opcode 23", "opcode 32")
"""What strangers may do: leave, and ask how to say the password."""


@pytest.mark.parametrize("port", CALLS)
def test_strangers_are_refused_whatever_they_ask(port: int) -> None:
    there = node(False)
    assert there.ports.keys() == CALLS.keys(), "these are all ports for clients"
    there.batches.clear()
    for name, call in CALLS[port].items():
        stranger = there.connect(port, call)
        there.wait(LONGEST_WAIT_S)
        assert VALUE not in stranger.data, name
        if name not in HARMLESS:
            assert any(words in stranger.data for words in REFUSED[port]), (name, stranger.data)
        stranger.leave()
    assert there.batches == []


GUESSES = {
    "http": (HTTP_PORT, READ[HTTP_PORT](b"Basic Og==")),
    "auth": (RESP_PORT, command("AUTH", "x")),
    "auth-user": (RESP_PORT, command("AUTH", "default", "x")),
    "hello": (RESP_PORT, command("HELLO", "3", "AUTH", "default", "x")),
    "set": (MEMCACHED_PORT, b"set k 0 0 9\r\ndefault x\r\n"),
    "sasl": (
        MEMCACHED_PORT,
        FRAME.pack(0x80, 0x21, 5, 0, 0, 0, 15, 0, 0) + b"PLAIN\0default\0x",
    ),
}
"""Ways to say a wrong password."""


@pytest.mark.parametrize(("said", "then"), [*pairwise([*GUESSES, next(iter(GUESSES))])])
def test_after_ten_guesses_each_answer_waits(said: str, then: str) -> None:
    """Whichever way they were said, and on new connections, too."""
    there = ServedNode(password=PASSWORD.decode())
    for _ in range(FREE_GUESSES):
        port, guess = GUESSES[said]
        assert there.connect(port, guess).data, "answered at once"
    port, guess = GUESSES[then]
    late = there.connect(port, guess)
    there.wait(0.5)
    assert not late.data
    there.wait(LONGEST_WAIT_S)
    assert late.data
    port = RESP_PORT
    assert VALUE in there.connect(port, READ[port](RIGHT[port])).data, "who knows it does not wait"


MANY = 60_000
"""The longest value in simulated clusters is a little longer."""
ANNOUNCED = {
    "body": (HTTP_PORT, b"PUT /v1/keys/k HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n"),
    "chunk": (
        HTTP_PORT,
        b"PUT /v1/keys/k HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\n\r\n%x\r\n",
    ),
    "arguments": (RESP_PORT, b"*%d\r\n$1\r\na\r\n"),
    "argument": (RESP_PORT, b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$%d\r\n"),
    "value": (MEMCACHED_PORT, b"set k 0 0 %d\r\n"),
    "meta value": (MEMCACHED_PORT, b"ms k %d\r\n"),
}
"""Lengths that a client may say before anything of that length comes."""


@pytest.mark.parametrize("what", ANNOUNCED)
def test_announced_lengths_take_no_memory(what: str) -> None:
    """Not even from those who may send it."""
    port, head = ANNOUNCED[what]
    there = open_node()

    def peak(length: int) -> int:
        there.connect(port, head % length).leave()  # what is made once
        tracemalloc.start()
        try:
            there.connect(port, head % length)
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    assert peak(MANY) < peak(2) + MANY / 4


def test_no_answer_tells_a_secret() -> None:
    """Not even to those who know the password, and have said it in every way."""
    there = ServedNode(password=PASSWORD.decode())
    told: dict[str, bytes] = {}
    with capture_logs() as log:
        known = {port: there.connect(port, READ[port](RIGHT[port])) for port in READ}
        known[RESP_PORT].send(command("CONFIG", "SET", "slowlog-log-slower-than", "0"))
        known[RESP_PORT].send(command("HELLO", "3", "AUTH", "default", PASSWORD))
        monitor = there.connect(RESP_PORT, command("AUTH", PASSWORD), command("MONITOR"))
        for port, calls in CALLS.items():
            for name, call in calls.items():
                client = there.connect(port, *[READ[port](RIGHT[port])][port == HTTP_PORT :])
                client.data = b""
                client.send(
                    call.replace(b"Host: a", b"Host: a\r\nAuthorization: " + RIGHT[HTTP_PORT])
                )
                told[name] = client.data
                client.leave()
        assert monitor.data.count(b"\r\n") > 100
    told |= {"monitor": monitor.data, "log": repr(log).encode()}
    for name, answer in told.items():
        assert PASSWORD not in answer and SECRET.encode() not in answer, name


@pytest.mark.parametrize("host", [b"a", b"evil.example"])
def test_a_password_in_the_url_is_not_said_again(host: bytes) -> None:
    """Some clients put the whole URL into the request line, which no proxy takes it from then."""
    there = ServedNode(password="sesame")
    url = b"http://default:sesame@" + host + b"/v1/keys/k"
    answer = there.connect(HTTP_PORT, b"GET " + url + b" HTTP/1.1\r\nHost: a\r\n\r\n").data
    assert b"the URL" in answer and b"sesame" not in answer
