"""Tests for near caches and ``/v1/leases`` on real processes."""

import asyncio
import json
import os
import urllib.request
from collections.abc import Iterator
from typing import Any

import aiohttp
import cachetools
import pytest

import raftcache
from raftcache.testing.cluster import Cluster
from raftcache.tools.http_client import auth_headers, ssl_context
from tests.support.processes.secure import credentials_of, secure_cluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration
LEASE_S = 0.3
SET_ALL = "for i = 2, #ARGV do redis.call('SET', ARGV[i], ARGV[1]) end"


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    settings: Any = {"near_cache_prefixes": "near:", "near_cache_lease": LEASE_S, "groups": 3}
    with (
        secure_cluster(memory=True, max_near_cache_holders=3, **settings) as running,
        credentials_of(running),
    ):
        yield running


def connect(cluster: Cluster, node: int = 2, **options: Any) -> raftcache.Client:
    return raftcache.Client(cluster.node(node).http_url, **options)


@pytest.fixture
def writer(cluster: Cluster) -> Iterator[raftcache.Client]:
    with connect(cluster, 3) as client:
        yield client


@pytest.fixture
def reader(cluster: Cluster) -> Iterator[raftcache.Client]:
    with connect(cluster, near=cachetools.LRUCache(100)) as client:
        yield client


def near_of(client: raftcache.Client) -> Any:
    return client._keys.near


def hold(client: raftcache.Client, key: str) -> None:
    """Read ``key`` until the client has a valid copy."""

    def is_cached() -> bool:
        client.get(key)
        return near_of(client).get(key.encode()) is not None

    wait_until(is_cached, f"a copy of {key}")


def test_response_with_lease_forbids_http_caching(
    cluster: Cluster, writer: raftcache.Client
) -> None:
    writer.set("near:stored", "v")
    url = f"{cluster.node(2).http_url}/v1/keys/near:stored?holder={'0' * 32}.n2"
    request = urllib.request.Request(url, headers=auth_headers())
    with urllib.request.urlopen(request, context=ssl_context()) as response:
        assert response.headers["Cache-Control"] == "no-store"


def test_reads_from_memory_observe_every_write(
    reader: raftcache.Client, writer: raftcache.Client
) -> None:
    flags = reader.namespace("near:", codec=json)
    hold(reader, "near:a")
    assert flags.get("a", "missing") == "missing"
    for number in range(10):
        version = writer.set("near:a", str(number), ttl=60)
        assert flags.get("a") == asyncio.run(flags.aio.get("a")) == number
        hold(reader, "near:a")
        entry = flags.entry("a")
        assert entry and entry[:2] == (number, version) and entry.ttl and 0 < entry.ttl <= 60
    reader.get("other")
    assert [*near_of(reader).copies] == [b"near:a"]


def test_get_many_fills_and_uses_the_near_cache(
    reader: raftcache.Client, writer: raftcache.Client
) -> None:
    values = dict.fromkeys(("plain", *(f"near:many{number}" for number in range(12))), b"v")
    writer.set_many(values)

    def is_cached() -> bool:
        assert reader.get_many([*values, "near:missing"]) == values
        return len(near_of(reader).copies) == 13

    wait_until(is_cached, "copies of all keys")
    writer.delete("near:many3")
    assert reader.get_many(["near:many3", "near:many4"]) == {"near:many4": b"v"}


@pytest.mark.parametrize(
    "command",
    [
        ("SET", "near:b", "new"),
        ("EVAL", SET_ALL, 1, "{near:b}declared", "new", "near:b"),
        ("EVAL", SET_ALL, 0, "new", *"wxyz", "near:b"),
        ("MSET", *(x for key in (*"wxyz", "near:b") for x in (key, "new"))),
    ],
    ids=["plain", "undeclared", "cross-group script", "cross-group"],
)
def test_holder_that_never_acknowledges_reads_nothing_stale(
    reader: raftcache.Client, writer: raftcache.Client, command: tuple[Any, ...]
) -> None:
    writer.set("near:b", "old")
    hold(reader, "near:b")
    near_of(reader).receive = lambda text: None
    writer.command(*command)
    assert reader.get("near:b") == b"new"


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_forked_child_does_not_use_copies_of_its_parent(
    reader: raftcache.Client, writer: raftcache.Client
) -> None:
    writer.set("near:c", "old")
    hold(reader, "near:c")
    if not (pid := os.fork()):
        code = 1
        try:
            writer.set("near:c", "new")
            assert reader.get("near:c") == b"new"
            hold(reader, "near:c")
            reader.close()
            code = 0
        finally:
            os._exit(code)
    assert os.waitpid(pid, 0)[1] == 0
    assert reader.get("near:c") == b"new"
    hold(reader, "near:c")


def test_unused_client_ends_its_thread_and_frees_its_cache(cluster: Cluster) -> None:
    copies = cachetools.LRUCache[Any, Any](10)
    client = connect(cluster, near=copies)
    hold(client, "near:d")
    with pytest.raises(ValueError, match="another client"):
        connect(cluster, near=copies)
    listener = client._keys.dispatcher.near
    assert listener is not None and listener._running.locked()
    del client
    wait_until(lambda: not listener._running.locked(), "the exit")
    connect(cluster, near=copies).close()
    assert not copies


def test_user_without_lease_permission_reads_without_caching(
    cluster: Cluster, writer: raftcache.Client, caplog: pytest.LogCaptureFixture
) -> None:
    writer.command("ACL", "SETUSER", "ann", "on", ">secret", "+@read", "+lease", "~near:*")
    writer.set("near:e", "v")
    with connect(cluster, user="ann", password="secret", near=cachetools.LRUCache(9)) as client:
        hold(client, "near:e")
        old = near_of(client).copies[b"near:e"]  # its lease expires after the connection closes
        writer.command("ACL", "SETUSER", "ann", "-lease")
        writer.set("near:e", "w")
        assert client.get("near:e") == b"w"
        assert all(copy is old for copy in near_of(client).copies.values())
        wait_until(lambda: "rejected /v1/leases with status 403" in caplog.text, "the warning")


async def test_leases_endpoint_rejects_abuse(cluster: Cluster) -> None:
    url = cluster.node(1).http_url
    connector = aiohttp.TCPConnector(ssl=ssl_context())
    async with aiohttp.ClientSession(url, connector=connector, headers=auth_headers()) as session:
        for target in ("/v1/leases", "/v1/keys/a?holder=x"):
            assert (await session.get(target)).status == 400
        for message, code in (("{", 1008), ('{"ack": 1}', 1008), ("{}", 1008), ("x" * 999, 1009)):
            async with session.ws_connect("/v1/leases") as socket:
                assert (await socket.receive_json())["prefixes"] == ["bmVhcjo="]
                await socket.send_str(message)
                assert (await socket.receive(10)).data == code
        sockets = [await session.ws_connect("/v1/leases") for _ in range(3)]
        with pytest.raises(aiohttp.WSServerHandshakeError, match="503"):
            await session.ws_connect("/v1/leases")
        for socket in sockets:
            await socket.close()


def test_near_cache_moves_to_another_node(cluster: Cluster, writer: raftcache.Client) -> None:
    with connect(cluster, 1, near=cachetools.LRUCache(9)) as client:
        hold(client, "near:f")
        cluster.kill(1)
        writer.set("near:f", "new")
        assert client.get("near:f") == b"new"
        hold(client, "near:f")
        assert not near_of(client).holder.endswith("1")


def test_listener_skips_all_addresses_of_isolated_node(shared: Cluster) -> None:
    """An isolated node accepts the WebSocket, and closes it at the first ping."""
    isolated = shared.node(1).http_url
    urls = [isolated, isolated.replace("127.0.0.1", "localhost"), shared.node(2).http_url]
    with raftcache.Client(urls, near=cachetools.LRUCache(1), discover=False, timeout=60) as client:
        hold(client, "near:isolated")
        shared.partition(1)
        wait_until(lambda: (near_of(client).holder or "").endswith(".n2"), "a connection to node 2")


def test_listener_leaves_a_slow_node(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """The application sends no request, so only the listener's pings can reveal the node."""

    async def is_slower(driver: Any, read: Any, node: Any, *_: Any) -> bool:
        return bool(node.url == slow)

    with connect(cluster, near=cachetools.LRUCache(100)) as client:
        hold(client, "near:slow")
        listener: Any = client._keys.dispatcher.near
        slow = listener._connection.node.url
        monkeypatch.setattr("raftcache.client.routing.pool.is_slower", is_slower)
        monkeypatch.setattr("raftcache.client.routing.pool.LATE_S", 0)
        wait_until(lambda: listener._connection.node.url != slow, "another node")
        hold(client, "near:moved")
