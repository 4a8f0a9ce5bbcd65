"""What nodes say that have fewer groups than others, or none: after they joined or were removed."""

from __future__ import annotations

import pytest

from raftcache.cache.keyspace.hash_slots import slot_of
from raftcache.cluster.messages import Remove
from raftcache.server.resp.replies import OK, bulk
from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import Client
from tests.support.resp.wire import strings

KEYS = [b"key-%d" % number for number in range(20)]


def setting(client: Client, name: str) -> bytes:
    return strings(client.ask(("CONFIG", "GET", name))[0])[1]


def info(client: Client) -> dict[bytes, bytes]:
    lines = client.ask(("INFO", "everything"))[0].split(b"\r\n")
    return {name: value for name, _, value in (line.partition(b":") for line in lines)}


def without_groups(*, removed: bool) -> Stage:
    """Four nodes and one group with ``KEYS``, of which ``n4`` has no replica."""
    stage = Stage(durable=False, size=4, groups=1, replication=3)
    assert Client(stage, "n4").ask(*(("SET", key, key) for key in KEYS)) == [OK] * len(KEYS)
    if removed:
        node = stage.node("n4")
        stage.result(node.remove_nodes(Remove(("n4",)), node.now() + 5))
        stage.until(lambda: not node.removals.is_member)
    assert not stage.node("n4").replicas
    return stage


@pytest.fixture(scope="module", params=[False, True], ids=["member", "removed"])
def empty(request: pytest.FixtureRequest) -> Stage:
    return without_groups(removed=request.param)


def test_maxmemory_means_the_same_at_every_node() -> None:
    """Programs read it, change it and put it back, at whichever node."""
    stage = Stage(durable=False, size=4, groups=6, replication=3)
    stage.wait(1.0)
    clients = [Client(stage, name) for name in stage.cluster.names]
    assert {len(node.replicas) for node in stage.cluster.nodes.values()} == {4, 5}
    (configured,) = {setting(client, "maxmemory") for client in clients}
    for client in clients:
        for back in (b"0", configured):
            assert client.ask(("CONFIG", "SET", "maxmemory", "100000003")) == [OK]
            assert setting(client, "maxmemory") == b"100000003"
            stage.wait(0.1)
            assert max(int(info(each)[b"maxmemory"]) for each in clients) == 100000003
            assert client.ask(("CONFIG", "SET", "maxmemory", back)) == [OK]
            assert setting(client, "maxmemory") == configured
            stage.wait(0.1)
            groups = stage.node().status().groups
            assert all(group.budget_bytes == group.configured_bytes for group in groups)


def test_a_node_without_groups_shows_and_changes_memory_and_policy(empty: Stage) -> None:
    client, other = Client(empty, "n4"), Client(empty, "n1")
    configured = setting(other, "maxmemory")
    assert setting(client, "maxmemory") == configured != b"0"
    wanted = "maxmemory", "5000000", "maxmemory-policy", "allkeys-lfu"
    assert client.ask(("CONFIG", "SET", *wanted)) == [OK]
    assert setting(client, "maxmemory") == setting(other, "maxmemory") == b"5000000"
    assert setting(client, "maxmemory-policy") == b"allkeys-lfu"
    shown = info(client)
    assert (shown[b"maxmemory_policy"], shown[b"used_memory"]) == (b"allkeys-lfu", b"0")
    assert client.ask(("CONFIG", "SET", "maxmemory", "0")) == [OK]
    assert setting(client, "maxmemory") == configured


def test_a_node_without_groups_has_all_keys_for_plain_clients(empty: Stage) -> None:
    asked = ("DBSIZE",), ("KEYS", "*"), ("SCAN", "0", "COUNT", "100"), ("RANDOMKEY",)
    size, keys, page, one = Client(empty, "n4").ask(*asked)
    assert size == b":%d\r\n" % len(KEYS)
    assert sorted(strings(keys)) == sorted(strings(page)[1:]) == sorted(KEYS)
    assert one in map(bulk, KEYS)


def test_a_node_without_groups_has_no_keys_for_clients_that_add_up(empty: Stage) -> None:
    client, other = Client(empty, "n4"), Client(empty, "n1")
    for layout in ("SLOTS", "SHARDS"):
        assert client.ask(("CLUSTER", layout)) == other.ask(("CLUSTER", layout))
    assert client.ask(("CLUSTER", "NODES"))[0].count(b" connected 0-16383\n") == 1
    assert client.ask(("DBSIZE",), ("KEYS", "*"), ("SCAN", "0"), ("RANDOMKEY",), ("GET", "a")) == [
        b":0\r\n",
        b"*0\r\n",
        b"*2\r\n$1\r\n0\r\n*0\r\n",
        b"$-1\r\n",
        f"-MOVED {slot_of(b'a')} {empty.leader(0)}:6379\r\n".encode(),
    ]


def test_sentinel_names_a_node_without_groups_only_while_it_is_a_member(empty: Stage) -> None:
    member = empty.node("n4").removals.is_member
    asked = ("SENTINEL", "GET-MASTER-ADDR-BY-NAME", "any"), ("SENTINEL", "CKQUORUM", "any")
    master, quorum = Client(empty, "n4").ask(*asked)
    assert strings(master) == [b"n4" if member else b"n1", b"6379"]
    assert quorum.startswith(b"+OK")
    assert (
        b"n4" in strings(Client(empty, "n1").ask(("SENTINEL", "SENTINELS", "any"))[0])
    ) == member


def test_a_node_without_groups_has_metrics(empty: Stage) -> None:
    node = empty.node("n4")
    assert f"\nraftcache_ready {node.removals.is_member:.1f}\n".encode() in node.metrics.render()[0]


def test_a_node_without_groups_that_is_cut_off_is_not_ready_and_announces_nothing() -> None:
    stage = without_groups(removed=False)
    client = Client(stage, "n4")
    client.ask(("SUBSCRIBE", "+switch-master"))
    stage.isolate("n4")
    stage.wait(10.0)
    assert (stage.node("n4").not_ready() or "").startswith("the node holds no group, and hears")
    assert client.unread == b""
    stage.cluster.network.heal()
    stage.until(stage.ready)
