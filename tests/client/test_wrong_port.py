"""Tests for the client's errors when a URL refers to a port that does not serve HTTP."""

import asyncio

import pytest

from raftcache import Client, OutcomeUnknown, Unavailable
from raftcache.compat.memcached import MemcachedServer
from tests.support.cli.stub import StubFactory
from tests.support.resp.server import Served, served

__all__ = ["served"]


@pytest.mark.parametrize("protocol", ["redis", "memcached"])
async def test_wrong_port_is_named_in_error(served: Served, protocol: str) -> None:
    memcached = MemcachedServer(served.server.context, served.node.metrics.front_end("memcached"))
    ports = {"redis": served.port, "memcached": await memcached.start("127.0.0.1", 0)}
    try:
        with (
            Client(f"http://127.0.0.1:{ports[protocol]}") as client,
            pytest.raises(Unavailable, match=r"speak HTTP.*wrong port"),
        ):
            await asyncio.to_thread(client.command, "INCR", "k")
    finally:
        memcached.close()


def test_wrong_port_is_not_suggested_after_http_response(stub: StubFactory) -> None:
    node = stub(200, b"v", ETag='"1"')
    with Client(node.url, discover=False) as client:
        client.get("k")
        node.server.RequestHandlerClass = stub(0).server.RequestHandlerClass
        with pytest.raises(OutcomeUnknown, match="no response") as caught:
            client.command("INCR", "k")
    assert "wrong port" not in str(caught.value)
