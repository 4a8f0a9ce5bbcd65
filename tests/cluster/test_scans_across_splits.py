"""Listings, deletions by prefix, ``KEYS`` and ``SCAN`` miss no key when groups split."""

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from jepsen_like.simulation.cluster import HTTP_PORT
from raftcache.cache.databases import PREFIXES
from raftcache.cache.ops import Set
from raftcache.cluster import prefix_deletion
from raftcache.cluster.replica import scans
from raftcache.cluster.replica.replica import Replica
from raftcache.cluster.slots import SlotMap
from tests.support.acl.http import body
from tests.support.acl.simulated_client import Client
from tests.support.cluster.stage import Stage
from tests.support.http.wire import request
from tests.support.resp.wire import strings

KEYS = [b"p:%02d" % number for number in range(60)]


@pytest.fixture
def stage(monkeypatch: pytest.MonkeyPatch) -> Stage:
    monkeypatch.setattr(scans, "MAX_COUNT", 7)
    monkeypatch.setattr(prefix_deletion, "MAX_CHUNK_KEYS", 3)
    monkeypatch.setattr(prefix_deletion, "FIRST_KEYS", 4)
    filled = Stage(size=1, durable=False, groups=1, default_timeout=60.0)
    filled.batch([Set(prefix + key, b"v") for prefix in PREFIXES[:2] for key in KEYS])
    return filled


def split(stage: Stage, groups: int = 4) -> None:
    stage.cluster.raise_groups(groups)
    stage.until(lambda: stage.node().topology.member_list.owners == groups, 30.0)


def split_during(
    stage: Stage, begin: Callable[[], object], owner: type = scans.Scans, method: str = "_resume"
) -> None:
    """Begin a request, and delay the fourth call of a method until the group has split."""
    original = getattr(owner, method)
    calls = list[Callable[[], None]]()

    def delay(*args: object) -> None:
        calls.append(partial(original, *args))
        if len(calls) != 4:
            calls[-1]()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(owner, method, delay)
        begin()
        stage.until(lambda: len(calls) >= 4)
    split(stage)
    stage.node().process.call_soon(calls[3])
    stage.wait(1.0)


def http_across_split(stage: Stage, method: str, query: str, *delayed: Any) -> Any:
    client = Client(stage, port=HTTP_PORT)
    data = request(method, f"/v1/keys?{query}", None, {})
    begin = partial(stage.node().process.call_soon, client.connection.data_received, data)
    split_during(stage, begin, *delayed)
    return body(client.data)


def test_listing_returns_full_page_across_split(stage: Stage) -> None:
    page = http_across_split(stage, "GET", "limit=50")
    assert [key.encode() for key in page["keys"]] == KEYS[:50]


@pytest.mark.parametrize("delayed", [(), (Replica, "submit")], ids=["scan", "deletion"])
def test_prefix_deletion_deletes_all_keys_across_split(stage: Stage, delayed: Any) -> None:
    assert http_across_split(stage, "DELETE", "prefix=p:", *delayed) == {"deleted": len(KEYS)}


@pytest.mark.parametrize(
    "line", ["KEYS *", "KEYS p:*", "EVAL return(redis.call(ARGV[1],ARGV[2])) 0 KEYS *"]
)
def test_keys_returns_each_key_once_across_split(stage: Stage, line: str) -> None:
    client = Client(stage)
    split_during(stage, partial(client.send, line))
    assert sorted(strings(bytes(client.data))) == KEYS


def test_flushdb_deletes_all_keys_across_split(stage: Stage) -> None:
    split_during(stage, partial(Client(stage).send, "FLUSHDB"))
    assert Client(stage).call("DBSIZE") == b":0\r\n"


def scan_from(client: Client, cursor: bytes) -> list[bytes]:
    cursor, *keys = strings(client.call(f"SCAN {int(cursor)} COUNT 5"))
    return keys + (scan_from(client, cursor) if int(cursor) else [])


def test_scan_misses_no_key_when_group_splits_within_page(stage: Stage) -> None:
    client = Client(stage)
    split_during(stage, partial(client.send, "SCAN 0 COUNT 30"))
    cursor, *found = strings(bytes(client.data))
    assert {*found, *scan_from(Client(stage), cursor)} == {*KEYS}


def test_scan_of_one_node_covers_children_that_others_lead(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    split(stage, 2)
    monkeypatch.setattr(stage.node().balancer, "advertised_groups", lambda **_: [0])
    client = Client(stage)
    client.call("CLUSTER SLOTS")
    cursor, *found = strings(client.call("SCAN 0 COUNT 5"))
    split(stage)
    assert {*found, *scan_from(client, cursor)} == {x for x in KEYS if SlotMap(2).group_of(x) == 0}


def test_keys_reads_both_tables_during_sweep(stage: Stage, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftcache.cache.keyspace.scan.FETCHED_KEYS", 3)
    monkeypatch.setattr("raftcache.cache.keyspace.scan.FEW_KEYS", 3)
    monkeypatch.setattr("raftcache.cache.keyspace.store.SWEEP_KEYS", 1)
    cache = stage.node().replicas[0].machine.cache
    replica = stage.node().replicas[0]
    stage.cluster.raise_groups(2)
    stage.until(lambda: len(cache.tables) == 2)
    monkeypatch.setattr(replica.proposer, "reserve_split_step", lambda: None)
    stage.until(lambda: len(cache.tables[1]) > 10)
    for pattern in ("*", "p:*"):
        assert sorted(strings(Client(stage).call(f"KEYS {pattern}"))) == KEYS
    assert len(cache.tables) == 2
