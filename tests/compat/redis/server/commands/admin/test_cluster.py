"""Replies to cluster-aware clients from each node of a simulated cluster."""

import pytest

from jepsen_like.clients.resp import RespReader
from raftcache.cache.keyspace.hash_slots import slot_of
from raftcache.compat.redis.server.replies import bulk
from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import GROUPS, Client
from tests.support.resp.wire import strings


def test_cluster_aware_pipeline_is_redirected_per_key() -> None:
    stage = Stage(groups=GROUPS)
    stage.wait(3.0)
    keys = [stage.key_of(group) for group in range(GROUPS)]
    leaders = [stage.leader(group) for group in range(GROUPS)]
    assert set(leaders) == {"n1", "n2", "n3"}
    total = 0
    for name in stage.cluster.names:
        client = Client(stage, name)
        plain = client.pipeline(
            *(("SET", key, key) for key in keys), *(("GET", key) for key in keys)
        )
        assert plain == [b"+OK\r\n"] * GROUPS + [bulk(key) for key in keys]
        assert client.routed == 0
        client.pipeline(("CLUSTER", "SLOTS"))
        advertised = [
            stage.node(name).balancer.advertised_leader(group) or "" for group in range(GROUPS)
        ]
        moved = [
            None
            if name in (leader, advertised_leader)
            else f"-MOVED {slot_of(key)} {advertised_leader}:6379\r\n".encode()
            for key, leader, advertised_leader in zip(keys, leaders, advertised, strict=True)
        ]
        total += sum(outcome is not None for outcome in moved)
        gets = [outcome or bulk(key) for key, outcome in zip(keys, moved, strict=True)]
        sets = [outcome or b"+OK\r\n" for outcome in moved]
        assert client.pipeline(*(("GET", key) for key in keys)) == gets
        assert client.pipeline(*(("SET", key, key) for key in keys)) == sets
        mixed = client.pipeline(
            *(each for key in keys for each in (("GET", key), ("SET", key, key)))
        )
        assert mixed == [reply for pair in zip(gets, sets, strict=True) for reply in pair]
        local_keys = [key for key, leader in zip(keys, leaders, strict=True) if leader == name]
        before = client.routed
        assert client.pipeline(*(("get", key) for key in local_keys)) == [
            bulk(k) for k in local_keys
        ]
        assert client.routed - before == len(local_keys)
        client.pipeline(
            *(("STRLEN", key) for key in local_keys), *(("APPEND", key, "") for key in local_keys)
        )
        assert client.routed - before == 3 * len(local_keys)
    assert total > 2


@pytest.mark.parametrize(("size", "groups"), [(3, 1), (3, 2), (5, 2)])
def test_cluster_slots_covers_all_slots_during_election(size: int, groups: int) -> None:
    stage = Stage(durable=False, size=size, groups=groups, replication=3, leader_placement="spread")
    first, second = (x for x in stage.followers(0) if 0 in stage.node(x).replicas)
    stage.cluster.network.delay(first, second, 0.1)  # so that the election outlasts the requests
    stage.cluster.crash(stage.leader(0), power=False)
    stage.until(lambda: stage.node(first).topology.leaders[0] is None)
    for name in stage.cluster.nodes:
        (ranges,) = RespReader().feed(Client(stage, name).pipeline(("CLUSTER", "SLOTS"))[0])
        assert sum(high + 1 - low for low, high, *_ in ranges) == 16384
    assert stage.cluster.leader(0) is None


def test_stackexchange_redis_sees_cluster_support_disabled() -> None:
    stage = Stage(groups=GROUPS)
    stage.wait(3.0)
    for introduction in (
        ("SETNAME", "web(SE.Redis-v2.6.122)"),
        ("SETINFO", "LIB-NAME", "SE.Redis"),
    ):
        client = Client(stage, "n1")
        outcome = client.pipeline(("CLIENT", *introduction), ("CLUSTER", "NODES"))
        assert outcome == [b"+OK\r\n", b"-ERR This instance has cluster support disabled\r\n"]
        keys = [stage.key_of(group) for group in range(GROUPS)]
        assert client.pipeline(*(("SET", key, key) for key in keys)) == [b"+OK\r\n"] * GROUPS


def test_readonly_allows_replica_reads() -> None:
    stage = Stage(groups=GROUPS)
    stage.wait(3.0)
    keys = [stage.key_of(group) for group in range(GROUPS)]
    for key in keys:
        stage.set(key, key)
    stage.wait(1.0)
    client = Client(stage, stage.followers(0)[0])
    client.pipeline(("READONLY",))
    found = [bulk(key) for key in keys]
    assert client.pipeline(*(("GET", key) for key in keys)) == found
    client.pipeline(("READWRITE",))
    assert client.pipeline(("GET", keys[0]))[0].startswith(b"-MOVED")


def test_leaderless_transaction_restores_connection_settings() -> None:
    stage = Stage(groups=GROUPS)
    stage.wait(3.0)
    client = Client(stage, "n1")
    stage.isolate("n1")
    stage.wait(3.0)
    script = ("EVAL", "return redis.call('GET', KEYS[1])", 1, "key")
    for args in (("MULTI",), ("SELECT", 1), ("CLIENT", "SETNAME", "undone"), script):
        client.pipeline(args)
    assert client.pipeline(("EXEC",))[0].startswith(b"-CLUSTERDOWN")
    (outcome,) = client.pipeline(("CLIENT", "INFO"))
    assert b" name= " in outcome and b" db=0 " in outcome


def test_read_before_readonly_is_linearizable() -> None:
    """The read and ``READONLY`` are sent in the same pipeline."""
    stage = Stage(groups=GROUPS)
    stage.wait(3.0)
    key = stage.key_of(0)
    leader = stage.leader(0)
    follower = next(name for name in stage.cluster.names if name != leader)
    for number in range(30):
        stage.set(key, b"%d" % number)
        found = Client(stage, follower).pipeline(("GET", key), ("READONLY",))
        assert found == [b"$%d\r\n%d\r\n" % (len(str(number)), number), b"+OK\r\n"]


def test_null_reply_follows_current_protocol_version() -> None:
    client = Client(Stage(groups=GROUPS), "n1")
    missing = ("GET", "none")
    assert client.pipeline(missing, missing) == [b"$-1\r\n"] * 2
    replies = client.pipeline(missing, ("HELLO", "3"), missing, ("SET", "k", "v"), missing)
    assert replies[0] == b"$-1\r\n"
    assert replies[2:] == [b"_\r\n", b"+OK\r\n", b"_\r\n"]
    assert client.pipeline(missing, missing) == [b"_\r\n"] * 2
    client.pipeline(("HELLO", "2"))
    assert client.pipeline(missing) == [b"$-1\r\n"]


class NodeClients:
    """One client per node, like a cluster client. With ``aware``, each requests the topology."""

    def __init__(self, stage: Stage, *, aware: bool = True) -> None:
        self.clients = {name: Client(stage, name) for name in stage.cluster.names}
        if aware:
            for client in self.clients.values():
                client.pipeline(("CLUSTER", "SLOTS"))

    def call(self, *args: str) -> list[bytes]:
        return [client.pipeline(args)[0] for client in self.clients.values()]

    def page(self, name: str, cursor: bytes = b"0") -> tuple[list[bytes], bytes]:
        """Run one ``SCAN`` step, and return its keys and the next cursor."""
        reply = self.clients[name].pipeline(("SCAN", cursor, "COUNT", "3"))[0]
        next_cursor, *keys = strings(reply)
        assert int(next_cursor) < 2**63
        return keys, next_cursor

    def scan_remaining(self, name: str, cursor: bytes = b"0") -> list[bytes]:
        found, cursor = self.page(name, cursor)
        while cursor != b"0":
            more, cursor = self.page(name, cursor)
            found += more
        return found


def populated_cluster(count: int = 40) -> tuple[Stage, list[bytes]]:
    """Return a cluster with stable leaders, and the keys stored in it."""
    stage = Stage(groups=GROUPS)
    keys = [b"key:%d" % i for i in range(count)]
    for key in keys:
        stage.set(key, b"x")
    stage.wait(9.0)
    return stage, keys


def test_cluster_client_sees_each_key_on_one_node() -> None:
    stage, keys = populated_cluster()
    masters = NodeClients(stage)
    counts = [int(reply[1:]) for reply in masters.call("DBSIZE")]
    assert sum(counts) == len(keys) and 0 < min(counts) < max(counts) < len(keys)
    assert sorted(
        key for name in masters.clients for key in masters.scan_remaining(name)
    ) == sorted(keys)
    listed = b"".join(masters.call("KEYS", "*"))
    assert [listed.count(b"\r\n%b\r\n" % key) for key in keys] == [1] * len(keys)
    outcome = [
        b"keys=%d," % count in info
        for count, info in zip(counts, masters.call("INFO"), strict=True)
    ]
    assert all(outcome)
    for name, client in masters.clients.items():
        local_keys = set(masters.scan_remaining(name))
        assert {
            client.pipeline(("RANDOMKEY",))[0].split(b"\r\n")[1] for _ in range(20)
        } <= local_keys
    assert masters.clients["n1"].pipeline(("FLUSHALL",)) == [b"+OK\r\n"]
    assert [int(reply[1:]) for reply in masters.call("DBSIZE")] == [0, *counts[1:]]


def test_plain_client_sees_all_keys_on_any_node() -> None:
    stage, keys = populated_cluster()
    clients = NodeClients(stage, aware=False)
    assert clients.call("DBSIZE") == [b":%d\r\n" % len(keys)] * 3
    for name in clients.clients:
        assert sorted(clients.scan_remaining(name)) == sorted(keys)


def test_named_library_sees_all_keys_after_topology_request() -> None:
    stage, keys = populated_cluster()
    masters = NodeClients(stage)
    for client in masters.clients.values():
        client.pipeline(("CLIENT", "SETINFO", "LIB-NAME", "any"))
    assert masters.call("DBSIZE") == [b":%d\r\n" % len(keys)] * 3


def test_scan_of_all_nodes_survives_leader_change() -> None:
    """Leadership moves from a node that has not been scanned yet to one that has."""
    stage, keys = populated_cluster()
    leader, *others = sorted(stage.cluster.names, key=lambda name: name != stage.leader(0))
    masters = NodeClients(stage)
    found = [key for name in others for key in masters.scan_remaining(name)]
    stage.lead(0, others[0])
    assert set(found + masters.scan_remaining(leader)) == set(keys)


def test_scan_continues_on_any_connection() -> None:
    """Clients have several connections per node, and request the topology on only one."""
    stage, keys = populated_cluster()
    masters = NodeClients(stage)
    others = NodeClients(stage, aware=False)
    found = []
    for name in masters.clients:
        page, cursor = masters.page(name)
        found += page + (others.scan_remaining(name, cursor) if cursor != b"0" else [])
    assert sorted(found) == sorted(keys)
    page, cursor = others.page("n1")
    assert sorted(page + masters.scan_remaining("n1", cursor)) == sorted(keys)
