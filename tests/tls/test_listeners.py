"""Clients over TLS, beside it, and at Unix sockets: at real nodes."""

from __future__ import annotations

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

from raftcache.config.settings import PROTOCOLS
from raftcache.runtime.tls import why_failed
from raftcache.testing.ports import HOST
from tests.support.processes.tls import (
    GREETING,
    HELLO,
    MOST_HANDSHAKES,
    PASSWORD,
    Secured,
    ask,
    greeted,
    plainly,
    read,
)
from tests.support.waiting import LIMIT_S, until

pytestmark = pytest.mark.integration

VERSIONS = pytest.mark.parametrize("version", [ssl.TLSVersion.TLSv1_2, ssl.TLSVersion.TLSv1_3])
EVERY_PORT = pytest.mark.parametrize("protocol", PROTOCOLS)


@VERSIONS
@EVERY_PORT
def test_every_port_speaks_tls(secured: Secured, protocol: str, version: ssl.TLSVersion) -> None:
    context = secured.context()
    context.maximum_version = version
    connection = secured.connect(secured.strict.ports[protocol], context)
    assert connection.version() == version.name.replace("_", ".")
    assert greeted(connection, protocol)


@pytest.mark.filterwarnings("ignore:ssl.TLSVersion")
def test_older_versions_of_tls_are_refused(secured: Secured) -> None:
    context = secured.context()
    context.set_ciphers("ALL:@SECLEVEL=0")
    context.minimum_version = context.maximum_version = ssl.TLSVersion.TLSv1_1
    with pytest.raises(ssl.SSLError, match="ALERT_PROTOCOL_VERSION"):
        secured.connect(secured.other.ports["resp"], context)


@EVERY_PORT
def test_plain_ports_and_unix_sockets_stand_beside_tls(secured: Secured, protocol: str) -> None:
    assert greeted(plainly(secured.strict.plain[protocol]), protocol)
    path, connection = secured.strict.unix[protocol], socket.socket(socket.AF_UNIX)
    connection.settimeout(LIMIT_S)
    connection.connect(str(path))
    assert greeted(connection, protocol)
    assert stat.S_IMODE(path.stat().st_mode) == 0o660


def test_the_password_is_needed_at_a_unix_socket_and_with_a_certificate(secured: Secured) -> None:
    path = str(secured.strict.unix["resp"])
    with_certificate = secured.options | {"password": None, "port": secured.strict.ports["resp"]}
    for options in ({"unix_socket_path": path}, with_certificate):
        with pytest.raises(redis.AuthenticationError):
            redis.Redis(HOST, **options, retry=None).get("greeting")
    assert (
        redis.Redis(unix_socket_path=path, password=PASSWORD).client_info()["addr"] == f"{path}:0"
    )


def test_config_get_tells_where_a_node_listens(secured: Secured) -> None:
    node = secured.strict
    places = node.plain["resp"], node.ports["resp"], node.unix["resp"]
    wanted = dict(zip(("port", "tls-port", "unixsocket"), map(str, places), strict=True))
    assert secured.redis(node).config_get(*wanted) == wanted


@EVERY_PORT
def test_one_port_serves_both_while_clients_change_over(secured: Secured, protocol: str) -> None:
    port = secured.mixed.ports[protocol]
    assert greeted(plainly(port), protocol)
    assert greeted(secured.connect(port), protocol)


@EVERY_PORT
def test_a_client_without_tls_is_told_so_in_its_protocol(secured: Secured, protocol: str) -> None:
    since = len(secured.other.logged())
    with plainly(secured.other.ports[protocol]) as connection:
        connection.sendall(HELLO[protocol])
        answer = read(connection)
    begins = {"http": b"HTTP/1.1 400", "resp": b"-ERR", "memcached": b"CLIENT_ERROR"}
    assert answer.startswith(begins[protocol]) and b"This port speaks TLS" in answer
    assert GREETING not in answer
    secured.other.logs("the client does not speak TLS", since)


@EVERY_PORT
def test_tls_at_a_plain_port_fails_at_once_and_is_logged(secured: Secured, protocol: str) -> None:
    with pytest.raises(ssl.SSLError) as raised:
        secured.connect(secured.strict.plain[protocol])
    assert "does not speak TLS" in why_failed(raised.value)
    secured.strict.logs("this port has no TLS")


@EVERY_PORT
def test_certificates_of_clients_are_optional_or_needed(secured: Secured, protocol: str) -> None:
    none = secured.context(shown=False)
    assert greeted(secured.connect(secured.other.ports[protocol], none), protocol)
    with pytest.raises(ssl.SSLError, match="CERTIFICATE_REQUIRED"):
        greeted(secured.connect(secured.strict.ports[protocol], none), protocol)
    secured.strict.logs("the client has shown no certificate")
    unasked = secured.context(secured.foreign.issue("anybody", node=False))
    assert greeted(secured.connect(secured.mixed.ports[protocol], unasked), protocol)


@VERSIONS
@pytest.mark.parametrize(
    ("kind", "told", "logged"),
    [
        ("expired", "has expired", "certificate has expired"),
        ("foreign", "does not trust the CA", "not from a CA that is trusted here"),
        ("revoked", "was revoked", "certificate was revoked"),
    ],
)
def test_wrong_certificates_are_refused_in_plain_words(
    secured: Secured, kind: str, told: str, logged: str, version: ssl.TLSVersion
) -> None:
    """Also where showing one is optional, and to a client that has sent its request already."""
    node, since = secured.other, len(secured.other.logged())
    if kind == "expired":
        files = secured.issue(kind, age_days=2)
    elif kind == "foreign":
        files = secured.foreign.issue(kind, node=False)
    else:
        files = secured.certs.issue(kind, node=False)
        secured.certs.revoke(kind)
        node.logs("file reloaded", since)
    context = secured.context(files)
    context.maximum_version = version
    with pytest.raises(ssl.SSLError) as raised:
        greeted(secured.connect(node.ports["resp"], context), "resp")
    assert told in why_failed(raised.value)
    node.logs(logged, since)


@EVERY_PORT
def test_a_certificate_logs_its_user_in(secured: Secured, protocol: str) -> None:
    secured.redis(secured.strict).execute_command(
        *["ACL", "SETUSER", "app", "on", "cert=app", "~*", "+@all"]
    )
    value = os.urandom(50_000).hex().encode()  # longer than strangers may send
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


def test_long_values_and_pipelines_come_whole_and_in_order(secured: Secured) -> None:
    client, value = secured.redis(secured.strict), os.urandom(3_000_000)
    pipeline = client.pipeline(transaction=False).set("long", value)
    for _ in range(5):
        pipeline.get("long").get("greeting")
    assert pipeline.delete("long").execute() == [True, *[value, GREETING] * 5, 1]


def test_unread_values_are_not_copied_for_each_client(secured: Secured) -> None:
    client, node = secured.redis(secured.other), secured.other
    client.set("long", bytes(4_000_000))

    def resident() -> int:
        with open(f"/proc/{node.process.process.pid}/statm") as file:
            return int(file.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")

    before = resident()
    with contextlib.ExitStack() as stack:
        for _ in range(10):
            raw = stack.enter_context(socket.socket())
            raw.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1000)  # the node's buffer, too
            raw.connect((HOST, node.ports["resp"]))
            slow = stack.enter_context(secured.context().wrap_socket(raw, server_hostname=HOST))
            slow.sendall(f'AUTH "{PASSWORD}"\r\nGET long\r\n'.encode())
            read(slow, b"$4000000")
        assert resident() - before < 20_000_000
    client.delete("long")


@EVERY_PORT
def test_a_client_that_has_closed_its_side_gets_its_answers(
    secured: Secured, protocol: str
) -> None:
    """And then TLS's own end, without which it could not tell them from truncated ones."""
    with secured.context().wrap_socket(
        plainly(secured.other.ports[protocol]), server_hostname=HOST, suppress_ragged_eofs=False
    ) as connection:
        connection.sendall(HELLO[protocol])
        socket.socket.shutdown(connection, socket.SHUT_WR)
        assert GREETING in read(connection)


def test_requests_may_come_with_the_handshake_and_byte_by_byte(secured: Secured) -> None:
    for step in (1, 1 << 20):
        incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        client = secured.context().wrap_bio(incoming, outgoing, server_hostname=HOST)
        with plainly(secured.strict.ports["resp"]) as connection:
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            asked, answer = False, b""
            while GREETING not in answer:
                with contextlib.suppress(ssl.SSLWantReadError):
                    asked = asked or bool(client.write(HELLO["resp"]))
                    while True:
                        answer += client.read()
                data = outgoing.read()
                for at in range(0, len(data), step):
                    connection.sendall(data[at : at + step])
                if GREETING not in answer:
                    assert incoming.write(connection.recv(65536))


def test_what_is_changed_on_the_way_ends_the_connection(secured: Secured) -> None:
    since = len(secured.other.logged())
    with secured.connect(secured.other.ports["resp"]) as connection:
        socket.socket.sendall(connection, b"\x17\x03\x03\x00\x20" + bytes(32))
        with contextlib.suppress(OSError):
            assert read(connection) == b""
    secured.other.logs("bad record mac", since)


# -- handshakes that stall


def closed(connection: socket.socket) -> bool:
    try:
        return connection.recv(1, socket.MSG_DONTWAIT) == b""
    except BlockingIOError:
        return False
    except ConnectionResetError:
        return True


def test_stalled_handshakes_are_few_and_keep_nobody_out(secured: Secured) -> None:
    port = secured.other.ports["resp"]
    with contextlib.ExitStack() as stack:
        slow = stack.enter_context(plainly(port, "127.0.0.2"))
        stalling = [stack.enter_context(plainly(port)) for _ in range(3 * MOST_HANDSHAKES)]
        for each in (slow, *stalling):
            each.sendall(b"\x16\x03\x01")
            each.setblocking(False)
        until(lambda: sum(map(closed, stalling)) > 2 * MOST_HANDSHAKES, "most are disconnected")
        assert greeted(secured.connect(port), "resp")
        assert not closed(slow), "it is the oldest, but the only one of its address"
    secured.other.logs("max_tls_handshakes")


def test_silent_connections_at_a_tls_port_keep_nobody_out(secured: Secured) -> None:
    client, port = secured.redis(secured.other), secured.other.ports["resp"]
    before = client.config_get("maxclients")["maxclients"]
    with contextlib.ExitStack() as stack:
        client.config_set("maxclients", 10)
        stack.callback(client.config_set, "maxclients", before)
        silent = [stack.enter_context(plainly(port)) for _ in range(100)]
        for each in silent:
            each.setblocking(False)
        until(lambda: sum(map(closed, silent)) > 50, "most are disconnected")
        assert greeted(secured.connect(port), "resp")


async def test_handshakes_that_come_at_once_all_have_their_turn(secured: Secured) -> None:
    context, port = secured.context(), secured.strict.ports["resp"]

    async def greet() -> None:
        reader, writer = await asyncio.open_connection(HOST, port, ssl=context)
        writer.write(HELLO["resp"])
        await reader.readuntil(GREETING)
        writer.transport.abort()

    async with asyncio.timeout(LIMIT_S):
        await asyncio.gather(*(greet() for _ in range(MOST_HANDSHAKES - 1)))


def test_a_handshake_has_a_time_limit_and_an_idle_plain_client_has_none(secured: Secured) -> None:
    port = secured.mixed.ports["resp"]
    with plainly(port) as idle, plainly(port) as stalling:
        stalling.sendall(b"\x16\x03\x01")
        secured.mixed.logs("tls_handshake_timeout")
        with contextlib.suppress(ConnectionResetError):
            assert read(stalling) == b""
        assert greeted(idle, "resp")


# -- addresses that clients are told


def test_cluster_clients_and_sentinels_are_told_ports_of_their_kind(secured: Secured) -> None:
    strict, mixed = secured.strict, secured.mixed
    with_tls = {node.ports["resp"] for node in (secured.other, strict, mixed)}
    without = {strict.plain["resp"], mixed.ports["resp"]}
    clients = [(secured.redis(node), with_tls) for node in (strict, mixed)]
    clients += [(redis.Redis(HOST, port, password=PASSWORD), without) for port in without]
    for client, ports in clients:
        client.response_callbacks.clear()
        ask = client.execute_command
        assert {node[1] for each in ask("CLUSTER", "SLOTS") for node in each[2:]} == ports
        assert {*map(int, re.findall(rb":(\d+)@", ask("CLUSTER", "NODES")))} == ports
        assert ("tls-port" in str(ask("CLUSTER", "SHARDS"))) == (ports is with_tls)
        own = client.get_connection_kwargs()["port"]
        assert int(ask("SENTINEL", "GET-MASTER-ADDR-BY-NAME", "any")[1]) == own
        others = re.findall(r"b'port'[:,] b'(\d+)'", str(ask("SENTINEL", "SENTINELS", "any")))
        assert {*map(int, others)} == ports - {own}


def test_moved_names_a_port_of_the_clients_kind(secured: Secured) -> None:
    def moved_to(connection: socket.socket) -> set[int]:
        with connection:
            gets = "".join(f"GET key{number}\r\n" for number in range(100))
            connection.sendall(f'AUTH "{PASSWORD}"\r\nASKING\r\n{gets}QUIT\r\n'.encode())
            return {*map(int, re.findall(rb"-MOVED \d+ [\d.]+:(\d+)", read(connection)))}

    port, strict = secured.mixed.ports["resp"], secured.strict
    with_tls = {secured.other.ports["resp"], strict.ports["resp"]}
    until(lambda: moved_to(secured.connect(port)) == with_tls, "both others lead a group")
    until(lambda: moved_to(plainly(port)) == {strict.plain["resp"]}, "only one has a plain port")


@pytest.mark.parametrize(
    ("path", "field"), [("/v1/cluster", "members"), ("/v1/cluster/overview", "nodes")]
)
def test_http_clients_are_told_urls_of_their_kind(secured: Secured, path: str, field: str) -> None:
    def urls(connection: socket.socket) -> set[str]:
        return {x["url"] for x in json.loads(ask(connection, path).split(b"\r\n\r\n")[1])[field]}

    port = secured.mixed.ports["http"]
    assert urls(secured.connect(port)) == set(secured.cluster.urls)
    plain = {f"http://{HOST}:{each}" for each in (port, secured.strict.plain["http"])}
    assert urls(plainly(port)) == {secured.other.url, *plain}


def test_a_page_without_tls_is_another_site(secured: Secured) -> None:
    def status(origin: str) -> bytes:
        connection = secured.connect(secured.other.ports["http"])
        return ask(connection, "/v1/cluster", "Host: localhost", f"Origin: {origin}").split()[1]

    assert (status("https://localhost"), status("http://localhost")) == (b"200", b"403")
