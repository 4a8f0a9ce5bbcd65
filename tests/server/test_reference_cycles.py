"""Requests and closed connections are freed by reference counting.

A node runs the garbage collector rarely, and almost never on old objects (see ``GC_THRESHOLDS``).
"""

import asyncio
import gc
import socket
import weakref
from collections.abc import Iterator
from contextlib import suppress
from functools import partial

import pytest
import uvloop
from aiohttp import web

from raftcache.compat.redis.server.commands.connection import CLIENTS_PER_TICK
from raftcache.compat.redis.server.commands.keyspace.blocking import BlockedCommand
from raftcache.runtime.effects import AsyncioRuntime
from tests.support.cluster.stage import Stage
from tests.support.native.http import HttpClient, create_server
from tests.support.raft.harness import RaftCluster
from tests.support.raft.peers import Net
from tests.support.resp.simulated_client import Client, front_end


@pytest.fixture(autouse=True)
def no_garbage_collection() -> Iterator[None]:
    gc.disable()
    yield
    gc.enable()


def test_follower_read_leaves_no_garbage() -> None:
    c = RaftCluster()
    c.elect("a")
    c.write("a", b"x")
    gc.collect(0)
    read = c["b"].read_local()
    c.until(lambda: read.confirmed is True)
    assert gc.collect(0) == 0


def test_closed_peer_connection_is_freed() -> None:
    net = Net("ab").start_all()
    (link,) = net.peers["a"]._open_links
    stream = weakref.ref(link.stream)
    transport = link._transport
    link.abort()
    net.run(2.0)
    assert transport is not None
    transport.set_protocol(asyncio.Protocol())  # a real transport drops its protocol
    del link
    assert stream() is None


@pytest.mark.parametrize(
    "command",
    [
        *("SET a 1", "SUBSCRIBE a", "BLPOP a 0", "CLIENT TRACKING ON", "MONITOR", "WATCH a"),
        *("FLUSHALL", "CLIENT PAUSE 9000; SET a 1"),
    ],
)
def test_closed_redis_connection_is_freed(command: str) -> None:
    stage = Stage(durable=False, size=1, groups=1)
    server = front_end(stage, "n1")
    client = Client(stage, "n1", server)
    client.send(*(tuple(each.split()) for each in command.split(";")))
    stage.wait(0.1)
    (session,) = server.backend.sessions()
    connection = weakref.ref(session.connection)
    client.close()
    del client
    stage.wait(1.0)
    assert connection() is None
    assert not session.authenticated and not session.user.unrestricted


def test_client_list_omits_connection_that_is_freed_meanwhile() -> None:
    client = Client(Stage(durable=False, size=1, groups=1), "n1")
    others = [client.another() for _ in range(CLIENTS_PER_TICK)]
    client.send(("CLIENT", "LIST"))
    others.pop().close()
    assert client.replies(1)[0].count(b" laddr=") == CLIENTS_PER_TICK


def count_instances(kind: type) -> int:
    return sum(type(each) is kind for each in gc.get_objects(0))


def test_blocking_commands_are_freed() -> None:
    stage = Stage(durable=False, size=1)
    client = Client(stage, "n1")
    before = count_instances(BlockedCommand)
    client.pipeline(
        ("XGROUP", "CREATE", "s", "g", "0", "MKSTREAM"),
        ("XADD", "s", "*", "f", "v"),
        ("XREADGROUP", "GROUP", "g", "c", "BLOCK", "0", "STREAMS", "s", ">"),
        ("RPUSH", stage.key_of(0), "v"),
        ("BLPOP", stage.key_of(0), stage.key_of(1), "0"),
    )
    stage.wait(1.0)
    assert count_instances(BlockedCommand) == before


@pytest.mark.parametrize("message", [b"", b'{"release":true}'])
def test_closed_websocket_is_freed(message: bytes) -> None:
    stage = Stage(durable=False, size=1, groups=1)
    client = HttpClient(stage, create_server(stage, native=False))
    before = count_instances(web.WebSocketResponse)
    upgrade = "Connection: Upgrade", "Upgrade: websocket", "Sec-WebSocket-Version: 13"
    client.send("GET", "/v1/leases", *upgrade, "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==")
    stage.wait(0.1)
    assert count_instances(web.WebSocketResponse) == before + 1
    if message:
        header = bytes([0x81, 0x80 | len(message), 0, 0, 0, 0])
        client.call(client.connection.data_received, header + message)
        stage.wait(0.1)
    client.close()
    del client
    stage.wait(1.0)
    assert count_instances(web.WebSocketResponse) == before


@pytest.mark.parametrize("failure", ["refused", "unknown host", "timeout"])
def test_failed_connection_attempt_is_freed(failure: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """An unreachable peer is dialed several times per second."""

    def fail_lookup(*_: object, **__: object) -> None:
        raise socket.gaierror(socket.EAI_NONAME, "unknown host")

    async def connect(host: str, port: int) -> weakref.ref[object]:
        factory = partial(asyncio.Protocol)  # referenced by the frames in the traceback
        with suppress(OSError):
            await AsyncioRuntime().connect(host, port, factory)
            pytest.fail("the connection succeeded")
        return weakref.ref(factory)

    with socket.socket() as server, socket.socket() as queued:
        server.bind(("127.0.0.1", 0))
        if failure == "unknown host":
            monkeypatch.setattr(socket, "getaddrinfo", fail_lookup)
        elif failure == "timeout":
            monkeypatch.setattr("raftcache.runtime.effects.CONNECT_TIMEOUT_S", 0.01)
            server.listen(0)
            queued.connect(server.getsockname())  # fills the accept queue
        assert uvloop.run(connect(*server.getsockname()))() is None
