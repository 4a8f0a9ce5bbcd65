"""A node that refuses or delays clients reports the limit, and counts the failures."""

import re

import pytest

from jepsen_like.simulation.cluster import HTTP_PORT, RESP_PORT
from raftcache.server.net.overload import DELAYED, REFUSED, Overload
from tests.support.logs import logs as logs
from tests.support.server.connections import MEMCACHED_PORT, PLAIN
from tests.support.server.node import ServedNode

PROTOCOLS = {HTTP_PORT: "http", RESP_PORT: "resp", MEMCACHED_PORT: "memcached"}


def fetch(server, path):
    client = server.connect(HTTP_PORT, b"GET %b HTTP/1.1\r\nHost: a\r\n\r\n" % path)
    server.wait(0.1)
    client.disconnect()
    return client.data.decode()


def refuse(server, port, request, seconds):
    for _ in range(seconds):
        client = server.connect(port, request)
        server.wait(1)
        client.disconnect()


def fill_slots():
    server = ServedNode(max_clients=3)
    return server, [server.connect(RESP_PORT, PLAIN[RESP_PORT]) for _ in range(3)]


@pytest.mark.parametrize("port", PROTOCOLS)
def test_refused_client_counts_as_one_failed_request(port):
    server, _ = fill_slots()
    refuse(server, port, PLAIN[port], 3)
    pattern = r'raftcache_failed_requests_total\{protocol="(\w+)"\} (\d+)'
    failures = dict(re.findall(pattern, fetch(server, b"/metrics")))
    assert failures == dict.fromkeys(PROTOCOLS.values(), "0") | {PROTOCOLS[port]: "3"}


@pytest.mark.parametrize("port", PROTOCOLS)
def test_full_node_is_a_problem_until_it_has_free_slots(port):
    server, leaked = fill_slots()
    assert REFUSED not in fetch(server, b"/v1/cluster")
    refuse(server, port, PLAIN[port], 2)
    server.wait(30)
    assert "n1 refuses clients: it has reached max_clients" in fetch(server, b"/v1/cluster")
    leaked[0].disconnect()
    leaked[1].disconnect()
    server.wait(11)
    assert REFUSED not in fetch(server, b"/v1/cluster")


def test_refused_watchers_are_a_problem():
    server = ServedNode(max_watchers=1)
    request = b"GET /v1/watch?prefix= HTTP/1.1\r\nHost: a\r\n\r\n"
    server.connect(HTTP_PORT, request)
    refuse(server, HTTP_PORT, request, 7)
    assert "it has reached max_watchers" in fetch(server, b"/v1/cluster")


def test_brief_refusals_and_interrupted_delays_are_no_problem():
    overload = Overload()
    for _ in range(10):
        overload.record(DELAYED, "max_memory_clients")
        overload.advance(2)
    for _ in range(3):
        overload.record(REFUSED, "max_clients")
        overload.advance(1)
    assert not [*overload.problems()]


def test_lasting_delays_name_their_limit():
    overload = Overload()
    for _ in range(21):
        overload.advance(0.5)
        overload.record(DELAYED, "max_memory_clients")
    message = "delays clients: it has reached max_memory_clients"
    assert [*overload.problems()] == [(DELAYED, message)]


def test_refusals_are_logged_once_per_episode(logs):
    overload = Overload()
    for seconds in 1, 1, 60, 1:
        overload.record(REFUSED, "max_clients")
        overload.advance(seconds)
    assert logs == [{"event": "clients refused", "limit": "max_clients"}] * 2
