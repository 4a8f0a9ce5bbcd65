"""Large requests wait in their sockets until they fit in the pool, and pipelines are shortened."""

import json
from collections.abc import Callable
from typing import Any, Final
from unittest.mock import MagicMock, patch

import pytest

from jepsen_like.simulation import cluster
from jepsen_like.simulation.cluster import HTTP_PORT, REQUEST_TIMEOUT_S, RESP_PORT
from raftcache.runtime.callbacks import for_each
from raftcache.runtime.tls import RECORD_BYTES
from raftcache.server.net.limits import SMALL_BYTES
from raftcache.server.net.memory_budget import STALL_TICKS, TICK_S
from raftcache.server.net.tls import TlsTransport
from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import Client, front_end
from tests.support.resp.wire import command
from tests.support.server.connections import MEMCACHED_PORT, PLAIN
from tests.support.server.node import NodeConnection, ServedNode

POOL: Final = 4 * 2**20
VALUE: Final = bytes(1_000_000)
WRITE: Final[dict[int, Callable[[bytes], bytes]]] = {
    HTTP_PORT: lambda value: (
        b"PUT /v1/keys/k HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n%b" % (len(value), value)
    ),
    RESP_PORT: lambda value: command("SET", "k", value),
    MEMCACHED_PORT: lambda value: b"set k 0 0 %d\r\n%b\r\n" % (len(value), value),
}
SUCCESS: Final = {HTTP_PORT: b"HTTP/1.1 20", RESP_PORT: b"+OK", MEMCACHED_PORT: b"STORED"}
STALL_S: Final = (STALL_TICKS + 1) * TICK_S


class Sender(NodeConnection):
    """A client whose input stays in the socket while the node has paused reading."""

    paused = False
    unsent = b""

    def pause_reading(self) -> None:
        self.paused = True

    def resume_reading(self) -> None:  # type: ignore[override]
        self.paused = False

    def step(self) -> None:
        if self.unsent and not self.paused:
            size = min(SMALL_BYTES, len(self._connection.get_buffer(-1)))
            chunk = self.unsent[:size]
            self.unsent = self.unsent[size:]
            self.send(chunk)

    def read_socket(self) -> None:
        """Pass on as much as the node reads, as the event loop does. Call this in the node."""
        while self.unsent and not (self.paused or self.closed):
            buffer = self._connection.get_buffer(-1)
            size = min(len(buffer), len(self.unsent))
            buffer[:size] = self.unsent[:size]
            self.unsent = self.unsent[size:]
            self._connection.buffer_updated(size)


@pytest.fixture
def server(monkeypatch: pytest.MonkeyPatch) -> ServedNode:
    monkeypatch.setattr(cluster, "MAX_VALUE_BYTES", len(VALUE))
    sizes = dict.fromkeys(("max_batch_bytes", "max_response_bytes"), len(VALUE))
    return ServedNode(groups=1, max_memory_clients=POOL, **sizes)


def start(server: ServedNode, port: int, data: bytes) -> Sender:
    client = Sender(server, port, "10.0.0.1")
    client.unsent = data
    client.step()
    return client


def finish(server: ServedNode, clients: list[Sender]) -> list[Sender]:
    """Send all input, and return the clients in the order of their replies."""
    order: dict[Sender, None] = {}
    for _ in range(2000):
        for client in clients:
            client.step()
        server.wait(0.01)
        order |= {client: None for client in clients if client.data or client.closed}
        if len(order) == len(clients):
            break
    return [*order]


@pytest.mark.parametrize("port", WRITE)
def test_large_writes_beyond_the_pool_succeed_in_order(server: ServedNode, port: int) -> None:
    clients = [start(server, port, WRITE[port](VALUE)) for _ in range(10)]
    assert finish(server, clients) == clients
    assert all(client.data.startswith(SUCCESS[port]) for client in clients)


@pytest.mark.parametrize("port", WRITE)
def test_slow_sender_delays_no_request_that_fits(server: ServedNode, port: int) -> None:
    slow = start(server, RESP_PORT, WRITE[RESP_PORT](VALUE))
    while len(slow.unsent) > 2 * SMALL_BYTES:
        slow.step()
    for size in (20_000, 300_000, 600_000):
        client = start(server, port, WRITE[port](bytes(size)))
        while client.unsent:
            assert not client.paused
            client.step()
        server.wait(0.1)
        assert client.data.startswith(SUCCESS[port])
    assert not slow.data


@pytest.mark.parametrize("port", WRITE)
def test_wait_behind_a_slow_sender_extends_the_timeout(server: ServedNode, port: int) -> None:
    slow = start(server, RESP_PORT, WRITE[RESP_PORT](VALUE))
    while len(slow.unsent) > 2 * SMALL_BYTES:
        slow.step()
    others = [start(server, port, WRITE[port](VALUE)) for _ in range(5)]
    for _ in range(int(2 * REQUEST_TIMEOUT_S / TICK_S) + 1):
        slow.send(slow.unsent[:1])
        slow.unsent = slow.unsent[1:]
        server.wait(TICK_S)
    assert all(client.paused and not client.data for client in others)
    medium = [start(server, each, WRITE[each](bytes(200_000))) for each in WRITE]
    assert finish(server, medium) and not slow.data
    finish(server, [slow, *others])
    assert slow.data == b"+OK\r\n"
    assert all(client.data.startswith(SUCCESS[port]) for client in others)
    assert all(x.data.startswith(SUCCESS[each]) for x, each in zip(medium, WRITE, strict=True))


def connect(server: ServedNode, port: int, count: int, native: bool = True) -> list[Sender]:
    clients = [Sender(server, port, "10.0.0.1") for _ in range(count)]
    for client in clients:
        client.send(PLAIN[port])
        client.data = b""
        if not native:
            client._connection.fastpath = None
    return clients


def read_sockets(server: ServedNode, clients: list[Sender]) -> None:
    """Read from all clients in one tick."""
    server.run_in_node(for_each, clients, Sender.read_socket)


@pytest.mark.parametrize("port", WRITE)
@pytest.mark.parametrize("native", [True, False], ids=["C", "Python"])
@pytest.mark.parametrize(("size", "depth"), [(200_000, 1), (20_000, 8)])
def test_burst_of_medium_writes_beyond_the_pool_succeeds(
    server: ServedNode, port: int, native: bool, size: int, depth: int
) -> None:
    clients = connect(server, port, 60, native)
    for client in clients:
        client.unsent = WRITE[port](bytes(size)) * depth
    total = sum(len(client.unsent) for client in clients)
    for _ in range(600):
        read_sockets(server, clients)
        unread = sum(len(client.unsent) for client in clients)
        written = sum(client.data.count(SUCCESS[port]) for client in clients)
        assert total - unread - written * size < POOL // 2
        if written == len(clients) * depth:
            break
    assert all(client.data.count(SUCCESS[port]) == depth for client in clients)


@pytest.mark.parametrize(("port", "native"), [*((x, True) for x in WRITE), (RESP_PORT, False)])
def test_medium_writes_in_flight_leave_memory_for_their_copies(
    server: ServedNode, port: int, native: bool
) -> None:
    clients = connect(server, port, 60, native)
    for client in clients:
        client.unsent = WRITE[port](bytes(50_000))
    read_sockets(server, clients)
    assert 0 < 50_000 * sum(not client.unsent for client in clients) <= POOL // 12


def use_tls(client: Sender) -> list[int]:
    """Pass the input on in whole records, without encryption. Return the size of each read."""
    reads = []
    record = bytearray()

    def decrypt(data: bytes, chunks: list[bytes]) -> None:
        reads.append(len(data))
        record.extend(data)
        whole = len(record) - (len(record) % RECORD_BYTES if client.unsent else 0)
        chunks.append(record.take_bytes(whole))

    client._connection = layer = TlsTransport(MagicMock(), client._connection)
    layer._open = True
    layer._decrypt = decrypt
    return reads


@pytest.mark.parametrize("port", WRITE)
def test_tls_clients_are_paused_within_a_record(server: ServedNode, port: int) -> None:
    clients = connect(server, port, 30)
    reads = [use_tls(client) for client in clients]
    rest = WRITE[port](bytes(200_000))
    for _ in range(3):
        for client in clients:
            client.unsent += rest[: 3 * RECORD_BYTES]
        rest = rest[3 * RECORD_BYTES :]
        read_sockets(server, clients)
    assert any(client.paused for client in clients)
    assert max(each.count(1) for each in reads) <= 3


@pytest.mark.parametrize("port", WRITE)
def test_part_of_a_tls_record_is_progress(server: ServedNode, port: int) -> None:
    slow = [start(server, RESP_PORT, WRITE[RESP_PORT](VALUE)) for _ in range(2)]
    for _ in range(900_000 // SMALL_BYTES):
        for each in slow:
            each.step()
    for each in slow:
        use_tls(each)
    waiting = start(server, port, WRITE[port](VALUE))
    for _ in range(3 * STALL_TICKS):
        for each in slow:
            each.send(b"\0")
        server.wait(TICK_S)
    assert waiting.paused
    assert not any(each.data or each.closed for each in slow)


@pytest.mark.parametrize("port", WRITE)
def test_announced_bytes_delay_nobody(server: ServedNode, port: int) -> None:
    *slow, client = connect(server, port, 100)
    for each in slow:
        each.unsent = WRITE[port](bytes(200_000))[:5000]
    client.unsent = WRITE[port](bytes(200_000))
    read_sockets(server, [*slow, client])
    server.wait(0.1)
    assert client.data.startswith(SUCCESS[port])


@pytest.mark.parametrize("port", WRITE)
def test_small_write_never_waits_and_medium_one_outlasts_stalled_ones(
    server: ServedNode, port: int
) -> None:
    stalled = connect(server, RESP_PORT, 10)
    medium, small = connect(server, port, 2)
    for client in stalled:
        client.unsent = WRITE[RESP_PORT](bytes(200_000))[:-10]
    medium.unsent = WRITE[port](bytes(200_000))
    small.unsent = WRITE[port](bytes(6000))
    read_sockets(server, [*stalled, medium, small])
    server.wait(0.1)
    assert small.data.startswith(SUCCESS[port])
    assert medium.paused and not medium.data
    for _ in range(2):
        server.wait(STALL_S)
        read_sockets(server, [medium])
    assert medium.data.startswith(SUCCESS[port])


@pytest.mark.parametrize("port", WRITE)
def test_burst_beyond_the_pool_passes_a_slow_sender(server: ServedNode, port: int) -> None:
    slow = start(server, RESP_PORT, WRITE[RESP_PORT](VALUE))
    clients = connect(server, port, 60)
    requests = {client: WRITE[port](bytes(100_000)) for client in clients}
    for _ in range(1000):
        slow.send(b"\0")
        for client in clients:
            if not client.unsent:  # the socket's buffer is small
                client.unsent = requests[client][:8000]
                requests[client] = requests[client][8000:]
        read_sockets(server, clients)
        if all(client.data for client in clients):
            break
    assert all(client.data.startswith(SUCCESS[port]) for client in clients)
    assert not slow.data


def test_read_ahead_resumes_after_a_short_pipeline_in_a_crowded_node(server: ServedNode) -> None:
    *stalled, client = connect(server, RESP_PORT, 300)
    for each in stalled[:4]:
        each.unsent = WRITE[RESP_PORT](bytes(200_000))[:100]
    first = WRITE[RESP_PORT](bytes(7000))
    last = WRITE[RESP_PORT](bytes(5000))
    read_sockets(server, stalled)
    parts = [first, WRITE[RESP_PORT](b"v") + last[:-1]]
    server.run_in_node(for_each, parts, client._connection.data_received)
    client.unsent = last[-1:]
    for _ in range(4):
        server.wait(STALL_S)
        read_sockets(server, [client])
    assert client.data == b"+OK\r\n" * 3


def test_pipeline_that_cannot_resume_may_use_most_of_the_pool(server: ServedNode) -> None:
    for _ in range(30):
        server.connect(RESP_PORT, command("RPUSH", "l", *[bytes(100)] * 100))
    client = server.connect(RESP_PORT, command("HELLO", "3"), command("CLIENT", "TRACKING", "ON"))
    for count, fits in ((9, True), (30, False)):
        client.data = b""
        client.send(command("LRANGE", "l", "0", "-1") * count)
        server.wait(1)
        assert (client.data.count(b"*3000\r\n") == count) == fits
        assert (b"max_memory_clients" in client.data) != fits


def post(path: bytes, body: bytes) -> bytes:
    head = b"POST %b HTTP/1.1\r\nHost: a\r\nContent-Type: application/json\r\n" % path
    return head + b"Content-Length: %d\r\n\r\n%b" % (len(body), body)


JSON_READS: Final = {
    "batch": post(b"/v1/batch", b'[{"op": "get", "key": "k"}]'),
    "get": post(b"/v1/batch/get", b'{ "keys_base64": ["aw=="] }'),
    "commands": post(b"/v1/commands", b'["GET", "k"]'),
    "listing": b"GET /v1/keys?values=true HTTP/1.1\r\nHost: a\r\n\r\n",
}


@pytest.mark.parametrize("endpoint", JSON_READS)
def test_large_json_responses_wait_until_earlier_ones_are_read(
    server: ServedNode, endpoint: str
) -> None:
    server.connect(RESP_PORT, WRITE[RESP_PORT](VALUE[:900_000]))
    small, *clients = [server.connect(HTTP_PORT) for _ in range(11)]
    for client in clients:
        client.reads = False
        client.send(JSON_READS[endpoint])
    small.send(post(b"/v1/commands", b'["EXISTS", "k"]'))
    assert small.data.endswith(b'{"result":1}')
    for _ in range(100):
        server.wait(0.05)
        assert sum(client.get_write_buffer_size() for client in clients) <= POOL * 3 // 4
        for client in clients:
            client.catch_up()
    assert all(len(client.data) > 900_000 and not client.closed for client in clients)


@pytest.mark.parametrize("endpoint", JSON_READS)
def test_slow_readers_of_json_responses_stay_connected(server: ServedNode, endpoint: str) -> None:
    server.connect(RESP_PORT, WRITE[RESP_PORT](VALUE[:900_000]))
    clients = [server.connect(HTTP_PORT) for _ in range(5)]
    for client in clients:
        client.reads = False
        client.send(JSON_READS[endpoint])
    for _ in range(40):
        server.wait(TICK_S)
        assert sum(client.get_write_buffer_size() for client in clients) <= POOL * 3 // 4
        for client in clients:
            client._unread = max(0, client._unread - 100)
    assert not any(client.closed for client in clients)


def test_own_http_timeout_during_the_wait_names_the_limit(server: ServedNode) -> None:
    for _ in range(9):
        start(server, RESP_PORT, WRITE[RESP_PORT](VALUE))
    request = WRITE[HTTP_PORT](VALUE).replace(b"/k ", b"/k?timeout=100ms ")
    client = start(server, HTTP_PORT, request)
    server.wait(0.2)
    assert client.data.startswith(b"HTTP/1.1 503")
    assert b"max_memory_clients" in client.data


@pytest.mark.parametrize("port", WRITE)
def test_stalled_senders_lose_their_place_and_are_evicted_first(
    server: ServedNode, port: int
) -> None:
    stalled = [start(server, RESP_PORT, WRITE[RESP_PORT](VALUE)[:900_000]) for _ in range(4)]
    for _ in range(100):
        for each in stalled:
            each.step()
        server.wait(STALL_S / 15)
    assert not any(each.unsent for each in stalled)
    client = start(server, port, WRITE[port](VALUE))
    finish(server, [client])
    assert client.data.startswith(SUCCESS[port])
    assert any(b"Client evicted" in each.data for each in stalled)


def test_transactions_beyond_the_pool_are_received_one_at_a_time(server: ServedNode) -> None:
    data = command("MULTI") + command("SET", "k", bytes(10_000)) * 90 + command("EXEC")
    clients = [start(server, RESP_PORT, data) for _ in range(6)]
    for _ in range(200):
        for client in clients:
            client.step()
        server.wait(0.01)
    assert all(b"*90\r\n+OK" in client.data for client in clients)


READS: Final = {
    RESP_PORT: (command("GET", "k"), b"$4000"),
    MEMCACHED_PORT: (b"get k\r\n", b"VALUE k"),
    HTTP_PORT: (b"GET /v1/keys/k HTTP/1.1\r\nHost: a\r\n\r\n", b"200 OK"),
}


@pytest.mark.parametrize("port", READS)
@pytest.mark.parametrize("native", [True, False], ids=["C", "Python"])
def test_pipelines_of_slow_readers_are_shortened(
    server: ServedNode, port: int, native: bool
) -> None:
    server.connect(RESP_PORT, WRITE[RESP_PORT](bytes(4000)))
    request, reply = READS[port]
    clients = [server.connect(port, PLAIN[port]) for _ in range(10)]
    for client in clients:
        client.reads = False
        connection: Any = client._connection
        connection.fastpath = connection.fastpath if native else None
        client.send(request * 500)
    server.wait(TICK_S)
    assert not any(client.closed for client in clients)
    counts = [client.data.count(reply) for client in clients]
    assert min(counts[:6]) > 0  # the others may wait for their turn
    assert sum(counts) * 4000 < POOL


def test_long_pipeline_does_not_wait_for_reads_that_are_stuck() -> None:
    stage = Stage(groups=2, durable=False, native=True)
    stuck = Client(stage, "n1", front_end(stage, "n1", native=True))
    clients = [stuck.another() for _ in range(16)]
    reader = stage.node().replicas[0].reader
    with patch.object(reader, "submit"):
        for client in clients:
            client.send(*[("GET", stage.key_of(0))] * 1000)
        stage.wait(0.01)
        assert 8_000 < stage.node().router.operations < 10_000
        assert stuck.pipeline(*[("GET", stage.key_of(1))] * 1000) == [b"$-1\r\n"] * 1000
        assert not any(client.unread for client in clients)


@pytest.mark.parametrize("port", [MEMCACHED_PORT, HTTP_PORT])
def test_reads_of_many_short_values_across_groups_take_turns(port: int) -> None:
    sizes = dict.fromkeys(("max_batch_bytes", "max_response_bytes"), len(VALUE))
    server = ServedNode(groups=4, max_memory_clients=POOL, **sizes)
    keys = [b"k%d" % n for n in range(200)]
    server.exchange(RESP_PORT, *(command("SET", key, bytes(4000)) for key in keys))
    request = {
        MEMCACHED_PORT: b"get %b\r\n" % b" ".join(keys),
        HTTP_PORT: post(
            b"/v1/batch", json.dumps([{"op": "get", "key": x.decode()} for x in keys]).encode()
        ),
    }[port]
    clients = connect(server, port, 12, native=False)
    for client in clients:
        client.unsent = request
    read_sockets(server, clients)
    server.wait(5)
    assert min(len(client.data) for client in clients) > 800_000, clients[-1].data[:300]
    assert not any(client.closed for client in clients)
