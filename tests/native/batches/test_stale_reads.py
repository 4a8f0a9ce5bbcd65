"""Tests that stale reads take the fast path, and are as fresh there as they are in Python."""

from typing import Any

import pytest

from raftcache.cluster.messages import BatchKind
from tests.support.cluster.stage import Stage
from tests.support.native.http import HttpClient, create_server
from tests.support.resp.simulated_client import Client, front_end

OK = b"+OK\r\n"
OLD = b"$3\r\nold\r\n"
NEW = b"$3\r\nnew\r\n"
STALE = "consistency=stale"
on_both_paths = pytest.mark.parametrize("native", [True, False])


@pytest.fixture
def stage() -> Stage:
    """A cluster with the value ``old`` in each of two groups, both of which n1 leads."""
    stage = Stage(durable=False, native=True, leader_placement="follow")
    for group in 0, 1:
        stage.lead(group, "n1")
        stage.set(stage.key_of(group), b"old")
    stage.wait(0.5)
    return stage


def record_batches(stage: Stage, name: str) -> list[tuple[BatchKind, float | None, int]]:
    """Return a list that receives the kind, bound and length of each batch of the fast path."""
    router = stage.node(name).router
    batches = []
    submit = router.submit_batch

    def record(*args: Any) -> None:
        _, _, ops, callers, _, kind = args
        batches.append((kind, callers.max_staleness_s, len(ops)))
        submit(*args)

    router.submit_batch = record  # type: ignore[method-assign, assignment]
    return batches


def test_only_equal_bounds_and_timeouts_share_a_batch(stage: Stage) -> None:
    expected = {
        "": (BatchKind.READ, None),
        "?timeout=2s": (BatchKind.READ, None),
        f"?{STALE}": (BatchKind.STALE_READ, None),
        f"?{STALE}&max_staleness=1m": (BatchKind.STALE_READ, 60.0),
        f"?max_staleness=1ms&{STALE}": (BatchKind.STALE_READ, 0.001),
        f"?{STALE}&timeout=1ms": (BatchKind.STALE_READ, None),
        f"?{STALE}&timeout=2s": (BatchKind.STALE_READ, None),
        f"?timeout=2s&{STALE}&max_staleness=2": (BatchKind.STALE_READ, 2.0),
    }
    server = create_server(stage, True, "n2")
    clients = [(HttpClient(stage, server), query) for query in expected for _ in range(2)]
    batches = record_batches(stage, "n2")
    for client, query in clients:
        client.send("GET", f"/v1/keys/k{query}")
    for client, _ in clients:
        client.receive()
    assert sorted(batches, key=str) == sorted(((*x, 2) for x in expected.values()), key=str)


@pytest.mark.parametrize(
    ("method", "target"),
    [
        ("GET", "keys/k?max_staleness=1s"),
        ("GET", f"keys/k?{STALE}&{STALE}"),
        ("DELETE", f"keys/k?{STALE}"),
        ("POST", f"batch/get?{STALE}"),
    ],
)
def test_misplaced_staleness_parameter_is_rejected(stage: Stage, method: str, target: str) -> None:
    client = HttpClient(stage, create_server(stage, True))
    body = '{"keys_base64":["aw=="]}' if method == "POST" else None
    client.send(method, f"/v1/{target}", "Content-Type: application/json", body=body)
    assert client.receive().startswith(b"HTTP/1.1 400")


@on_both_paths
@pytest.mark.parametrize(
    ("query", "status"),
    [("", 503), (f"{STALE}&max_staleness=200ms&", 503), (f"{STALE}&max_staleness=1m&", 200)],
)
def test_isolated_replica_serves_http_reads_within_their_bound(
    stage: Stage, native: bool, query: str, status: int
) -> None:
    """The read is pipelined between two unbounded ones, whose level it must not adopt."""
    key = stage.key_of(0)
    client = HttpClient(stage, create_server(stage, native, "n2"))
    stage.stale(key, "n2", 0.0)
    stage.isolate("n2")
    stage.set(key, b"new")
    stage.wait(0.3)
    request = "GET /v1/keys/{}?{}timeout=1s HTTP/1.1\r\nHost: localhost\r\n\r\n"
    data = "".join(request.format(key.decode(), x) for x in (f"{STALE}&", query, f"{STALE}&"))
    client.call(client.connection.data_received, data.encode())
    assert client.connection.pending_operations == native
    stage.wait(3.0)
    _, first, second, _ = client.receive().split(b"HTTP/1.1 ")
    assert first.endswith(b"old")
    assert int(second[:3]) == status


def read_only_client(stage: Stage, name: str, native: bool) -> Client:
    client = Client(stage, name, front_end(stage, name, native))
    assert client.pipeline(("READONLY",)) == [OK]
    return client


@on_both_paths
def test_follower_serves_every_form_of_read_after_readonly(stage: Stage, native: bool) -> None:
    a, b = stage.key_of(0), stage.key_of(1)
    Client(stage, "n1").pipeline(("HSET", "h", "f", "old"))
    stage.wait(0.5)
    client = read_only_client(stage, "n2", native)
    batches = record_batches(stage, "n2")
    reads = {
        ("GET", a): OLD,
        ("MGET", a, b): b"*2\r\n" + OLD + OLD,
        ("EXISTS", a, b, "missing"): b":2\r\n",
        ("HGET", "h", "f"): OLD,
        ("GETRANGE", a, "0", "-1"): OLD,
    }
    assert client.pipeline(*reads) == [*reads.values()]
    assert sum(length for *_, length in batches) == 8 * native
    assert client.pipeline(("OBJECT", "FREQ", "missing")) == [b"$-1\r\n"]
    assert {each[:2] for each in batches} <= {(BatchKind.STALE_READ, 1.0)}
    assert client.pipeline(("SET", a, "new"))[0].startswith(b"-MOVED")
    assert client.pipeline(("DEL", a, b))[0].startswith(b"-CROSSSLOT")


@on_both_paths
def test_readonly_bound_holds_on_an_isolated_replica(stage: Stage, native: bool) -> None:
    key = stage.key_of(0)
    client = read_only_client(stage, "n2", native)
    assert client.pipeline(("GET", key)) == [OLD]
    stage.isolate("n2")
    stage.set(key, b"new")
    assert client.pipeline(("GET", key)) == [OLD]
    stage.wait(1.0)
    client.send(("GET", key))
    assert client.replies(1, 30.0)[0].startswith(b"-CLUSTERDOWN")


@pytest.mark.parametrize("switch", ["READWRITE", "RESET"])
def test_reads_are_linearizable_again_after_readonly(stage: Stage, switch: str) -> None:
    key = stage.key_of(0)
    client = read_only_client(stage, "n1", True)
    batches = record_batches(stage, "n1")
    for command in ("GET", key), (switch,), ("GET", key):
        client.pipeline(command)
    assert batches == [(BatchKind.STALE_READ, 1.0, 1), (BatchKind.READ, None, 1)]


def test_read_after_readonly_joins_the_writes_of_its_pipeline(stage: Stage) -> None:
    a = stage.key_of(0)
    b = stage.key_of(1)
    client = read_only_client(stage, "n1", True)
    batches = record_batches(stage, "n1")
    replies = client.pipeline(("GET", a), ("SET", a, "new"), ("MGET", a, b))
    assert replies == [OLD, OK, b"*2\r\n" + NEW + OLD]
    assert batches == [(BatchKind.WRITE, None, 3), (BatchKind.STALE_READ, 1.0, 1)]


def test_node_without_a_replica_forwards_stale_reads() -> None:
    stage = Stage(durable=False, native=True, size=4, replication=3, groups=1)
    (name,) = (name for name, node in stage.cluster.nodes.items() if not node.replicas)
    stage.set(b"k", b"old")
    stage.wait(1.5)
    redis = read_only_client(stage, name, True)
    http = HttpClient(stage, create_server(stage, True, name))
    batches = record_batches(stage, name)
    http.send("GET", f"/v1/keys/k?{STALE}")
    assert http.receive().endswith(b"old")
    assert redis.pipeline(("GET", "k")) == [OLD]
    assert batches == [(BatchKind.STALE_READ, None, 1), (BatchKind.STALE_READ, 1.0, 1)]
