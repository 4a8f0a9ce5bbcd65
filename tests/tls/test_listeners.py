"""Tests of TLS, plaintext and Unix socket listeners on real nodes."""

import asyncio
import contextlib
import json
import os
import re
import socket
import ssl
import stat

import pytest
import redis

from raftcache.common.network_errors import describe_tls_failure
from raftcache.config.settings import PROTOCOLS
from raftcache.testing.ports import HOST
from tests.support.processes.tls import (
    GREETING,
    HELLO,
    MAX_HANDSHAKES,
    PASSWORD,
    TlsCluster,
    can_read_greeting,
    connect_plain,
    http_get,
    read,
)
from tests.support.waiting import WAIT_TIMEOUT_S, wait_until

pytestmark = pytest.mark.integration

VERSIONS = pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
EVERY_PORT = pytest.mark.parametrize("protocol", PROTOCOLS)


@VERSIONS
@EVERY_PORT
def test_every_client_port_supports_tls(
    secured: TlsCluster, protocol: str, version: ssl.TLSVersion
) -> None:
    context = secured.context()
    context.maximum_version = version
    connection = secured.connect(secured.strict.ports[protocol], context)
    assert connection.version() == version.name.replace("_", ".")
    assert can_read_greeting(connection, protocol)


@pytest.mark.filterwarnings("ignore:ssl.TLSVersion")
def test_tls_versions_below_1_2_are_rejected(secured: TlsCluster) -> None:
    context = secured.context()
    context.set_ciphers("ALL:@SECLEVEL=0")
    context.minimum_version = context.maximum_version = ssl.TLSVersion.TLSv1_1
    with pytest.raises(ssl.SSLError, match="ALERT_PROTOCOL_VERSION"):
        secured.connect(secured.other.ports["resp"], context)


@EVERY_PORT
def test_plaintext_and_unix_listeners_coexist_with_tls(secured: TlsCluster, protocol: str) -> None:
    assert can_read_greeting(connect_plain(secured.strict.plain[protocol]), protocol)
    path = secured.strict.unix[protocol]
    connection = socket.socket(socket.AF_UNIX)
    connection.settimeout(WAIT_TIMEOUT_S)
    connection.connect(str(path))
    assert can_read_greeting(connection, protocol)
    assert stat.S_IMODE(path.stat().st_mode) == 0o660


def test_password_is_required_on_unix_socket_and_with_certificate(secured: TlsCluster) -> None:
    path = str(secured.strict.unix["resp"])
    with_certificate = secured.options | {"password": None, "port": secured.strict.ports["resp"]}
    for options in ({"unix_socket_path": path}, with_certificate):
        with pytest.raises(redis.AuthenticationError):
            redis.Redis(HOST, **options, retry=None).get("greeting")
    assert (
        redis.Redis(unix_socket_path=path, password=PASSWORD).client_info()["addr"] == f"{path}:0"
    )


def test_config_get_reports_listeners(secured: TlsCluster) -> None:
    node = secured.strict
    listeners = node.plain["resp"], node.ports["resp"], node.unix["resp"]
    expected = dict(zip(("port", "tls-port", "unixsocket"), map(str, listeners), strict=True))
    assert secured.redis(node).config_get(*expected) == expected


@EVERY_PORT
def test_mixed_port_accepts_tls_and_plaintext(secured: TlsCluster, protocol: str) -> None:
    port = secured.mixed.ports[protocol]
    assert can_read_greeting(connect_plain(port), protocol)
    assert can_read_greeting(secured.connect(port), protocol)


@EVERY_PORT
def test_plaintext_client_on_tls_port_gets_protocol_error(
    secured: TlsCluster, protocol: str
) -> None:
    since = len(secured.other.logged())
    with connect_plain(secured.other.ports[protocol]) as connection:
        connection.sendall(HELLO[protocol])
        reply = read(connection)
    prefixes = {"http": b"HTTP/1.1 400", "resp": b"-ERR", "memcached": b"CLIENT_ERROR"}
    assert reply.startswith(prefixes[protocol]) and b"This port requires TLS" in reply
    assert GREETING not in reply
    secured.other.wait_for_log("the client did not use TLS", since)


@EVERY_PORT
def test_tls_on_plaintext_port_fails_fast_and_is_logged(secured: TlsCluster, protocol: str) -> None:
    with pytest.raises(ssl.SSLError) as raised:
        secured.connect(secured.strict.plain[protocol])
    assert "does not use TLS" in describe_tls_failure(raised.value)
    secured.strict.wait_for_log("TLS is not enabled on this port")


@EVERY_PORT
def test_client_certificate_is_optional_or_required(secured: TlsCluster, protocol: str) -> None:
    no_certificate = secured.context(with_cert=False)
    assert can_read_greeting(
        secured.connect(secured.other.ports[protocol], no_certificate), protocol
    )
    with pytest.raises(ssl.SSLError, match="CERTIFICATE_REQUIRED"):
        can_read_greeting(secured.connect(secured.strict.ports[protocol], no_certificate), protocol)
    secured.strict.wait_for_log("the client did not present a certificate")
    unrequested_certificate = secured.context(secured.foreign.issue("anybody", node=False))
    assert can_read_greeting(
        secured.connect(secured.mixed.ports[protocol], unrequested_certificate), protocol
    )


@VERSIONS
@pytest.mark.parametrize(
    ("kind", "client_error", "logged"),
    [
        ("expired", "has expired", "certificate has expired"),
        ("foreign", "does not trust the CA", "not signed by a trusted CA"),
        ("revoked", "was revoked", "certificate was revoked"),
    ],
)
def test_invalid_client_certificate_is_rejected_with_reason(
    secured: TlsCluster, kind: str, client_error: str, logged: str, version: ssl.TLSVersion
) -> None:
    """This also holds if certificates are optional and the client has already sent a request."""
    node = secured.other
    since = len(secured.other.logged())
    if kind == "expired":
        files = secured.issue(kind, age_days=2)
    elif kind == "foreign":
        files = secured.foreign.issue(kind, node=False)
    else:
        files = secured.certs.issue(kind, node=False)
        secured.certs.revoke(kind)
        node.wait_for_log("file reloaded", since)
    context = secured.context(files)
    context.maximum_version = version
    with pytest.raises(ssl.SSLError) as raised:
        can_read_greeting(secured.connect(node.ports["resp"], context), "resp")
    assert client_error in describe_tls_failure(raised.value)
    node.wait_for_log(logged, since)


@EVERY_PORT
def test_client_certificate_authenticates_its_user(secured: TlsCluster, protocol: str) -> None:
    secured.redis(secured.strict).execute_command(
        *["ACL", "SETUSER", "app", "on", "cert=app", "~*", "+@all"]
    )
    value = os.urandom(50_000).hex().encode()  # above the unauthenticated request limit
    requests = {
        "http": b"PUT /v1/keys/a HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n%b",
        "resp": b"*3\r\n$3\r\nSET\r\n$1\r\na\r\n$%d\r\n%b\r\n",
        "memcached": b"set a 0 0 %d\r\n%b\r\n",
    }
    context = secured.context(secured.certs.issue("app", node=False))
    with secured.connect(secured.strict.ports[protocol], context) as connection:
        connection.sendall(requests[protocol] % (len(value), value))
        assert re.match(rb"HTTP/1.1 20|\+OK|STORED", read(connection, b"\r\n"))
    assert secured.redis(secured.strict).get("a") == value


# -- the transport


def test_tls_delivers_large_values_and_pipelines_in_order(secured: TlsCluster) -> None:
    client = secured.redis(secured.strict)
    value = os.urandom(3_000_000)
    pipeline = client.pipeline(transaction=False).set("long", value)
    for _ in range(5):
        pipeline.get("long").get("greeting")
    assert pipeline.delete("long").execute() == [True, *[value, GREETING] * 5, 1]


def resident_bytes(secured: TlsCluster) -> int:
    with open(f"/proc/{secured.other.process.process.pid}/statm") as file:
        return int(file.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def test_tls_does_not_copy_unread_values_per_client(secured: TlsCluster) -> None:
    client = secured.redis(secured.other)
    node = secured.other
    client.set("long", bytes(4_000_000))

    before = resident_bytes(secured)
    with contextlib.ExitStack() as stack:
        for _ in range(10):
            raw = stack.enter_context(socket.socket())
            raw.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            # shrinks the send buffer too
            raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1000)
            raw.connect((HOST, node.ports["resp"]))
            slow = stack.enter_context(secured.context().wrap_socket(raw, server_hostname=HOST))
            slow.sendall(f'AUTH "{PASSWORD}"\r\nGET long\r\n'.encode())
            read(slow, b"$4000000")
        assert resident_bytes(secured) - before < 20_000_000
    client.delete("long")


@EVERY_PORT
def test_half_closed_tls_client_receives_replies(secured: TlsCluster, protocol: str) -> None:
    """The replies are followed by close_notify, so the client can rule out truncation."""
    with secured.context().wrap_socket(
        connect_plain(secured.other.ports[protocol]),
        server_hostname=HOST,
        suppress_ragged_eofs=False,
    ) as connection:
        connection.sendall(HELLO[protocol])
        socket.socket.shutdown(connection, socket.SHUT_WR)
        assert GREETING in read(connection)


def test_tls_accepts_coalesced_and_fragmented_records(secured: TlsCluster) -> None:
    for step in (1, 1 << 20):
        incoming = ssl.MemoryBIO()
        outgoing = ssl.MemoryBIO()
        client = secured.context().wrap_bio(incoming, outgoing, server_hostname=HOST)
        with connect_plain(secured.strict.ports["resp"]) as connection:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            request_sent = False
            reply = b""
            while GREETING not in reply:
                with contextlib.suppress(ssl.SSLWantReadError):
                    request_sent = request_sent or bool(client.write(HELLO["resp"]))
                    while True:
                        reply += client.read()
                data = outgoing.read()
                for offset in range(0, len(data), step):
                    connection.sendall(data[offset : offset + step])
                if GREETING not in reply:
                    assert incoming.write(connection.recv(65536))


def test_tampered_tls_record_closes_connection(secured: TlsCluster) -> None:
    since = len(secured.other.logged())
    with secured.connect(secured.other.ports["resp"]) as connection:
        socket.socket.sendall(connection, b"\x17\x03\x03\x00\x20" + bytes(32))
        with contextlib.suppress(OSError):
            assert read(connection) == b""
    reason = re.compile("bad record mac|corrupt record")  # depends on the release of OpenSSL
    wait_until(lambda: reason.search(str(secured.other.logged()[since:])), reason.pattern)


@pytest.mark.parametrize("is_established", [False, True])
def test_input_after_an_invalid_record_does_not_reach_other_connections(
    secured: TlsCluster, is_established: bool
) -> None:
    port = secured.other.ports["resp"]
    with secured.connect(port) as bystander:
        with secured.connect(port) if is_established else connect_plain(port) as connection:
            socket.socket.sendall(connection, (b"\x16\x03\x03\x00\x20" + bytes(32)) * 100)
            with contextlib.suppress(OSError):
                read(connection)
        assert can_read_greeting(bystander, "resp")


def test_tls_connections_keep_no_buffers(secured: TlsCluster) -> None:
    request = f'AUTH "{PASSWORD}"\r\nECHO {"x" * 30_000}end\r\n'.encode()
    with contextlib.ExitStack() as stack:
        port = secured.other.ports["resp"]
        connections = [stack.enter_context(secured.connect(port)) for _ in range(200)]
        before = resident_bytes(secured)
        for connection in connections:
            connection.sendall(request)
            read(connection, b"end")
        assert resident_bytes(secured) - before < 20_000 * len(connections)


# -- stalled handshakes


def is_closed(connection: socket.socket) -> bool:
    try:
        return connection.recv(1, socket.MSG_DONTWAIT) == b""
    except BlockingIOError:
        return False
    except ConnectionResetError:
        return True


def test_stalled_handshakes_are_limited_and_do_not_block_clients(secured: TlsCluster) -> None:
    port = secured.other.ports["resp"]
    with contextlib.ExitStack() as stack:
        slow = stack.enter_context(connect_plain(port, "127.0.0.2"))
        stalling = [stack.enter_context(connect_plain(port)) for _ in range(3 * MAX_HANDSHAKES)]
        for each in (slow, *stalling):
            each.sendall(b"\x16\x03\x01")
            each.setblocking(False)
        wait_until(
            lambda: sum(map(is_closed, stalling)) > 2 * MAX_HANDSHAKES,
            "most connections are closed",
        )
        assert can_read_greeting(secured.connect(port), "resp")
        assert not is_closed(slow), (
            "the oldest handshake must survive as the only one from its address"
        )
    secured.other.wait_for_log("max_tls_handshakes")


def test_silent_tls_connections_do_not_block_clients(secured: TlsCluster) -> None:
    client = secured.redis(secured.other)
    port = secured.other.ports["resp"]
    before = client.config_get("maxclients")["maxclients"]
    with contextlib.ExitStack() as stack:
        client.config_set("maxclients", 10)
        stack.callback(client.config_set, "maxclients", before)
        silent = [stack.enter_context(connect_plain(port)) for _ in range(100)]
        for each in silent:
            each.setblocking(False)
        wait_until(lambda: sum(map(is_closed, silent)) > 50, "most connections are closed")
        assert can_read_greeting(secured.connect(port), "resp")


async def test_concurrent_handshakes_all_complete(secured: TlsCluster) -> None:
    context = secured.context()
    port = secured.strict.ports["resp"]

    async def greet() -> None:
        reader, writer = await asyncio.open_connection(HOST, port, ssl=context)
        writer.write(HELLO["resp"])
        await reader.readuntil(GREETING)
        writer.transport.abort()

    async with asyncio.timeout(WAIT_TIMEOUT_S):
        await asyncio.gather(*(greet() for _ in range(MAX_HANDSHAKES - 1)))


def test_handshake_timeout_does_not_affect_idle_plaintext_client(secured: TlsCluster) -> None:
    port = secured.mixed.ports["resp"]
    with connect_plain(port) as idle, connect_plain(port) as stalling:
        stalling.sendall(b"\x16\x03\x01")
        secured.mixed.wait_for_log("tls_handshake_timeout")
        with contextlib.suppress(ConnectionResetError):
            assert read(stalling) == b""
        assert can_read_greeting(idle, "resp")


# -- advertised addresses


def test_cluster_and_sentinel_ports_match_client_transport(secured: TlsCluster) -> None:
    strict = secured.strict
    mixed = secured.mixed
    tls_ports = {node.ports["resp"] for node in (secured.other, strict, mixed)}
    plaintext_ports = {strict.plain["resp"], mixed.ports["resp"]}
    clients = [(secured.redis(node), tls_ports) for node in (strict, mixed)]
    clients += [
        (redis.Redis(HOST, port, password=PASSWORD), plaintext_ports) for port in plaintext_ports
    ]
    for client, ports in clients:
        client.response_callbacks.clear()
        execute = client.execute_command
        assert {node[1] for each in execute("CLUSTER", "SLOTS") for node in each[2:]} == ports
        assert {*map(int, re.findall(rb":(\d+)@", execute("CLUSTER", "NODES")))} == ports
        assert ("tls-port" in str(execute("CLUSTER", "SHARDS"))) == (ports is tls_ports)
        own_port = client.get_connection_kwargs()["port"]
        assert int(execute("SENTINEL", "GET-MASTER-ADDR-BY-NAME", "any")[1]) == own_port
        others = re.findall(r"b'port'[:,] b'(\d+)'", str(execute("SENTINEL", "SENTINELS", "any")))
        assert {*map(int, others)} == ports - {own_port}


def test_moved_port_matches_client_transport(secured: TlsCluster) -> None:
    def moved_to(connection: socket.socket) -> set[int]:
        with connection:
            gets = "".join(f"GET key{number}\r\n" for number in range(100))
            connection.sendall(f'AUTH "{PASSWORD}"\r\nASKING\r\n{gets}QUIT\r\n'.encode())
            return {*map(int, re.findall(rb"-MOVED \d+ [\d.]+:(\d+)", read(connection)))}

    port = secured.mixed.ports["resp"]
    strict = secured.strict
    tls_ports = {secured.other.ports["resp"], strict.ports["resp"]}
    wait_until(
        lambda: moved_to(secured.connect(port)) == tls_ports, "both other nodes lead a group"
    )
    wait_until(
        lambda: moved_to(connect_plain(port)) == {strict.plain["resp"]},
        "MOVED names the plaintext port",
    )


@pytest.mark.parametrize(
    ("path", "field"), [("/v1/cluster", "members"), ("/v1/cluster/overview", "nodes")]
)
def test_advertised_http_urls_match_client_transport(
    secured: TlsCluster, path: str, field: str
) -> None:
    def urls(connection: socket.socket) -> set[str]:
        return {
            x["url"] for x in json.loads(http_get(connection, path).split(b"\r\n\r\n")[1])[field]
        }

    port = secured.mixed.ports["http"]
    assert urls(secured.connect(port)) == set(secured.cluster.urls)
    plain = {f"http://{HOST}:{each}" for each in (port, secured.strict.plain["http"])}
    assert urls(connect_plain(port)) == {secured.other.url, *plain}


def test_plaintext_origin_is_cross_origin_over_tls(secured: TlsCluster) -> None:
    def status(origin: str) -> bytes:
        connection = secured.connect(secured.other.ports["http"])
        return http_get(connection, "/v1/cluster", "Host: localhost", f"Origin: {origin}").split()[
            1
        ]

    assert (status("https://localhost"), status("http://localhost")) == (b"200", b"403")
