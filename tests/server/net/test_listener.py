"""Listeners on uvloop."""

import asyncio
import fcntl
import os
import socket
import sys
import termios
from contextlib import ExitStack, suppress

import pytest
import uvloop

from raftcache.config.limits import Limits
from raftcache.config.memory import FULL_BUFFERS, MIN_POOL_BYTES, UNSENT_BYTES
from tests.support.http.fake_service import FakeService
from tests.support.http.server import http_server


def test_listener_serves_a_burst_and_closes_every_descriptor() -> None:
    async def connect() -> None:
        server = http_server(FakeService())
        address = "127.0.0.1", await server.start("127.0.0.1", 0)
        with ExitStack() as stack:
            stack.callback(server.close)
            for _ in range(100):
                stack.enter_context(socket.create_connection(address))
            for _ in range(200):
                await asyncio.sleep(0)
            assert len(server.connections) == 100
        await asyncio.sleep(0)
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(address)

    uvloop.run(connect())


def test_accepted_connections_have_socket_options() -> None:
    async def connect() -> None:
        server = http_server(FakeService())
        address = "127.0.0.1", await server.start("127.0.0.1", 0)
        with ExitStack() as stack:
            stack.callback(server.close)
            for _ in range(2):
                stack.enter_context(socket.create_connection(address))
            for _ in range(200):
                await asyncio.sleep(0)
            assert len(server.connections) == 2
            for connection in server.connections:
                assert connection.transport is not None
                sock = connection.transport.get_extra_info("socket")
                assert connection.host == "127.0.0.1" and not os.get_blocking(sock.fileno())
                assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)
                assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
                assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) == 300
                assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL) == 100

    uvloop.run(connect())


@pytest.mark.parametrize("keepalive_s", [0, 300])
def test_socket_buffers_of_a_stalled_connection_are_limited(keepalive_s: float) -> None:
    def queued_bytes(sock: socket.socket, request: int) -> int:
        return int.from_bytes(fcntl.ioctl(sock, request, bytes(4)), sys.byteorder)

    def fill(sock: socket.socket) -> None:
        sock.setblocking(False)
        with suppress(BlockingIOError):
            while True:
                sock.send(bytes(1_000_000))

    async def connect() -> None:
        server = http_server(FakeService())
        server.context.tcp_keepalive_s = keepalive_s
        address = "127.0.0.1", await server.start("127.0.0.1", 0)
        with ExitStack() as stack:
            stack.callback(server.close)
            client = stack.enter_context(socket.create_connection(address))
            for _ in range(200):
                await asyncio.sleep(0)
            (connection,) = server.connections
            assert connection.transport is not None
            sock = stack.enter_context(connection.transport.get_extra_info("socket").dup())
            for _ in range(100):  # a fast reader makes the kernel enlarge its buffer
                fill(client)
                sock.recv(10_000_000)
            fill(client)
            fill(sock)
            assert queued_bytes(sock, termios.FIONREAD) <= 128 * 1024
            assert queued_bytes(sock, termios.TIOCOUTQ) <= UNSENT_BYTES + 128 * 1024

    uvloop.run(connect())


def test_connection_beside_many_gets_a_full_buffer_only_for_a_large_request() -> None:
    async def connect() -> None:
        server = http_server(FakeService(), limits=Limits())
        server.context.clients.memory.resize(MIN_POOL_BYTES)
        address = "127.0.0.1", await server.start("127.0.0.1", 0)
        with ExitStack() as stack:
            stack.callback(server.close)
            for count in range(2 * FULL_BUFFERS + 1):
                client = stack.enter_context(socket.create_connection(address))
                while len(server.connections) <= count:
                    await asyncio.sleep(0)
            *_, connection = server.connections
            assert connection.transport is not None
            sock = connection.transport.get_extra_info("socket")
            assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF) == 64 * 1024
            head = b"PUT /v1/keys/k HTTP/1.1\r\nHost: localhost\r\nContent-Length: 300000\r\n\r\n"
            for part in (head, bytes(20_000)):
                client.send(part)
                for _ in range(200):
                    await asyncio.sleep(0)
            assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF) == 128 * 1024

    uvloop.run(connect())


def test_aborted_connection_leaves_no_output_in_the_kernel() -> None:
    async def connect() -> None:
        server = http_server(FakeService())
        address = "127.0.0.1", await server.start("127.0.0.1", 0)
        with ExitStack() as stack:
            stack.callback(server.close)
            client = stack.enter_context(socket.create_connection(address))
            for _ in range(200):
                await asyncio.sleep(0)
            (connection,) = server.connections
            assert connection.transport is not None
            connection.transport.write(bytes(10_000_000))
            connection.abort()
            for _ in range(200):
                await asyncio.sleep(0)
            with pytest.raises(ConnectionResetError):
                while client.recv(1_000_000):
                    pass

    uvloop.run(connect())
