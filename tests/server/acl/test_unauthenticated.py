"""Tests that a node with a password rejects unauthenticated clients.

The commands, paths and opcodes are taken from the server's own tables.
"""

import tracemalloc

import pytest
from structlog.testing import capture_logs

from jepsen_like.simulation.cluster import HTTP_PORT, RESP_PORT, SECRET
from raftcache.compat.memcached.connection import COMMANDS
from raftcache.compat.memcached.parser import FRAME
from raftcache.compat.redis.server.dispatch import TABLE
from raftcache.server.http.endpoint import ENDPOINTS
from tests.support.resp.wire import command
from tests.support.server.node import (
    MEMCACHED_PORT,
    PASSWORD,
    READ,
    VALID_CREDENTIALS,
    VALUE,
    ServedNode,
    node,
    open_node,
)

KEY = b"k"


def redis_commands() -> dict[str, bytes]:
    """Return a minimal call of each Redis command and subcommand."""
    calls: dict[str, bytes] = {}
    for name, declared in TABLE.items():
        for subcommand, arity in (declared.subcommands or {"": declared.arity}).items():
            args = [name, *filter(None, [subcommand.encode()])]
            args += [KEY] * (abs(arity) - len(args))
            calls[b" ".join(args).decode()] = command(*args)
    return calls


def http_requests() -> dict[str, bytes]:
    """Return a request for each method and path that requires authentication."""
    calls = {}
    for each in ENDPOINTS:
        path = each.path.replace("{key}", "k").replace("{group}", "0").encode()
        for method in [each.method, "HEAD"][: 1 + (each.method == "GET")]:
            if each.requires_auth:
                calls[f"{method} {each.path}"] = (
                    b"%b %b HTTP/1.1\r\nHost: a\r\nContent-Length: 1\r\n\r\n1"
                    % (method.encode(), path)
                )
    return calls


def memcached_commands() -> dict[str, bytes]:
    """Return a call of each memcached text command and each binary opcode."""
    calls = {
        name.decode(): b" ".join([name, KEY, b"0", b"0", b"1"][: max(2, spec.min_args)])
        + b"\r\n1\r\n"
        for name, spec in COMMANDS.items()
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
"""All possible requests, by port."""
AUTH_ERRORS = {
    HTTP_PORT: (b" 401 ",),
    RESP_PORT: (b"-NOAUTH ", b"-WRONGPASS ", b"-ERR AUTH", b"-NOPROTO", b"-ERR Protocol version"),
    MEMCACHED_PORT: (b"CLIENT_ERROR unauthenticated", b"CLIENT_ERROR auth", b"Auth failure."),
}
NO_AUTH_REQUIRED = ("QUIT", "RESET", "quit", "opcode 7", "opcode 23", "opcode 32")
"""Requests that need no authentication: quitting, resetting and listing SASL mechanisms."""


@pytest.mark.parametrize("port", CALLS)
def test_unauthenticated_requests_are_all_rejected(port: int) -> None:
    server = node(False)
    assert server.ports.keys() == CALLS.keys(), "the test must cover all client ports"
    server.batches.clear()
    for name, call in CALLS[port].items():
        client = server.connect(port, call)
        assert VALUE not in client.data, name
        if name not in NO_AUTH_REQUIRED:
            assert any(error in client.data for error in AUTH_ERRORS[port]), (name, client.data)
        client.disconnect()
    assert server.batches == []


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
"""A failed attempt for each authentication method."""


@pytest.mark.parametrize("method", GUESSES)
def test_wrong_passwords_are_rejected_at_once_and_lock_nobody_out(method: str) -> None:
    server = ServedNode(password=PASSWORD.decode())
    port, guess = GUESSES[method]
    assert all(server.connect(port, guess).data for _ in range(30))
    assert VALUE in server.exchange(port, READ[port](VALID_CREDENTIALS[port]))


LARGE_LENGTH = 60_000
"""Slightly below the maximum value size of simulated clusters."""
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
"""Request prefixes that announce a length before sending the data."""


@pytest.mark.parametrize("case", ANNOUNCED)
def test_announced_lengths_allocate_no_memory(case: str) -> None:
    """This also holds for clients that are allowed to send the data."""
    port, head = ANNOUNCED[case]
    server = open_node()

    def peak(length: int) -> int:
        server.connect(port, head % length).disconnect()  # warm up one-time allocations
        tracemalloc.start()
        try:
            server.connect(port, head % length)
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    assert peak(LARGE_LENGTH) < peak(2) + LARGE_LENGTH / 4


def test_no_reply_contains_a_secret() -> None:
    """This also holds for clients that have authenticated with every method."""
    server = ServedNode(password=PASSWORD.decode())
    outputs: dict[str, bytes] = {}
    with capture_logs() as log:
        authenticated = {
            port: server.connect(port, READ[port](VALID_CREDENTIALS[port])) for port in READ
        }
        authenticated[RESP_PORT].send(command("CONFIG", "SET", "slowlog-log-slower-than", "0"))
        authenticated[RESP_PORT].send(command("HELLO", "3", "AUTH", "default", PASSWORD))
        monitor = server.connect(RESP_PORT, command("AUTH", PASSWORD), command("MONITOR"))
        for port, calls in CALLS.items():
            for name, call in calls.items():
                client = server.connect(
                    port, *[READ[port](VALID_CREDENTIALS[port])][port == HTTP_PORT :]
                )
                client.data = b""
                client.send(
                    call.replace(
                        b"Host: a", b"Host: a\r\nAuthorization: " + VALID_CREDENTIALS[HTTP_PORT]
                    )
                )
                outputs[name] = client.data
                client.disconnect()
        assert monitor.data.count(b"\r\n") > 100
    outputs |= {"monitor": monitor.data, "log": repr(log).encode()}
    for name, reply in outputs.items():
        assert PASSWORD not in reply and SECRET.encode() not in reply, name


@pytest.mark.parametrize("host", [b"a", b"evil.example"])
def test_password_in_url_is_not_echoed(host: bytes) -> None:
    """Some clients put the whole URL in the request line, and no proxy may be there to strip it."""
    server = ServedNode(password="sesame")
    url = b"http://default:sesame@" + host + b"/v1/keys/k"
    reply = server.connect(HTTP_PORT, b"GET " + url + b" HTTP/1.1\r\nHost: a\r\n\r\n").data
    assert b"the URL" in reply and b"sesame" not in reply
