"""Replies from nodes with fewer replicas than others, or none, such as after a join or removal."""

import pytest

from raftcache.cache.keyspace.hash_slots import slot_of
from raftcache.cluster.messages import RemoveRequest
from raftcache.compat.redis.server.replies import OK, bulk
from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import Client
from tests.support.resp.wire import strings

KEYS = [b"key-%d" % number for number in range(20)]


def setting(client: Client, name: str) -> bytes:
    return strings(client.pipeline(("CONFIG", "GET", name))[0])[1]


def info(client: Client) -> dict[bytes, bytes]:
    lines = client.pipeline(("INFO", "everything"))[0].split(b"\r\n")
    return {name: value for name, _, value in (line.partition(b":") for line in lines)}


def cluster_with_empty_node(*, removed: bool) -> Stage:
    """Return a four-node cluster with one group that holds ``KEYS``. ``n4`` has no replica."""
    stage = Stage(durable=False, size=4, groups=1, replication=3)
    assert Client(stage, "n4").pipeline(*(("SET", key, key) for key in KEYS)) == [OK] * len(KEYS)
    if removed:
        node = stage.node("n4")
        stage.result(node.removals.submit(RemoveRequest(("n4",)), node.now() + 5))
        stage.until(lambda: not node.removals.is_member)
    assert not stage.node("n4").replicas
    return stage


@pytest.fixture(scope="module", params=[False, True], ids=["member", "removed"])
def empty(request: pytest.FixtureRequest) -> Stage:
    return cluster_with_empty_node(removed=request.param)


def test_maxmemory_is_the_same_on_every_node() -> None:
    """Applications may read, change and restore it through any node."""
    stage = Stage(durable=False, size=4, groups=6, replication=3)
    stage.wait(1.0)
    clients = [Client(stage, name) for name in stage.cluster.names]
    assert {len(node.replicas) for node in stage.cluster.nodes.values()} == {4, 5}
    (configured,) = {setting(client, "maxmemory") for client in clients}
    for client in clients:
        for restored in (b"0", configured):
            assert client.pipeline(("CONFIG", "SET", "maxmemory", "100000003")) == [OK]
            assert setting(client, "maxmemory") == b"100000003"
            stage.wait(0.1)
            assert max(int(info(each)[b"maxmemory"]) for each in clients) == 100000003
            assert client.pipeline(("CONFIG", "SET", "maxmemory", restored)) == [OK]
            assert setting(client, "maxmemory") == configured
            stage.wait(0.1)
            groups = stage.node().status().groups
            assert all(group.limit_bytes <= int(configured) for group in groups)


def test_empty_node_gets_and_sets_maxmemory_and_policy(empty: Stage) -> None:
    client = Client(empty, "n4")
    other = Client(empty, "n1")
    configured = setting(other, "maxmemory")
    assert setting(client, "maxmemory") == configured != b"0"
    settings = "maxmemory", "5000000", "maxmemory-policy", "allkeys-s3fifo"
    assert client.pipeline(("CONFIG", "SET", *settings)) == [OK]
    assert setting(client, "maxmemory") == setting(other, "maxmemory") == b"5000000"
    assert setting(client, "maxmemory-policy") == b"allkeys-s3fifo"
    fields = info(client)
    assert (fields[b"maxmemory_policy"], fields[b"used_memory"]) == (b"allkeys-s3fifo", b"0")
    assert client.pipeline(("CONFIG", "SET", "maxmemory", "0")) == [OK]
    assert setting(client, "maxmemory") == configured


def test_empty_node_lists_all_keys_for_plain_clients(empty: Stage) -> None:
    commands = ("DBSIZE",), ("KEYS", "*"), ("SCAN", "0", "COUNT", "100"), ("RANDOMKEY",)
    size, keys, page, random_key = Client(empty, "n4").pipeline(*commands)
    assert size == b":%d\r\n" % len(KEYS)
    assert sorted(strings(keys)) == sorted(strings(page)[1:]) == sorted(KEYS)
    assert random_key in map(bulk, KEYS)


def test_empty_node_lists_no_keys_for_cluster_clients(empty: Stage) -> None:
    client = Client(empty, "n4")
    other = Client(empty, "n1")
    for layout in ("SLOTS", "SHARDS"):
        assert client.pipeline(("CLUSTER", layout)) == other.pipeline(("CLUSTER", layout))
    assert client.pipeline(("CLUSTER", "NODES"))[0].count(b" connected 0-16383\n") == 1
    assert client.pipeline(
        ("DBSIZE",), ("KEYS", "*"), ("SCAN", "0"), ("RANDOMKEY",), ("GET", "a")
    ) == [
        b":0\r\n",
        b"*0\r\n",
        b"*2\r\n$1\r\n0\r\n*0\r\n",
        b"$-1\r\n",
        f"-MOVED {slot_of(b'a')} {empty.leader(0)}:6379\r\n".encode(),
    ]


def test_sentinel_reports_empty_node_only_while_member(empty: Stage) -> None:
    empty.wait(2)  # Sentinel prefers the nodes that have reported that they are ready
    member = empty.node("n4").removals.is_member
    commands = ("SENTINEL", "GET-MASTER-ADDR-BY-NAME", "any"), ("SENTINEL", "CKQUORUM", "any")
    master, quorum = Client(empty, "n4").pipeline(*commands)
    assert strings(master) == [b"n4" if member else b"n1", b"6379"]
    assert quorum.startswith(b"+OK")
    assert (
        b"n4" in strings(Client(empty, "n1").pipeline(("SENTINEL", "SENTINELS", "any"))[0])
    ) == member


def test_empty_node_serves_metrics(empty: Stage) -> None:
    node = empty.node("n4")
    assert f"\nraftcache_ready {node.removals.is_member:.1f}\n".encode() in node.metrics.render()[0]


def test_partitioned_empty_node_is_not_ready_and_silent() -> None:
    stage = cluster_with_empty_node(removed=False)
    client = Client(stage, "n4")
    client.pipeline(("SUBSCRIBE", "+switch-master"))
    stage.isolate("n4")
    stage.wait(10.0)
    assert (stage.node("n4").not_ready_reason() or "").startswith(
        "the node hosts no group and has no"
    )
    assert client.unread == b""
    stage.cluster.network.heal()
    stage.until(stage.ready)
