"""Key colocation by the ``colocate_prefixes`` setting."""

import random
from pathlib import Path

import pytest
import redis

from raftcache.cache.keyspace.hash_slots import slot_of
from raftcache.cluster.slots import SlotMap
from raftcache.compat.redis.server.replies import array, bulk, integer
from raftcache.config.schema import DEFAULT_COLOCATE_PREFIXES
from raftcache.testing.local_cluster import ClusterSpec, LocalCluster
from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import GROUPS, Client

SLOTS = SlotMap(6, DEFAULT_COLOCATE_PREFIXES)


@pytest.mark.parametrize(
    "keys",
    [
        b"bull:mail:wait bull:mail:active bull:mail:17 bull:mail:17:lock \0db1:bull:mail:id",
        b"rq:queue:default rq:job:5f rq:workers rq:wip:default",
        b"arq:queue arq:job:5f arq:in-progress:5f",
        b"dramatiq dramatiq:default dramatiq:default.msgs dramatiq:__heartbeats__",
        b"celery celery\x06\x163 celery\x06\x169",
        b"unacked unacked_index unacked_mutex",
        b"queues queue:default queue:low",
    ],
)
def test_colocation_keys_of_a_queue_share_a_slot(keys: bytes) -> None:
    assert len({SLOTS.slot_of(key) for key in keys.split()}) == 1


@pytest.mark.parametrize(
    "key", [b"celery-task-meta-5f", b"bull:mail", b"rq:{mail}:x", b"xrq:1", b"r", b"", b"user:7"]
)
def test_colocation_ignores_unmatched_and_tagged_keys(key: bytes) -> None:
    assert SLOTS.slot_of(key) == slot_of(key)


def test_colocation_gives_each_bullmq_queue_its_own_slot() -> None:
    assert SLOTS.slot_of(b"bull:a:wait") == slot_of(b"bull:a:") != SLOTS.slot_of(b"bull:b:wait")


def test_colocation_native_matches_python() -> None:
    rng = random.Random(1)
    fragments = [
        b"ab",
        b"a",
        b"b",
        b":",
        b"]",
        b"{",
        b"}",
        b"*",
        b"\n",
        b"\0",
        b"\0db3:",
        "é".encode(),
    ]
    keys = [b"".join(rng.choices(fragments, k=rng.randrange(7))) for _ in range(5000)]
    slots = SlotMap(251, ["ab*:b*]", "ab:*", "aa*éa", "ab", "b]", "é:"])
    assert sum(slots.slot_of(key) != slot_of(key) for key in keys) > 300
    assert slots.groups_of(keys) == [slots.table[slots.slot_of(key)] for key in keys]


def test_colocation_serves_cluster_client_without_redirect() -> None:
    stage = Stage(groups=GROUPS)
    stage.wait(3.0)
    slot = slot_of(b"rq:")
    for name in stage.cluster.names:
        client = Client(stage, name)
        client.pipeline(("CLUSTER", "SLOTS"))
        assert client.pipeline(
            ("SET", "rq:a", name), ("MGET", "rq:a", "rq:b"), ("CLUSTER", "KEYSLOT", "rq:a")
        ) == [b"+OK\r\n", array([bulk(name.encode()), b"$-1\r\n"]), integer(slot)]
        assert client.pipeline(("MGET", "rq:a", "arq:a"))[0].startswith(b"-CROSSSLOT")
    assert Client(stage, "n1").pipeline(("CLUSTER", "COUNTKEYSINSLOT", str(slot))) == [integer(1)]


def reported_slots(cluster: LocalCluster) -> set[int]:
    cluster.wait_until_ready()
    clients = (redis.Redis.from_url(f"redis://{address}") for address in cluster.resp)
    return {client.execute_command("CLUSTER", "KEYSLOT", "rq:a") for client in clients}


@pytest.mark.integration
def test_colocation_cluster_value_overrides_joining_node(tmp_path: Path) -> None:
    plan = ClusterSpec(
        nodes=1, groups=3, port=0, directory=tmp_path, settings={"colocate_prefixes": []}
    )
    with LocalCluster(plan) as cluster:
        cluster.wait_until_ready()
        cluster.add_node({"colocate_prefixes": ["rq:"]})
        assert reported_slots(cluster) == {slot_of(b"rq:a")}
