"""Tests for connection slots and client memory limits.

Unauthenticated clients must not lock others out, and an operator must always be able to connect.
"""

import pytest

from jepsen_like.simulation.cluster import HTTP_PORT, RESP_PORT
from raftcache.server.http.endpoint import ENDPOINTS
from raftcache.server.net.connection import STALL_TIMEOUT_S
from raftcache.server.net.limits import RESERVED_SLOTS, RESERVED_TICKS
from raftcache.server.net.memory_budget import STALL_TICKS, TICK_S
from raftcache.server.net.output_buffer import ZERO_COPY_BYTES
from tests.support.resp.wire import command
from tests.support.server.node import (
    HIGH_WATER_BYTES,
    MEMCACHED_PORT,
    PASSWORD,
    READ,
    VALID_CREDENTIALS,
    VALUE,
    NodeConnection,
    ServedNode,
)

MAX_CLIENTS = 20
LOGIN_S = 3.0
PROTECTED = [True, False]
DATA_PATHS = {each.path for each in ENDPOINTS if each.accesses_data}
PARTIAL = {
    HTTP_PORT: b"GET /v1/keys/k HT",
    RESP_PORT: b"*2\r\n$3\r\nGET\r\n",
    MEMCACHED_PORT: b"get ",
}
"""A partial request for each port."""
PLAIN = {
    HTTP_PORT: b"GET /v1/keys/k HTTP/1.1\r\nHost: a\r\n\r\n",
    RESP_PORT: command("GET", "k"),
    MEMCACHED_PORT: b"get k\r\n",
}
"""An unauthenticated read of the key for each port."""
TOO_MANY = {
    HTTP_PORT: b"too-many-clients",
    RESP_PORT: b"-ERR max number of clients reached\r\n",
    MEMCACHED_PORT: b"ERROR Too many open connections\r\n",
}


def small(protected: bool) -> ServedNode:
    """Return a node with few connection slots, with or without a password."""
    auth_settings = {"password": PASSWORD.decode(), "login_timeout": LOGIN_S} if protected else {}
    server = ServedNode(max_clients=MAX_CLIENTS, **auth_settings)
    assert server.ports.keys() == READ.keys() == PARTIAL.keys(), (
        "the test must cover all client ports"
    )
    return server


def connect_reader(server: ServedNode, port: int, protected: bool) -> NodeConnection:
    """Connect a client that reads the key, authenticating if necessary."""
    return server.connect(port, READ[port](VALID_CREDENTIALS[port]) if protected else PLAIN[port])


def full_node(protected: bool = False) -> tuple[ServedNode, list[NodeConnection]]:
    """Return a node whose regular slots are all held by established Redis clients, and those
    clients.
    """
    server = small(protected)
    clients = [connect_reader(server, RESP_PORT, protected) for _ in range(MAX_CLIENTS)]
    assert all(VALUE in client.data for client in clients)
    return server, clients


@pytest.mark.parametrize("port", READ)
@pytest.mark.parametrize("protected", PROTECTED, ids=["password", "open"])
def test_unestablished_clients_are_evicted_for_new_ones(port: int, protected: bool) -> None:
    """This holds across ports, for idle connections and partial requests. Established clients
    stay.
    """
    server = small(protected)
    clients = [connect_reader(server, each, protected) for each in READ]
    for number in range(3 * MAX_CLIENTS):
        server.connect(port, *[PARTIAL[port]][: number % 2])
    clients += [connect_reader(server, each, protected) for each in READ]
    assert all(VALUE in client.data for client in clients)
    assert not any(client.closed for client in clients)


@pytest.mark.parametrize("port", READ)
def test_unauthenticated_client_is_closed_after_login_timeout(port: int) -> None:
    """This holds even if slots are free, and regardless of what else the client sends."""
    server = small(protected=True)
    authenticated = connect_reader(server, port, True)
    silent = server.connect(port)
    busy = server.connect(port)
    bad_password = server.connect(port, READ[port](b"?"))
    for _ in range(8):
        server.wait(LOGIN_S / 8)
        busy.send(PLAIN[port])
    server.wait(1.0)
    assert silent.closed and bad_password.closed and busy.closed
    assert not authenticated.closed


def test_login_timeout_excludes_the_wait_for_a_tls_handshake() -> None:
    server = small(protected=True)
    client = server.connect(RESP_PORT)
    delayed = client._connection.server.context.clients.delayed
    delayed.add(client._connection)
    server.wait(3 * LOGIN_S)
    delayed.clear()
    server.wait(LOGIN_S / 2)
    assert not client.closed
    server.wait(LOGIN_S + 1)
    assert client.closed


def test_login_that_waits_for_the_user_table_gets_a_response() -> None:
    server = ServedNode(3, password=PASSWORD.decode(), login_timeout=1, default_timeout=4)
    cluster = server._stage.cluster
    for name in [*cluster.nodes]:
        cluster.crash(name, power=False)
    cluster.start("n1")
    server.wait(0.1)
    server.ports[HTTP_PORT] = cluster.network.listeners("n1")[HTTP_PORT].factory
    client = connect_reader(server, HTTP_PORT, True)
    silent = server.connect(HTTP_PORT)
    server.wait(5.0)
    assert client.data.startswith(b"HTTP/1.1 503") and silent.closed


@pytest.mark.parametrize("port", READ)
def test_idle_clients_stay_without_password(port: int) -> None:
    """Pools open connections before they need them. HTTP has its own timeout."""
    server = small(protected=False)
    silent = server.connect(port)
    server.wait(30.0)
    assert not silent.closed


@pytest.mark.slow
@pytest.mark.parametrize("port", READ)
def test_client_that_stops_reading_is_closed_after_stall_timeout(port: int) -> None:
    """This holds even if it keeps sending."""
    server = small(protected=False)
    server.connect(RESP_PORT, command("SET", "k", bytes(50_000)))
    reads = server.connect(port)
    stalled = server.connect(port)
    stalled.reads = False
    for elapsed_s in range(0, int(STALL_TIMEOUT_S) + 20, 10):
        assert elapsed_s >= STALL_TIMEOUT_S or not stalled.closed
        for client in (reads, stalled):
            client.send(PLAIN[port] * 3)
        server.wait(10.0)
    assert stalled.closed and not reads.closed


def test_unestablished_clients_of_one_address_do_not_evict_others() -> None:
    server = small(protected=True)
    slow = server.connect(RESP_PORT, host="10.0.0.2")
    for _ in range(3 * MAX_CLIENTS):
        server.connect(RESP_PORT, host="10.0.0.1")
    slow.send(READ[RESP_PORT](VALID_CREDENTIALS[RESP_PORT]))
    assert VALUE in slow.data


@pytest.mark.slow
@pytest.mark.parametrize("protected", PROTECTED, ids=["password", "open"])
@pytest.mark.parametrize("path", sorted({each.path for each in ENDPOINTS}))
def test_full_node_serves_administrative_endpoints(path: str, protected: bool) -> None:
    """Data endpoints return 503. Unestablished clients cannot exhaust the reserved slots."""
    server, clients = full_node(protected)
    server.batches.clear()
    for port in READ:
        for _ in range(2 * RESERVED_SLOTS):
            server.connect(port)
    authorization = b"Authorization: %b\r\n" % VALID_CREDENTIALS[HTTP_PORT] if protected else b""
    target = path.replace("{key}", "k").replace("{group}", "0").encode()
    requester = server.connect(
        HTTP_PORT, b"GET %b HTTP/1.1\r\nHost: a\r\n%b\r\n" % (target, authorization)
    )
    assert requester.data[9:12] in ((b"503", b"405") if path in DATA_PATHS else (b"200", b"405"))
    assert server.batches == [], "no key may be accessed"
    assert not any(client.closed for client in clients)


def test_operator_can_list_and_kill_clients_of_full_node() -> None:
    server, clients = full_node()
    idle = [server.connect(RESP_PORT, command("PING")) for _ in range(2 * RESERVED_SLOTS)]
    operator = server.connect(RESP_PORT, command("INFO", "clients"))
    assert b"connected_clients:" in operator.data
    more = [server.connect(RESP_PORT, command("PING")) for _ in range(2 * RESERVED_SLOTS)]
    server.wait((RESERVED_TICKS + 2) * TICK_S)
    assert all(client.closed for client in idle + more)
    operator.data = b""
    operator.send(command("CLIENT", "LIST"))
    assert operator.data.count(b"id=") == MAX_CLIENTS + 1
    operator.send(command("CLIENT", "KILL", "TYPE", "normal"))
    assert all(client.closed for client in clients)
    operator.send(PLAIN[RESP_PORT])
    assert operator.data.endswith(VALUE + b"\r\n")


@pytest.mark.parametrize("port", READ)
def test_client_beyond_max_clients_gets_error(port: int) -> None:
    """The error is sent when it requests a key, or after a delay if it sends nothing."""
    server, clients = full_node()
    silent = server.connect(port)
    requester = server.connect(port, PLAIN[port])
    assert TOO_MANY[port] in requester.data and requester.closed
    server.wait((RESERVED_TICKS + 2) * TICK_S)
    assert TOO_MANY[port] in silent.data and silent.closed
    clients.pop().disconnect()
    assert VALUE in server.connect(port, PLAIN[port]).data


def test_memcached_stats_work_on_full_node() -> None:
    server, _ = full_node()
    assert b"STAT max_connections 20\r\n" in server.connect(MEMCACHED_PORT, b"stats\r\n").data


def assert_admin_requests_work(server: ServedNode) -> None:
    """Assert that the node serves administrative requests."""
    for path in {each.path for each in ENDPOINTS} - DATA_PATHS:
        target = path.replace("{group}", "0").encode()
        reply = server.connect(HTTP_PORT, b"GET %b HTTP/1.1\r\nHost: a\r\n\r\n" % target).data
        assert reply[9:12] in (b"200", b"405") or path == "/readyz", path
    for line in ("INFO all", "CLIENT LIST", "CONFIG GET *", "SLOWLOG GET", "CLUSTER INFO"):
        reply = server.connect(RESP_PORT, command(*line.split())).data
        assert reply[:1] in (b"$", b"*"), line
    assert b"STAT " in server.connect(MEMCACHED_PORT, b"stats\r\n").data


TIGHT = {
    "max_memory_clients": 2**20,
    **dict.fromkeys(("max_batch_bytes", "max_response_bytes"), 500_000),
}
"""Settings with the smallest allowed client memory budget."""


def test_admin_requests_work_when_client_memory_is_exhausted() -> None:
    server = ServedNode(**TIGHT)
    unfinished = command("SET", "k", bytes(50_000))[:-3]
    clients = [server.connect(RESP_PORT, unfinished) for _ in range(30)]
    assert any(client.closed for client in clients), "the clients must exceed the budget"
    assert_admin_requests_work(server)


def test_admin_requests_work_when_operation_queue_is_full() -> None:
    server = ServedNode(size=3, max_queued_operations=10)
    server.isolate()
    server.wait(3.0)
    for _ in range(20):
        server.connect(RESP_PORT, command("SET", "k", "x"))
    assert_admin_requests_work(server)


LONG = bytes(50_000)
UNFINISHED = {
    HTTP_PORT: b"PUT /v1/keys/k?timeout=9s HTTP/1.1\r\nHost: a\r\n"
    b"Content-Length: 50001\r\n\r\n" + LONG,
    RESP_PORT: command("SET", "k", LONG)[:-2],
    MEMCACHED_PORT: b"set k 0 0 50001\r\n" + LONG,
}


@pytest.mark.parametrize("port", READ)
@pytest.mark.parametrize("reads", [True, False], ids=["requests", "replies"])
def test_client_memory_budget_is_enforced_on_every_port(port: int, reads: bool) -> None:
    """The largest clients are evicted, and small ones stay."""
    server = ServedNode(**TIGHT)
    small = [server.connect(each, PLAIN[each]) for each in READ]
    server.connect(RESP_PORT, command("SET", "k", LONG))
    hogs = []
    for _ in range(60):
        hogs.append(server.connect(port))
        hogs[-1].reads = reads
        hogs[-1].send(UNFINISHED[port] if reads else PLAIN[port] * 9)
    server.wait(STALL_TICKS * TICK_S + 0.2)
    info = server.connect(RESP_PORT, command("INFO", "memory")).data
    held = int(info.partition(b"mem_clients_normal:")[2].split()[0])
    limit = TIGHT["max_memory_clients"]
    assert limit / 2 < held <= limit
    assert 0 < sum(hog.closed for hog in hogs) < len(hogs)
    assert not any(client.closed for client in small)


COPIED = {
    HTTP_PORT: b"POST /v1/batch HTTP/1.1\r\nHost: a\r\nContent-Type: application/json\r\n"
    b'Content-Length: 24\r\n\r\n[{"op":"get","key":"k"}]',
    RESP_PORT: command("GETRANGE", "k", "1", "-1") * 9,
    MEMCACHED_PORT: PLAIN[MEMCACHED_PORT] * 15,
}
"""Requests whose replies are private copies: a JSON document, part of a value, and joined short
values.
"""


@pytest.mark.parametrize("port", COPIED)
def test_copied_replies_count_toward_budget_immediately(port: int) -> None:
    """Otherwise thousands of clients that do not read could hold gigabytes within 1 second."""
    server = ServedNode(**TIGHT)
    value = LONG[:ZERO_COPY_BYTES] if port == MEMCACHED_PORT else LONG
    server.connect(RESP_PORT, command("SET", "k", value))
    hogs = []
    for _ in range(30):
        hogs.append(server.connect(port))
        hogs[-1].reads = False
        hogs[-1].send(COPIED[port])
    assert 0 < sum(hog.get_write_buffer_size() for hog in hogs) < TIGHT["max_memory_clients"]
    assert not any(hog.closed for hog in hogs)
    server.wait(2)
    assert any(hog.closed for hog in hogs)


@pytest.mark.parametrize("port", READ)
def test_unauthenticated_clients_are_evicted_first_for_memory(port: int) -> None:
    """They are evicted even before the largest authenticated client."""
    server = ServedNode(**TIGHT, password=PASSWORD.decode())
    client = server.connect(RESP_PORT, command("AUTH", PASSWORD))
    value = bytes(60_000)
    client.send(command("MSET", "a", value, "b", value, "c", value, "d", value)[:-2])
    partial_request = {
        HTTP_PORT: b"GET /v1/keys/k HTTP/1.1\r\nHost: a\r\nX: %b" % (b"x" * 30_000),
        RESP_PORT: command(*[b"x" * 15_000] * 3)[:-2],
        MEMCACHED_PORT: b"set k 0 0 2000\r\n" + b"x" * 1_000,
    }
    for _ in range(50):
        server.connect(port, partial_request[port])
    client.send(b"\r\n")
    assert client.data == b"+OK\r\n+OK\r\n"


@pytest.mark.parametrize("port", COPIED)
def test_client_that_does_not_read_is_not_served_further(port: int) -> None:
    """This includes the C fast path, whose replies would otherwise fill the node's memory."""
    server = ServedNode()
    server.connect(RESP_PORT, command("SET", "k", LONG))
    stalled = server.connect(port)
    stalled.reads = False
    for _ in range(20):
        stalled.send(COPIED[port])
        server.wait(0.05)
    written = len(stalled.data)
    assert written > HIGH_WATER_BYTES
    for _ in range(20):
        stalled.send(PLAIN[port])
        server.wait(0.05)
    assert len(stalled.data) == written
