"""The order in which new connections are served, on real sockets and with a manual clock."""

import asyncio
import errno
import select
import socket
import struct
import sys
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack
from typing import Any
from unittest.mock import MagicMock, patch

import pytest

from raftcache.runtime.effects import AsyncioRuntime
from raftcache.server.net import accept_queue
from raftcache.server.net.accept_queue import (
    MAX_FLOOD_WAIT_S,
    MAX_HELLO_BYTES,
    MAX_TURN_S,
    MAX_TURNS,
    MAX_WAIT_S,
    AcceptQueue,
)
from raftcache.server.net.limits import (
    CONGESTED_TICKS,
    MIN_DEPARTURES,
    RESERVED_SLOTS,
    ConnectionLimiter,
)

FLOOD = "127.9.9.9"


class Port(ExitStack):
    """A listening socket whose turns and timers run only on request."""

    def __init__(self, family: int, *, tls_only: bool = False) -> None:
        super().__init__()
        self.now = self.request_age_s = 0.0
        self.served = list[int]()
        self.turns = deque[Callable[[], None]]()
        self.timers = list[tuple[Any, ...]]()
        runtime: Any = AsyncioRuntime()
        self.callback(runtime.close)
        runtime.now = lambda: self.now
        runtime.call_later = self._call_later
        runtime.tick.defer = self.turns.append
        self.clients = ConnectionLimiter()
        self.clients.congestion.queues.append(lambda: self.request_age_s)
        self.listener = socket.socket(family)
        self._count = 0
        self.listener.bind(("127.0.0.1", 0) if family == socket.AF_INET else "")
        self.backlogged = set[str]()
        tls = MagicMock(schedule=self.turns.append, is_backlogged=self.backlogged.__contains__)
        self.stalling = tls.stalling_networks.return_value = []
        self.queue = AcceptQueue(
            runtime,
            self.clients,
            self.listener,
            lambda: Reader(self.served),
            tls if tls_only else None,
        )

    def _call_later(self, _delay_s: float, *call: Any) -> MagicMock:
        self.timers.append(call)
        return MagicMock()

    async def connect(self, count: int, source: str = "", size: int = 1) -> list[socket.socket]:
        """Connect clients, each of which sends its number."""
        sockets = [self.enter_context(socket.socket(self.listener.family)) for _ in range(count)]
        for sock in sockets:
            if source:
                sock.bind((source, 0))
            sock.connect(self.listener.getsockname())
            sock.send(b"%*d" % (size, self._count))
            self._count += 1
        await settle()
        return sockets

    async def serve(self, turns: int = 1000) -> list[int]:
        """Run the timers once, and then the turns. Return all clients that were served."""
        timers, self.timers = self.timers, []
        for function, *args in timers:
            function(*args)
        await settle()
        for _ in range(turns):
            if self.turns:
                self.turns.popleft()()
                await settle()
        return self.served


class Reader(asyncio.Protocol):
    def __init__(self, served: list[int]) -> None:
        self._served = served

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        self._served.append(int(data))
        self._transport.close()


async def settle() -> None:
    for _ in range(8):
        await asyncio.sleep(0)


@pytest.fixture(params=[socket.AF_INET, socket.AF_UNIX], ids=["tcp", "unix"])
async def port(request: pytest.FixtureRequest) -> AsyncIterator[Port]:
    with Port(request.param) as port:
        yield port
        port.queue.close()
        assert port.clients.waiting == 0


@pytest.fixture
async def tcp() -> AsyncIterator[Port]:
    if sys.platform != "linux":
        pytest.skip("needs several loopback addresses")
    with Port(socket.AF_INET) as port:
        yield port
        port.queue.close()


async def test_connections_are_served_in_order_even_if_half_closed(port: Port) -> None:
    for sock in await port.connect(50):
        sock.shutdown(socket.SHUT_WR)
    assert port.clients.waiting == 50 and len(port.turns) == MAX_TURNS
    assert await port.serve() == [*range(50)]


async def test_overload_prefers_newest_and_serves_all_patient_clients(port: Port) -> None:
    await port.connect(10)
    port.now += 60
    assert await port.serve() == [9, 8, 7, 0, 6, 5, 4, 1, 3, 2]
    for sock in await port.connect(2):
        sock.shutdown(socket.SHUT_WR)
    assert (await port.serve())[10:] == [10, 11], "the overload ends with the queue"


@pytest.mark.parametrize("resets", [False, True])
async def test_request_is_not_read_after_its_retry(port: Port, resets: bool) -> None:
    (old,) = await port.connect(1)
    port.now += MAX_WAIT_S
    first_attempt, _retry = await port.connect(2)
    for sock in old, first_attempt:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", resets, 0))
        sock.close()
    assert await port.serve() == [2]


async def test_departed_clients_are_closed_without_a_turn(port: Port) -> None:
    sockets = await port.connect(20)
    port.now += MAX_WAIT_S
    await port.serve(turns=1)
    for sock in sockets:
        sock.close()
    await port.connect(1)
    assert port.clients.waiting == 1


async def test_connections_beyond_free_slots_wait_in_the_kernel(port: Port) -> None:
    port.clients.max_clients = 40
    await port.connect(70)
    assert port.clients.waiting == 40
    await port.serve()
    assert sorted(await port.serve()) == [*range(70)]


async def test_connections_beyond_the_unread_input_wait_in_the_kernel(port: Port) -> None:
    with patch.object(accept_queue, "MAX_UNREAD_BYTES", 6):
        await port.connect(10)
        assert port.clients.waiting == 6
        await port.serve()
        assert await port.serve() == [*range(10)]


async def test_networks_take_turns_in_overload(tcp: Port) -> None:
    await tcp.connect(10, FLOOD)
    await tcp.connect(3, "127.0.0.2")
    await tcp.connect(10, FLOOD)
    tcp.now += MAX_WAIT_S
    assert await tcp.serve(turns=7) == [12, 22, 11, 0, 10, 21, 20]


async def test_overload_prefers_newest_if_each_client_has_its_own_address(tcp: Port) -> None:
    sockets = [(await tcp.connect(1, f"127.0.1.{host}"))[0] for host in range(1, 11)]
    tcp.now += MAX_WAIT_S
    assert await tcp.serve(turns=2) == [9, 8]
    sockets[3].close()
    await tcp.connect(1, "127.0.1.4")
    assert await tcp.serve(turns=3) == [9, 8, 10, 0, 7]


@pytest.mark.parametrize(("max_clients", "unread_bytes"), [(40, 1000), (50, 70)])
async def test_flood_loses_only_connections_that_have_waited(
    tcp: Port, max_clients: int, unread_bytes: int
) -> None:
    tcp.clients.max_clients = max_clients
    with patch.object(accept_queue, "MAX_UNREAD_BYTES", unread_bytes):
        await tcp.connect(70, FLOOD)
        await tcp.connect(1)
        await tcp.serve(turns=15)
        tcp.now += MAX_FLOOD_WAIT_S - 0.1
        await tcp.serve(turns=0)
        await tcp.serve(turns=2)
        assert 70 not in tcp.served
        tcp.now += 0.1
        await tcp.serve(turns=0)
        assert 70 in await tcp.serve(turns=2)


async def test_flood_is_shed_behind_a_patient_client(tcp: Port) -> None:
    tcp.clients.max_clients = 40
    await tcp.connect(1, "127.0.0.2")
    await tcp.connect(45, FLOOD)
    await tcp.serve(turns=2)  # neither turn is for the oldest connection
    await tcp.connect(1, "127.0.0.3")
    await tcp.serve(turns=0)
    tcp.now += MAX_FLOOD_WAIT_S
    await tcp.serve(turns=0)
    assert 46 in await tcp.serve(turns=1)


@pytest.mark.skipif(sys.platform != "linux", reason="needs several loopback addresses")
@pytest.mark.parametrize("size", [MAX_HELLO_BYTES, MAX_HELLO_BYTES + 1])
async def test_input_of_handshakes_does_not_block_the_backlog(size: int) -> None:
    limit = patch.object(accept_queue, "MAX_UNREAD_BYTES", 10 * MAX_HELLO_BYTES)
    with limit, Port(socket.AF_INET, tls_only=True) as port:
        await port.connect(18, FLOOD, size)
        await port.connect(1)
        port.now += MAX_FLOOD_WAIT_S
        assert await port.serve(turns=1) == [18]
        assert (len(await port.serve()) == 19) == (size <= MAX_HELLO_BYTES)
        port.queue.close()


@pytest.mark.skipif(sys.platform != "linux", reason="needs several loopback addresses")
async def test_network_with_waiting_handshakes_stays_in_the_queue() -> None:
    with Port(socket.AF_INET, tls_only=True) as port:
        port.backlogged.add(FLOOD)
        await port.connect(5, FLOOD)
        await port.connect(1)
        port.now += MAX_WAIT_S
        assert await port.serve() == [5]
        port.backlogged.clear()
        assert sorted(await port.serve()) == [*range(6)]
        port.queue.close()


@pytest.mark.skipif(sys.platform != "linux", reason="needs several loopback addresses")
async def test_network_with_unanswered_handshakes_does_not_block_the_backlog() -> None:
    with Port(socket.AF_INET, tls_only=True) as port:
        port.clients.max_clients = 60
        await port.connect(50, "127.9.9.8")
        await port.connect(50, FLOOD)
        await port.connect(1)
        port.stalling += ["127.9.9.8", FLOOD]
        assert await port.serve(turns=1) == [100]
        port.queue.close()


async def test_flood_is_shed_before_the_backlog_overflows() -> None:
    if sys.platform != "linux":
        pytest.skip("needs TCP_INFO")
    with patch.object(accept_queue, "BACKLOG", 16), Port(socket.AF_INET) as port:
        port.clients.max_clients = 40
        for _ in range(5):
            await port.connect(10, FLOOD)
        await port.serve(turns=1)
        for _ in range(30):
            await port.connect(1, FLOOD)
            await port.serve(turns=0)
        assert AsyncioRuntime.backlog_usage(MagicMock(), port.listener) == 13 / 16
        port.queue.close()


async def test_silence_includes_the_wait_in_the_kernel(tcp: Port) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        client = tcp.enter_context(socket.create_connection(listener.getsockname()))
        await asyncio.sleep(0.1)
        client.send(b"a client cannot reset it")
        accepted = tcp.enter_context(listener.accept()[0])
    assert AsyncioRuntime.silence_s(MagicMock(), accepted) >= 0.05


@pytest.mark.parametrize("limit", ["slots", "unread input"])
async def test_burst_of_max_clients_is_served_after_any_wait(tcp: Port, limit: str) -> None:
    tcp.clients.max_clients = 80
    for _ in range(40 if limit == "slots" else 0):
        tcp.clients.acquire(MagicMock(host="10.0.0.1"))
    with patch.object(accept_queue, "MAX_UNREAD_BYTES", 1000 if limit == "slots" else 20):
        await tcp.connect(80, "127.0.0.2")
        await tcp.connect(5)
        for _ in range(85):
            tcp.now += 60
            await tcp.serve(turns=1)
    assert sorted(tcp.served) == [*range(85)]


async def test_oldest_are_closed_if_another_port_takes_their_slots(port: Port) -> None:
    await port.connect(RESERVED_SLOTS + 5)
    for _ in range(accept_queue.MAX_EXCESS):
        port.clients.acquire(MagicMock(host="10.0.0.1"))
    port.clients.max_clients = 1
    assert await port.serve() == [*range(5, RESERVED_SLOTS + 5)]


async def test_lack_of_descriptors_pauses_accepting(port: Port) -> None:
    with patch.object(socket.socket, "accept", side_effect=OSError(errno.EMFILE, "")) as accept:
        await port.connect(2)
    accept.assert_called_once()
    assert await port.serve() == [0, 1]


async def test_close_disconnects_waiting_clients() -> None:
    with Port(socket.AF_INET) as port:
        sockets = await port.connect(1)
        port.queue.close()
        assert select.select(sockets, [], [], 10)[0] and await port.serve() == []


@pytest.mark.parametrize("end", ["requests finish", "time limit", "congestion ends"])
async def test_turns_wait_for_earlier_requests_in_congestion(port: Port, end: str) -> None:
    congestion = port.clients.congestion
    port.request_age_s = 5.0
    congestion.departures = MIN_DEPARTURES
    congestion.on_tick()
    await port.connect(MAX_TURNS)
    for _ in range(2):
        assert len(await port.serve()) == MAX_TURNS // 2
        port.now += 0.2
    if end == "requests finish":
        port.request_age_s = 0.3
    elif end == "time limit":
        port.now += MAX_TURN_S
    else:
        for _ in range(CONGESTED_TICKS):
            congestion.on_tick()
    assert len(await port.serve()) == MAX_TURNS


async def test_lasting_congestion_leaves_one_turn(port: Port) -> None:
    congestion = port.clients.congestion
    port.request_age_s = 5.0
    for _ in range(10):
        congestion.departures = MIN_DEPARTURES
        congestion.on_tick()
    await port.connect(MAX_TURNS)
    assert len(await port.serve()) == 1
    for _ in range(CONGESTED_TICKS):
        congestion.on_tick()
    assert congestion.pace == 1


@pytest.mark.parametrize(("departures", "age_s"), [(MIN_DEPARTURES - 1, 5.0), (1000, 0.4)])
async def test_slow_requests_or_departures_alone_delay_nobody(
    port: Port, departures: int, age_s: float
) -> None:
    port.request_age_s = age_s
    for _ in range(2):
        port.clients.congestion.departures += departures
        port.clients.congestion.on_tick()
    await port.connect(2 * MAX_TURNS)
    assert len(await port.serve()) == 2 * MAX_TURNS
