"""Tests that stored values are never parsed as commands, on any port.

Otherwise anyone who controls a value could read and modify all data.
"""

from itertools import pairwise

import pytest

from jepsen_like.simulation.cluster import HTTP_PORT, RESP_PORT
from raftcache.cache.ops import Status
from tests.support.cluster.stage import Stage
from tests.support.resp.wire import command
from tests.support.server.connections import MEMCACHED_PORT, PLAIN, PortClient

STORE = {
    HTTP_PORT: b"PUT /v1/keys/k HTTP/1.1\r\nHost: a\r\nContent-Length: %d\r\n\r\n%b",
    RESP_PORT: b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$%d\r\n%b\r\n",
    MEMCACHED_PORT: b"set k 0 0 %d\r\n%b\r\n",
}
READS = {
    HTTP_PORT: b"GET /v1/keys/first HTTP/1.1\r\nHost: a\r\n\r\n",
    RESP_PORT: command("GET", "first"),
    MEMCACHED_PORT: b"get first\r\n",
}


@pytest.mark.parametrize("native", [True, False])
@pytest.mark.parametrize("port", STORE)
def test_value_in_separate_packet_is_not_parsed_as_commands(port: int, native: bool) -> None:
    """redis-py and many HTTP clients send the value separately from the header."""
    stage = Stage(
        size=1, groups=1, durable=False, native=native, memcached_bind=f"n1:{MEMCACHED_PORT}"
    )
    for value in (PLAIN[port], PLAIN[port] * 3, READS[port], PLAIN[port] + READS[port]):
        sent = STORE[port] % (len(value), value)
        start = sent.index(value)
        client = PortClient(stage, port)
        for begin, end in pairwise(sorted({0, start, start + len(value), len(sent)})):
            client.run_in_node(client.connection.data_received, sent[begin:end])
        assert stage.read(b"k").value == value
        assert stage.read(b"first").status is Status.NOT_FOUND
