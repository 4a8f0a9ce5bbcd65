"""Large writes wait until all their replicas have memory, and delay no small request."""

import asyncio
from collections.abc import Callable
from typing import Any, Final

import pytest
from msgspec.structs import replace

from jepsen_like.simulation import cluster
from raftcache.cache.ops import POOL_FULL, REVOKED, Get, Result, Set, Status
from raftcache.cluster.request_context import RequestContext
from raftcache.cluster.routing import large_writes
from raftcache.cluster.routing.large_writes import EXPIRY_S, POOL_DIVISOR
from raftcache.cluster.txn import sequencer
from raftcache.cluster.txn.coordinator import Transactions
from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import Client

VALUE: Final = bytes(10_000)
NODES: Final = ("n1", "n2", "n3")
WRITTEN: Final = (Status.OK, Status.CREATED)


@pytest.fixture
def stage(monkeypatch: pytest.MonkeyPatch) -> Stage:
    """A cluster with three leaders, in whose pools two writes of ``VALUE`` fit."""
    monkeypatch.setattr(large_writes, "LARGE_BYTES", len(VALUE))
    monkeypatch.setattr(large_writes, "UNRESERVED_BYTES", 0)
    stage = Stage(groups=3, durable=False)
    for name in NODES:
        stage.node(name).client_memory.resize(POOL_DIVISOR * 25_000)
    return stage


def context(stage: Stage, via: str, *, extensible: bool = True) -> RequestContext:
    return RequestContext(stage.node(via).now() + 1.0, extensible, timeout_s=1.0)


def write(stage: Stage, via: str, key: bytes, **options: Any) -> asyncio.Future[Result]:
    return stage.node(via).write(context(stage, via, **options), Set(key, VALUE))


def occupy(stage: Stage, via: str) -> Callable[[], None]:
    """Fill all pools with a write that never ends, and return the function that ends it."""
    finishers: list[Any] = []
    writes = stage.node(via).router.large_writes
    writes.submit(context(stage, via), [Set(b"k", 3 * VALUE)], finishers.append, lambda _: None)
    stage.until(lambda: bool(finishers))
    return lambda: finishers[0]([Result(Status.OK)])


def test_large_writes_through_all_nodes_fit_into_every_replica(stage: Stage) -> None:
    futures = [
        write(stage, via, stage.key_of(number % 3, number)) for number in range(9) for via in NODES
    ]
    peak = 0

    def finished() -> bool:
        nonlocal peak
        peak = max(peak, sum(stage.node(name).router.bytes for name in NODES))
        return all(future.done() for future in futures)

    stage.until(finished)
    assert all(future.result().status in WRITTEN for future in futures)
    assert 2 * len(VALUE) < peak < 3 * len(VALUE)
    stage.until(lambda: not any(stage.node(name).client_memory.write_bytes for name in NODES))


def test_large_transactions_on_the_same_keys_do_not_deadlock(stage: Stage) -> None:
    ops = [Set(stage.key_of(group), VALUE) for group in range(3)]
    futures = [stage.node(via).batch(context(stage, via), ops, atomic=True) for via in 3 * NODES]
    assert all(x.status in WRITTEN for future in futures for x in stage.result(future))


def test_waiting_writes_start_in_order_with_their_whole_timeout(stage: Stage) -> None:
    release = occupy(stage, "n3")
    futures = []
    for via in ("n2", "n1", "n3", "n2"):
        futures.append(stage.node(via).write(context(stage, via), Set(b"k", 2 * VALUE)))
        stage.wait(0.1)
    stage.wait(2 * EXPIRY_S)
    assert not any(future.done() for future in futures)
    release()
    versions = [stage.result(future).version for future in futures]
    assert 0 < versions[0] < versions[1] < versions[2] < versions[3]


def test_stuck_transaction_delays_large_writes_only_once(stage: Stage) -> None:
    memory = stage.node("n2").client_memory
    memory.prepared_bytes = lambda: memory.limit
    future = write(stage, "n1", stage.key_of(0))
    stage.wait(large_writes.MAX_PREPARED_S - 1)
    assert not future.done()
    assert stage.result(future).status is Status.CREATED
    assert stage.result(write(stage, "n1", stage.key_of(1))).status is Status.CREATED


def test_large_write_waits_until_a_committed_transaction_is_applied(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def lose_decision(*args: Any, **options: Any) -> None:
        pass

    node = stage.node()
    ops = [Set(stage.key_of(number % 2, number), b"v") for number in range(400)]
    with monkeypatch.context() as patch:
        patch.setattr(Transactions, "decide", lose_decision)
        patch.setattr(sequencer, "suits_sequencer", lambda op: False)
        results = stage.result(node.batch(context(stage, "n1"), ops, atomic=True))
        assert all(each.status in WRITTEN for each in results)
        future = write(stage, "n2", stage.key_of(2))
        stage.wait(3.0)
        assert not future.done()
    for name in NODES:
        stage.node(name).transactions.coordinated.clear()
    assert stage.result(future).status is Status.CREATED


def test_small_requests_pass_a_write_that_exceeds_the_queue(stage: Stage) -> None:
    node = stage.node()
    node.client_memory.resize(len(VALUE))
    stage.node(stage.leader(0)).replicas[0].proposer.pause()
    large = write(stage, "n1", stage.key_of(0))
    stage.until(lambda: node.router.bytes > len(VALUE))
    assert stage.set(stage.key_of(1), b"v").status is Status.CREATED
    assert not large.done()


def test_own_timeout_of_a_waiting_write_names_the_limit(stage: Stage) -> None:
    release = occupy(stage, "n2")
    assert stage.result(write(stage, "n1", b"late", extensible=False)) == POOL_FULL
    release()
    assert stage.read(b"late").status is Status.NOT_FOUND


def test_waiting_write_of_a_revoked_client_is_not_applied(stage: Stage) -> None:
    release = occupy(stage, "n2")
    caller: Any = type("Caller", (), {"revoked": False, "disconnected": False})
    future = stage.node().write(replace(context(stage, "n1"), caller=caller), Set(b"a", VALUE))
    stage.wait(0.1)
    caller.revoked = True
    release()
    assert stage.result(future) == REVOKED


def test_timeouts_of_waiting_writes_do_not_add_up(stage: Stage) -> None:
    stage.node(stage.leader(0)).replicas[0].proposer.pause()
    futures = [write(stage, "n1", stage.key_of(0, number)) for number in range(20)]
    stage.wait(2.5)
    assert all(future.done() for future in futures)


@pytest.mark.parametrize("fault", ["crash", "partition"])
def test_failed_node_neither_grants_nor_holds_memory(stage: Stage, fault: str) -> None:
    stage.lead(0, "n2")
    occupy(stage, "n1")
    if fault == "crash":
        stage.cluster.crash("n1", power=False)
    else:
        stage.isolate("n1")
    assert stage.result(write(stage, "n3", stage.key_of(0)), 3 * EXPIRY_S).status in WRITTEN


def test_write_within_the_unreserved_share_does_not_wait(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    occupy(stage, "n2")
    monkeypatch.setattr(large_writes, "UNRESERVED_BYTES", 3 * 15_000)
    first, second = write(stage, "n1", b"a"), write(stage, "n1", b"b")
    assert stage.result(first).status is Status.CREATED
    stage.wait(0.5)
    assert not second.done()


@pytest.fixture
def uneven(monkeypatch: pytest.MonkeyPatch) -> Stage:
    """A cluster in which ``n3`` has 512 MB, and the others have 4 GB."""
    settings_of = cluster.node_settings

    def node_settings(*args: Any, **options: Any) -> Any:
        settings = settings_of(*args, **options)
        if settings.node == "n3":
            return settings
        pool = dict.fromkeys(("max_memory_clients", "max_work_bytes"), 384 * 2**20)
        return settings.model_copy(update=pool | {"max_memory": 2**32})

    monkeypatch.setattr(cluster, "node_settings", node_settings)
    stage = Stage(groups=1, durable=False)
    stage.lead(0, "n1")
    stage.until(lambda: stage.node().topology.members["n3"].max_write_bytes > 0)
    return stage


def test_write_limit_follows_the_smallest_replica_even_while_it_is_down(uneven: Stage) -> None:
    uneven.cluster.crash("n3", power=False)
    value = bytes(2**20)
    results = uneven.batch([Set(b"k%d" % number, value) for number in range(33)])
    assert {result.status for result in results} == {Status.LIMIT_EXCEEDED}
    assert b"33554432 bytes, the limit of its smallest replica" in (results[0].value or b"")
    assert uneven.read(b"k0").status is Status.NOT_FOUND


def test_effects_limit_follows_the_smallest_replica(uneven: Stage) -> None:
    topology = uneven.node().topology
    assert topology.max_effects_bytes(NODES) == 96 * 2**20
    topology.members["n3"] = replace(topology.members["n3"], max_write_bytes=2**19)
    script = "for i = 1, 100 do redis.call('SET', 'k' .. i, string.rep('x', 50000)) end"
    client = Client(uneven, "n1")
    reply, exists = client.pipeline(("EVAL", script, "0"), ("EXISTS", "k1"))
    assert b"on the smallest node" in reply
    assert exists == b":0\r\n"


def test_small_read_does_not_wait_with_a_large_one_in_its_batch() -> None:
    stage = Stage(size=1, groups=1, durable=False)
    node = stage.node()
    ballast = bytes(2**20)
    stage.set(b"long", bytes(50_000))
    node.client_memory.resize(len(ballast))
    node.client_memory.has_unread_backlog = lambda: True
    large = node.batch(context(stage, "n1"), [Get(b"long")] * 6 + [Get(b"none")] * 20)
    small = node.read(context(stage, "n1"), b"none")
    assert stage.result(small).status is Status.NOT_FOUND
    assert not large.done()
    node.client_memory.has_unread_backlog = lambda: False
    assert len(stage.result(large)[0].value or b"") == 50_000


def test_long_replies_of_one_batch_are_built_in_parts() -> None:
    stage = Stage(size=1, groups=1, durable=False)
    client = Client(stage, "n1")
    client.pipeline(*[("RPUSH", "list", *["x" * 100] * 1000)] * 5)
    stage.node().redis.reply_builder.limit = 100_000
    read = ("LRANGE", "list", "0", "-1")
    replies = client.pipeline(read, ("LLEN", "list"), read, read, ("LLEN", "list"))
    assert [reply[:7] for reply in replies[1::3]] == [b":5000\r\n"] * 2
    assert replies[0].startswith(b"*5000\r\n") and replies[0] == replies[2] == replies[3]
