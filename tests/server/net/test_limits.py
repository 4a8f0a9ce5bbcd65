"""Places for clients: strangers keep nobody out, and who looks after a node always gets in."""

from __future__ import annotations

import pytest

from jepsen_like.simulation.cluster import HTTP_PORT, RESP_PORT
from raftcache.server.http.endpoint import ENDPOINTS
from raftcache.server.net.connection import STALL_S
from raftcache.server.net.limits import RESERVED_PLACES, RESERVED_TICKS, TICK_S
from tests.support.resp.wire import command
from tests.support.server.node import (
    HIGH_WATER_BYTES,
    MEMCACHED_PORT,
    PASSWORD,
    READ,
    RIGHT,
    VALUE,
    ServedNode,
    Visitor,
)

MOST = 20
LOGIN_S = 3.0
PROTECTED = [True, False]
ABOUT_KEYS = {each.path for each in ENDPOINTS if each.about_keys}
HALF = {HTTP_PORT: b"GET /v1/keys/k HT", RESP_PORT: b"*2\r\n$3\r\nGET\r\n", MEMCACHED_PORT: b"get "}
"""For each port the beginning of a request."""
PLAIN = {
    HTTP_PORT: b"GET /v1/keys/k HTTP/1.1\r\nHost: a\r\n\r\n",
    RESP_PORT: command("GET", "k"),
    MEMCACHED_PORT: b"get k\r\n",
}
"""For each port how the key is read without a password."""
TOO_MANY = {
    HTTP_PORT: b"too-many-clients",
    RESP_PORT: b"-ERR max number of clients reached\r\n",
    MEMCACHED_PORT: b"ERROR Too many open connections\r\n",
}


def small(protected: bool) -> ServedNode:
    """A node with few places, and a password or none."""
    more = {"password": PASSWORD.decode(), "login_timeout": LOGIN_S} if protected else {}
    there = ServedNode(max_clients=MOST, **more)
    assert there.ports.keys() == READ.keys() == HALF.keys(), "these are all ports for clients"
    return there


def reading(there: ServedNode, port: int, protected: bool) -> Visitor:
    """A client that has asked for the key, with the password where there is one."""
    return there.connect(port, READ[port](RIGHT[port]) if protected else PLAIN[port])


def full(protected: bool = False) -> tuple[ServedNode, list[Visitor]]:
    """A node all of whose places are taken by Redis clients that have asked for something."""
    there = small(protected)
    clients = [reading(there, RESP_PORT, protected) for _ in range(MOST)]
    assert all(VALUE in client.data for client in clients)
    return there, clients


@pytest.mark.parametrize("port", READ)
@pytest.mark.parametrize("protected", PROTECTED, ids=["password", "open"])
def test_strangers_make_room_for_clients(port: int, protected: bool) -> None:
    """Of any port at any other, whether they say nothing or half of something. Who has come in
    stays."""
    there = small(protected)
    clients = [reading(there, each, protected) for each in READ]
    for number in range(3 * MOST):
        there.connect(port, *[HALF[port]][: number % 2])
    clients += [reading(there, each, protected) for each in READ]
    assert all(VALUE in client.data for client in clients)
    assert not any(client.closed for client in clients)


@pytest.mark.parametrize("port", READ)
def test_who_does_not_say_the_password_goes(port: int) -> None:
    """Even if there is room, and whatever else it says."""
    there = small(protected=True)
    knows = reading(there, port, True)
    silent, busy = there.connect(port), there.connect(port)
    wrong = there.connect(port, READ[port](b"?"))
    for _ in range(8):
        there.wait(LOGIN_S / 8)
        busy.send(PLAIN[port])
    there.wait(1.0)
    assert silent.closed and wrong.closed and busy.closed
    assert not knows.closed


@pytest.mark.parametrize("port", READ)
def test_without_a_password_silent_clients_stay(port: int) -> None:
    """Pools open connections before they need them. HTTP has a time-out of its own."""
    there = small(protected=False)
    silent = there.connect(port)
    there.wait(30.0)
    assert not silent.closed


@pytest.mark.parametrize("port", READ)
def test_who_reads_nothing_for_a_minute_is_cut_off(port: int) -> None:
    """Even if it goes on sending."""
    there = small(protected=False)
    there.connect(RESP_PORT, command("SET", "k", bytes(50_000)))
    reads, deaf = there.connect(port), there.connect(port)
    deaf.reads = False
    for passed_s in range(0, int(STALL_S) + 20, 10):
        assert passed_s >= STALL_S or not deaf.closed
        for client in (reads, deaf):
            client.send(PLAIN[port] * 3)
        there.wait(10.0)
    assert deaf.closed and not reads.closed


def test_strangers_of_one_address_do_not_end_those_of_others() -> None:
    there = small(protected=True)
    slow = there.connect(RESP_PORT, host="10.0.0.2")
    for _ in range(3 * MOST):
        there.connect(RESP_PORT, host="10.0.0.1")
    slow.send(READ[RESP_PORT](RIGHT[RESP_PORT]))
    assert VALUE in slow.data


@pytest.mark.parametrize("protected", PROTECTED, ids=["password", "open"])
@pytest.mark.parametrize("path", sorted({each.path for each in ENDPOINTS}))
def test_a_full_node_answers_what_is_about_itself(path: str, protected: bool) -> None:
    """And says why it answers nothing else. Strangers cannot hold these places either."""
    there, clients = full(protected)
    there.batches.clear()
    for port in READ:
        for _ in range(2 * RESERVED_PLACES):
            there.connect(port)
    said = b"Authorization: %b\r\n" % RIGHT[HTTP_PORT] if protected else b""
    target = path.replace("{key}", "k").replace("{group}", "0").encode()
    asks = there.connect(HTTP_PORT, b"GET %b HTTP/1.1\r\nHost: a\r\n%b\r\n" % (target, said))
    assert asks.data[9:12] in ((b"503", b"405") if path in ABOUT_KEYS else (b"200", b"405"))
    assert there.batches == [], "nothing was done with keys"
    assert not any(client.closed for client in clients)


def test_an_operator_of_a_full_node_finds_out_who_it_is_and_makes_room() -> None:
    there, clients = full()
    idle = [there.connect(RESP_PORT, command("PING")) for _ in range(2 * RESERVED_PLACES)]
    operator = there.connect(RESP_PORT, command("INFO", "clients"))
    assert b"connected_clients:" in operator.data
    more = [there.connect(RESP_PORT, command("PING")) for _ in range(2 * RESERVED_PLACES)]
    there.wait((RESERVED_TICKS + 2) * TICK_S)
    assert all(client.closed for client in idle + more)
    operator.data = b""
    operator.send(command("CLIENT", "LIST"))
    assert operator.data.count(b"id=") == MOST + 1
    operator.send(command("CLIENT", "KILL", "TYPE", "normal"))
    assert all(client.closed for client in clients)
    operator.send(PLAIN[RESP_PORT])
    assert operator.data.endswith(VALUE + b"\r\n")


@pytest.mark.parametrize("port", READ)
def test_one_client_too_many_is_told_so(port: int) -> None:
    """When it asks for a key, or after a while if it asks for nothing."""
    there, clients = full()
    silent, asks = there.connect(port), there.connect(port, PLAIN[port])
    assert TOO_MANY[port] in asks.data and asks.closed
    there.wait((RESERVED_TICKS + 2) * TICK_S)
    assert TOO_MANY[port] in silent.data and silent.closed
    clients.pop().leave()
    assert VALUE in there.connect(port, PLAIN[port]).data


def test_memcached_tells_its_figures_when_it_is_full() -> None:
    there, _ = full()
    assert b"STAT max_connections 20\r\n" in there.connect(MEMCACHED_PORT, b"stats\r\n").data


def check_that_it_tells_about_itself(there: ServedNode) -> None:
    """What an operator asks is answered."""
    for path in {each.path for each in ENDPOINTS} - ABOUT_KEYS:
        target = path.replace("{group}", "0").encode()
        answer = there.connect(HTTP_PORT, b"GET %b HTTP/1.1\r\nHost: a\r\n\r\n" % target).data
        assert answer[9:12] in (b"200", b"405") or path == "/readyz", path
    for words in ("INFO all", "CLIENT LIST", "CONFIG GET *", "SLOWLOG GET", "CLUSTER INFO"):
        answer = there.connect(RESP_PORT, command(*words.split())).data
        assert answer[:1] in (b"$", b"*"), words
    assert b"STAT " in there.connect(MEMCACHED_PORT, b"stats\r\n").data


TIGHT = {
    "max_memory_clients": 2**20,
    **dict.fromkeys(("max_batch_bytes", "max_answer_bytes"), 500_000),
}
"""Settings with as little memory for clients as there may be."""


def test_a_node_whose_clients_hold_all_memory_tells_about_itself() -> None:
    there = ServedNode(**TIGHT)
    unfinished = command("SET", "k", bytes(50_000))[:-3]
    clients = [there.connect(RESP_PORT, unfinished) for _ in range(30)]
    assert any(client.closed for client in clients), "there was no room for all"
    check_that_it_tells_about_itself(there)


def test_a_node_that_works_on_as_much_as_it_may_tells_about_itself() -> None:
    there = ServedNode(size=3, max_queued_operations=10)
    there.isolate()
    there.wait(3.0)
    for _ in range(20):
        there.connect(RESP_PORT, command("SET", "k", "x"))
    check_that_it_tells_about_itself(there)


LONG = bytes(50_000)
UNFINISHED = {
    HTTP_PORT: b"PUT /v1/keys/k?timeout=9s HTTP/1.1\r\nHost: a\r\n"
    b"Content-Length: 50001\r\n\r\n" + LONG,
    RESP_PORT: command("SET", "k", LONG)[:-2],
    MEMCACHED_PORT: b"set k 0 0 50001\r\n" + LONG,
}


@pytest.mark.parametrize("port", READ)
@pytest.mark.parametrize("reads", [True, False], ids=["requests", "answers"])
def test_the_budget_of_clients_holds_at_every_port(port: int, reads: bool) -> None:
    """Who holds most goes, and who holds little stays."""
    there = ServedNode(**TIGHT)
    small = [there.connect(each, PLAIN[each]) for each in READ]
    there.connect(RESP_PORT, command("SET", "k", LONG))
    hogs = []
    for _ in range(60):
        hogs.append(there.connect(port))
        hogs[-1].reads = reads
        hogs[-1].send(UNFINISHED[port] if reads else PLAIN[port] * 9)
    there.wait(1.2)
    info = there.connect(RESP_PORT, command("INFO", "memory")).data
    held = int(info.partition(b"mem_clients_normal:")[2].split()[0])
    most = TIGHT["max_memory_clients"]
    assert most / 2 < held <= most
    assert 0 < sum(hog.closed for hog in hogs) < len(hogs)
    assert not any(client.closed for client in small)


COPIED = {
    HTTP_PORT: b"POST /v1/batch HTTP/1.1\r\nHost: a\r\nContent-Type: application/json\r\n"
    b'Content-Length: 24\r\n\r\n[{"op":"get","key":"k"}]',
    RESP_PORT: command("GETRANGE", "k", "1", "-1") * 9,
    MEMCACHED_PORT: PLAIN[MEMCACHED_PORT] * 9,
}
"""What is answered by bytes that nobody but the client has: a document, part of a value, and short
values that are joined."""


@pytest.mark.parametrize("port", COPIED)
def test_copies_count_before_the_client_has_been_slow(port: int) -> None:
    """Thousands of clients that read nothing could have gigabytes of them within a second."""
    there = ServedNode(**TIGHT)
    there.connect(RESP_PORT, command("SET", "k", LONG))
    hogs = []
    for _ in range(30):
        hogs.append(there.connect(port))
        hogs[-1].reads = False
        hogs[-1].send(COPIED[port])
    assert 0 < sum(hog.closed for hog in hogs) < len(hogs)


@pytest.mark.parametrize("port", READ)
def test_strangers_hold_no_memory_that_clients_need(port: int) -> None:
    """They go before the client that holds most."""
    there = ServedNode(**TIGHT, password=PASSWORD.decode())
    client = there.connect(RESP_PORT, command("AUTH", PASSWORD))
    value = bytes(60_000)
    client.send(command("MSET", "a", value, "b", value, "c", value, "d", value)[:-2])
    beginning = {
        HTTP_PORT: b"GET /v1/keys/k HTTP/1.1\r\nHost: a\r\nX: %b" % (b"x" * 30_000),
        RESP_PORT: command(*[b"x" * 15_000] * 3)[:-2],
        MEMCACHED_PORT: b"set k 0 0 2000\r\n" + b"x" * 1_000,
    }
    for _ in range(50):
        there.connect(port, beginning[port])
    client.send(b"\r\n")
    assert client.data == b"+OK\r\n+OK\r\n"


@pytest.mark.parametrize("port", COPIED)
def test_who_reads_nothing_is_served_no_further(port: int) -> None:
    """Neither by C: its replies would fill the node's memory."""
    there = ServedNode()
    there.connect(RESP_PORT, command("SET", "k", LONG))
    deaf = there.connect(port)
    deaf.reads = False
    for _ in range(20):
        deaf.send(COPIED[port])
        there.wait(0.05)
    written = len(deaf.data)
    assert written > HIGH_WATER_BYTES
    for _ in range(20):
        deaf.send(PLAIN[port])
        there.wait(0.05)
    assert len(deaf.data) == written
