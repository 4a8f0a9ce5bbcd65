"""Responses that exceed one message or ``max_response_bytes``."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftcache.cache.command_batch import total_value_bytes
from raftcache.cache.engine import reply_limit, state_machine
from raftcache.cache.ops import (
    Append,
    Atomic,
    Condition,
    Delete,
    Expire,
    Get,
    Idempotent,
    Match,
    Move,
    Result,
    Set,
    Status,
)
from raftcache.cache.result_size import trim_results
from raftcache.cluster.request_context import RequestContext
from raftcache.cluster.routing import forwarder
from raftcache.cluster.routing.forwarder import MAX_CHUNK_BYTES
from raftcache.compat.memcached import operations
from raftcache.compat.redis.commands import COMMANDS_BY_NAME, operation_for
from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import Client

VALUES = st.one_of(st.none(), st.integers(0, 30).map(bytes))
PLAIN = st.builds(Result, st.just(Status.OK), st.integers(1, 9), VALUES)
COMPOUND = st.builds(lambda parts: Result(Status.OK, parts=tuple(parts)), st.lists(PLAIN))


@given(st.lists(st.one_of(PLAIN, COMPOUND)), st.integers(1, 60))
def test_trimmed_results_respect_limit_and_order(results: list[Result], limit: int) -> None:
    returned = trim_results(results, limit)
    assert total_value_bytes(returned) <= max(limit, 30)
    flat = [part for result in results for part in (result.parts or (result,))]
    found = [part for result in returned for part in (result.parts or (result,))]
    assert len(returned) == len(results)
    assert len(found) == len(flat)
    for before, after in zip(flat, found, strict=True):
        assert after == before or (after.status is Status.RESPONSE_TOO_LARGE and before.value)
    if total_value_bytes(results) <= limit:
        assert returned == results


VALUE = bytes(1024 * 1024)


def filled_cluster() -> tuple[Stage, str, list[bytes]]:
    """Return a five-node cluster, a node without a replica of some group, and large keys of that
    group.
    """
    stage = Stage(size=5, groups=5, replication=3, durable=False)
    name = stage.cluster.names[0]
    group = next(g for g in range(5) if g not in stage.node(name).replicas)
    keys = [stage.key_of(group, number) for number in range(6)]
    for key in keys:
        assert stage.write(Set(key, VALUE), stage.leader(group)).status is Status.CREATED
    return stage, name, keys


def test_forwarded_read_returns_many_large_values() -> None:
    """The results arrive in several messages."""
    stage, name, keys = filled_cluster()
    count = 12 * MAX_CHUNK_BYTES // len(VALUE)
    node = stage.node(name)
    connected = node.peers.incarnation_of("n2")
    batch_read = node.batch(
        RequestContext(node.now() + 5.0), [Get(key) for key in keys * (count // len(keys))]
    )
    single_read = node.read(RequestContext(node.now() + 5.0), keys[0])
    assert {result.value for result in stage.result(batch_read)} == {VALUE}
    assert stage.result(single_read).value == VALUE
    assert node.peers.incarnation_of("n2") == connected


def test_chunked_read_is_retried_after_leader_crash() -> None:
    stage, name, keys = filled_cluster()
    node = stage.node(name)
    group = stage.slots.group_of(keys[0])
    keys = [*keys * 10, b"{%b}missing" % keys[0]]
    pending = node.batch(RequestContext(node.now() + 5.0), [Get(key) for key in keys])
    leader = stage.leader(group)
    stage.until(lambda: any(sent.results for sent in node.router.forwarder._sent.values()))
    assert not pending.done()
    stage.cluster.crash(leader, power=False)
    *found, missing = stage.result(pending)
    assert missing.status is Status.NOT_FOUND
    assert {result.value for result in found} == {VALUE}


def test_forwarded_write_results_are_limited_to_one_response() -> None:
    """Unlike a read, a write cannot be repeated to fetch the rest."""
    stage, name, keys = filled_cluster()
    write = Atomic(tuple(Get(keys[0]) for _ in range(50)), independent=True)
    result = stage.write(write, name)
    limit = stage.node(name).router.limits.max_response_bytes
    returned = [part.value for part in result.parts if part.status is Status.OK]
    assert returned == [VALUE] * (limit // len(VALUE))
    omitted = result.parts[len(returned) :]
    assert {part.status for part in omitted} == {Status.RESPONSE_TOO_LARGE}
    edits = [Append(key, b"x", 2 * MAX_CHUNK_BYTES) for key in keys]
    node = stage.node(name)
    both = stage.result(node.batch(RequestContext(node.now() + 5.0), [*edits, *map(Get, keys)]))
    assert [each.number for each in both[:6]] == [len(VALUE) + 1] * 6
    assert [each.value for each in both[6:]] == [VALUE + b"x"] * 6


@pytest.mark.slow
def test_chunked_read_is_atomic() -> None:
    """A request reads one group at a single point in time, so it never sees half of an atomic
    write.
    """
    stage, name, keys = filled_cluster()
    node = stage.node(name)
    writer = stage.node(stage.leader(stage.slots.group_of(keys[0])))
    pending = node.batch(RequestContext(node.now() + 5.0), [Get(key) for key in keys * 10])
    written = [
        writer.write(
            RequestContext(node.now() + 5.0),
            Atomic(tuple(Set(key, value * len(VALUE)) for key in keys)),
        )
        for value in (b"a", b"b", b"c", b"d")
    ]
    assert len({result.value for result in stage.result(pending)}) == 1
    assert all(stage.result(each).status is Status.OK for each in written)
    second_read = node.batch(RequestContext(node.now() + 5.0), [Get(key) for key in keys * 10])
    assert {result.value for result in stage.result(second_read)} == {b"d" * len(VALUE)}


@pytest.mark.parametrize("groups", [1, 2])
@pytest.mark.parametrize("via_leader", [True, False])
def test_oversized_request_is_rejected_without_disconnects(groups: int, via_leader: bool) -> None:
    """In the log, the request would block replication and depose every leader."""
    stage = Stage(groups=2, durable=False, max_frame=33 * 1024 * 1024)
    leader = stage.leader(0)
    name = leader if via_leader else stage.followers(0)[0]
    node = stage.node(name)
    incarnations = [node.peers.incarnation_of(other) for other in stage.cluster.names]
    value = bytes(8 * 1024 * 1024)
    ops = [Set(stage.key_of(number % groups, number), value) for number in range(5 * groups)]
    results = stage.result(node.batch(RequestContext(node.now() + 5.0), ops, atomic=True))
    assert results[0].status is Status.LIMIT_EXCEEDED
    assert stage.set(stage.key_of(0), b"v", name).status is Status.CREATED
    assert stage.leader(0) == leader
    assert [node.peers.incarnation_of(other) for other in stage.cluster.names] == incarnations


def test_atomic_batch_with_large_reply_is_aborted() -> None:
    stage, name, keys = filled_cluster()
    node = stage.node(name)
    ops = [*[Get(keys[0])] * 50, Delete(keys[0])]
    results = stage.result(node.batch(RequestContext(node.now() + 5.0), ops, atomic=True))  # type: ignore[arg-type]
    assert {each.status for each in results} == {Status.ABORTED, Status.LIMIT_EXCEEDED}
    assert stage.result(node.read(RequestContext(node.now() + 5.0), keys[0])).value == VALUE


def test_forwarded_transactions_return_the_values_that_they_delete() -> None:
    stage, name, keys = filled_cluster()
    node = stage.node(name)
    limit = node.router.limits.max_response_bytes
    ops = [Atomic((*[Get(key)] * 20, Delete(key)), True, max_reply_bytes=limit) for key in keys[:2]]
    for result in stage.result(node.batch(RequestContext(node.now() + 5.0), ops)):
        assert [part.value for part in result.parts] == [*[VALUE] * 20, None]


def test_forwarded_writes_return_their_values_above_the_limit() -> None:
    stage = Stage(groups=1, durable=False, max_response_bytes=1)
    keys = [b"%d" % number for number in range(6)]
    for key in keys:
        stage.set(key, VALUE)
    ops = [
        *(Delete(key, get=True) for key in keys[:2]),
        *(Set(key, b"", get=True) for key in keys[2:4]),
        *(Expire(key, 1, get=True) for key in keys[4:]),
    ]
    assert [x.value for x in stage.batch(ops, stage.followers(0)[0])] == [VALUE] * 6


@pytest.mark.parametrize("groups", [1, 2])
def test_retry_with_another_reply_limit_is_recognized(groups: int) -> None:
    stage = Stage(durable=False)
    ops = tuple(Append(stage.key_of(number % groups, number), b"x", 9) for number in range(2))
    for name, limit in (("n1", 1000), ("n2", 2000)):
        node = stage.node(name)
        results = list[Result]()
        once = Idempotent(b"session", 1, Atomic(ops, max_reply_bytes=limit))
        node.atomically(RequestContext(node.now() + 5.0), once, results.extend)
        stage.wait(1.0)
        assert [part.number for part in results[0].parts] == [1, 1]


def test_coalesced_transactions_apply_once_when_reply_buffer_is_full(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The coalesced transactions share a forwarded batch with a read whose value exceeds the node's
    budget.
    """
    stage = Stage(groups=1, durable=False)
    node = stage.node(name := stage.followers(0)[0])
    stage.set(b"large", b"value")
    monkeypatch.setattr(forwarder, "MAX_CHUNK_BYTES", 0)
    monkeypatch.setattr(node.router.forwarder, "_max_buffered_bytes", 1)
    atomically = node.atomically

    def after_a_read(context: RequestContext, op: Atomic, *args: Any) -> None:
        node.batch(context, [Get(b"large"), Delete(b"missing")])
        atomically(context, op, *args)

    monkeypatch.setattr(node, "atomically", after_a_read)
    first = Client(stage, name)
    clients = [first, first.another()]
    for client in clients:
        client.pipeline(("MULTI",), ("INCR", "n"), ("BITOP", "NOT", "bits", "n"))
    for client in clients:
        client.send(("EXEC",))
    stage.wait(1.0)
    assert stage.read(b"n").value == b"2"
    assert sorted(client.replies(1)[0].split()[1] for client in clients) == [b":1", b":2"]


@pytest.mark.parametrize(
    "ops",
    [
        [Expire(b"k", 0, Condition(Match.VOLATILE), get=True)],
        [Set(b"k", b"", condition=Condition(Match.ABSENT), get=True)],
        [Move(b"k", b"copy", copy=True), Delete(b"copy", get=True)],
        [Move(b"k", b"copy", copy=True, replace=True), Set(b"copy", b"", get=True)],
        [operations.read_operation(b"k", operations.Expiry(99_000))],
    ],
    ids=["GETEX without a change", "SET NX GET", "GETDEL", "GETSET", "gat"],
)
def test_forwarded_writes_cannot_amplify_a_value_without_limit(
    monkeypatch: pytest.MonkeyPatch, ops: list[Any]
) -> None:
    value = bytes(100_000)
    monkeypatch.setattr(reply_limit, "MAX_ENTRY_REPLY_BYTES", 3 * len(value))
    stage = Stage(groups=1, durable=False)
    stage.set(b"k", value)
    results = stage.batch(ops * 10, stage.followers(0)[0])
    assert total_value_bytes(results) // len(value) == 3
    assert results[-1].status is Status.LIMIT_EXCEEDED
    if type(ops[0]) is Move:  # the rejected write has not removed its value
        assert stage.batch([Get(b"copy")], "n1")[0].value == value


def test_forwarded_values_are_limited_across_a_pipeline(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    value = bytes(100_000)
    monkeypatch.setattr(reply_limit, "MAX_ENTRY_REPLY_BYTES", 2 * len(value))
    monkeypatch.setattr(state_machine, "MAX_APPLIED_WORK", 1)  # each HSET ends its log entry
    stage = Stage(groups=1, durable=False, max_response_bytes=len(value))
    stage.set(b"k", value)
    hset = COMMANDS_BY_NAME["hset"]
    ops = [Expire(b"k", 0, get=True), operation_for(hset, [b"h", b"f", b"v"], 0, False, 0)]
    results = stage.batch(ops * 30, stage.followers(0)[0])
    assert total_value_bytes(results) < 10 * len(value)
