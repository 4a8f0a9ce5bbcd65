"""``GET /v1/usage`` on simulated clusters."""

from collections.abc import Iterator
from itertools import product
from types import SimpleNamespace
from typing import Any

import pytest

from raftcache.cache.ops import Get, Set
from raftcache.cluster.usage.reporter import MAX_WAITING
from raftcache.cluster.usage.summary import Summary
from tests.support.acl.code_paths import request
from tests.support.acl.http import body
from tests.support.acl.world import NATIVE_MODES, WorldConnection
from tests.support.cluster.stage import Stage
from tests.support.http.simulated_client import PendingRequest, close_requests  # noqa: F401
from tests.support.resp.simulated_client import Client

pytestmark = pytest.mark.usefixtures("close_requests")

REQUESTS = {
    "resp": {
        "SET @a 1; GET @a; GET @b; INCR @a; DEL @a": (2, 1, 3),
        "MSET @{a} 1 @{b} 2; MGET @{a} @{b} @c; DEL @{a} @{b}": (3, 2, 4),
        "MSET @{a}1 1 @{a}2 2; MGET @{a}1 @{a}3": (2, 1, 2),
        "HSET @a f 1; HGET @a f; HGETALL @b; RPUSH @c 1; BLPOP @c 1": (2, 1, 3),
        "WATCH @c; MULTI; SET @{a} 1; SADD @{b} 1; GET @{a}; SCARD @d; EXEC": (2, 1, 2),
        "EVAL return(1) 2 @{a} @{b}; EVAL_RO return(1) 1 @a": (1, 0, 2),
        "SET @a 1; GETEX @a EX 100; TTL @a": (2, 2, 2),
    },
    "memcached": {"set @a 0 0 1\r\n1; get @a @b; mg @a v; delete @a": (3, 2, 2)},
    "http": {
        "PUT keys/@a 1; GET keys/@a; GET keys/@b; POST keys/@a/incr": (2, 1, 2),
        "PUT keys/@a 1; GET keys?prefix=@&metadata=true; DELETE keys?prefix=@": (0, 0, 2),
        "GET keys/@a?consistency=stale; GET keys/@a?consistency=linearizable": (2, 0, 0),
        'POST batch [{"op":"incr","key":"@a"},{"op":"get","key":"@a"}]': (1, 1, 1),
        'POST batch {"atomic":true,"operations":'
        '[{"op":"incr","key":"@{a}"},{"op":"get","key":"@{b}"}]}': (1, 0, 1),
    },
}
"""The reads, hits and writes of some requests. ``@`` stands for a prefix of their own."""


def report(stage: Stage, node: str = "n1") -> Any:
    pending = PendingRequest(stage, node, "/v1/usage?limit=100")
    assert pending.status() == 200
    return body(pending.data)


def fill(stage: Stage) -> None:
    stage.batch([Set(b"a:%d" % number, b"v") for number in range(100)])


@pytest.mark.parametrize("native", NATIVE_MODES)
def test_each_request_counts_once(native: bool) -> None:
    stage = Stage(
        durable=False, native=native, size=4, replication=3, memcached_bind="0.0.0.0:11211"
    )
    world: Any = SimpleNamespace(stage=stage)
    expected: dict[str, tuple[int, int, int]] = {}
    for node, (port, cases) in product(stage.cluster.names, REQUESTS.items()):
        client = WorldConnection(world, port, node)
        for number, (lines, counts) in enumerate(cases.items()):
            expected[prefix := f"{node}{port}{number}:"] = counts
            for line in lines.replace("@", prefix).split("; "):
                if port == "resp":
                    client.replies(line.split())
                elif port == "http":
                    method, path, *data = line.split()
                    client.exchange(request(method, f"/v1/{path}", "".join(data)))
                else:
                    client.exchange(line.encode() + b"\r\n")
        client.disconnect()
    rows = report(stage, "n4")["prefixes"]
    assert {x["prefix"]: (x["reads"], x["hits"], x["writes"]) for x in rows} == expected


def test_repeated_cross_group_read_counts_once() -> None:
    stage = Stage(durable=False, native=True)
    stage.lead(0, "n1")
    stage.lead(1, "n2")
    stage.cluster.network.delay("n1", "n2", 0.02)
    stage.cluster.network.delay("n1", "n3", 0.02)
    reader = Client(stage, "n1")
    reader.send(("MGET", "{a}", "{b}"))
    stage.wait(0.002)
    stage.set(b"{a}", b"new", "n2")
    assert b"new" in reader.replies(1)[0]
    assert report(stage)["total"]["reads"] == 2


def test_large_transaction_is_sampled() -> None:
    stage = Stage(durable=False, size=1, groups=1, native=True, max_memory="256MB")
    pairs = (each for number in range(10_000) for each in (f"a:{number}", "v"))
    assert Client(stage, "n1").pipeline(("MSET", *pairs)) == [b"+OK\r\n"]
    assert report(stage)["total"]["writes"] == pytest.approx(10_000, rel=0.1)


def test_keys_and_evictions_count_once_across_leaders() -> None:
    stage = Stage(durable=False, groups=1, max_memory="4MB")
    for leader in stage.cluster.names:
        stage.lead(0, leader)
        for number in range(40):
            stage.set(f"a:{leader}{number}".encode(), bytes(100_000))
    stats = stage.node("n3").replicas[0].machine.stats
    (row,) = report(stage)["prefixes"]
    assert stats.evictions > 80
    assert (row["keys"], row["bytes"]) == (stats.entries, stats.bytes)
    assert (row["writes"], row["evictions"]) == (120, stats.evictions)


def test_report_is_complete_or_marked_during_splits() -> None:
    stage = Stage(durable=False, groups=1)
    fill(stage)
    stage.cluster.raise_groups(3)
    for _ in range(100):
        found = report(stage)
        assert found["total"]["keys"] == 100 or found["missing_groups"]
        if stage.node().topology.member_list.owners == 3 and not found["missing_groups"]:
            return
    pytest.fail("the splits did not finish")


def test_unresponsive_node_makes_report_partial() -> None:
    stage = Stage(durable=False, groups=1)
    stage.lead(0, "n3")
    fill(stage)
    stage.batch([Get(b"a:1")], "n3")
    stage.isolate("n3")
    first, second = report(stage), report(stage)
    assert (first["missing_nodes"], first["missing_groups"]) == (["n3"], [0])
    assert (second["missing_nodes"], second["missing_groups"]) == (["n3"], [])
    assert [second["total"][x] for x in ("keys", "writes", "reads")] == [100, 100, 0]
    stage.cluster.crash("n2", power=False)
    stage.wait(5.0)
    alone = report(stage)
    assert (alone["missing_nodes"], alone["total"]["keys"]) == (["n2", "n3"], 100)


def test_equal_requests_share_reports_and_others_are_limited() -> None:
    stage = Stage(durable=False, size=1)
    equal = [PendingRequest(stage, "n1", "/v1/usage") for _ in range(20)]
    assert {each.status(0.5) for each in equal} == {200}
    different = [PendingRequest(stage, "n1", f"/v1/usage?prefix={x}") for x in range(20)]
    assert [each.status() for each in different].count(200) == MAX_WAITING
    assert b"max_usage_reports" in different[-1].data


def test_slow_reports_do_not_time_each_other_out(monkeypatch: pytest.MonkeyPatch) -> None:
    stage = Stage(durable=False, size=1, groups=1)

    def add_keys(*_: object) -> Iterator[None]:
        end = stage.node().now() + 0.8
        while stage.node().now() < end:
            yield

    monkeypatch.setattr(Summary, "add_keys", add_keys)
    requests = [PendingRequest(stage, "n1", f"/v1/usage?prefix={x}") for x in range(5)]
    for each in requests:
        assert each.status() == 200
        assert body(each.data)["missing_nodes"] == []


def test_cross_group_command_on_existing_keys_is_no_miss() -> None:
    stage = Stage(durable=False, size=1)
    Client(stage, "n1").pipeline(
        ("SADD", "{a}", "1"), ("SADD", "{b}", "1"), ("SUNION", "{a}", "{b}")
    )
    total = report(stage)["total"]
    assert (total["reads"], total["hit_ratio"]) == (2, None)
