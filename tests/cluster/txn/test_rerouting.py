"""Requests that are planned before a split and executed after it, in virtual time."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import call, patch

import pytest

from jepsen_like.simulation.cluster import PORTS
from raftcache.cache.command_batch import Results
from raftcache.cache.keyspace.ring import FULL_ARC
from raftcache.cache.ops import (
    ARC_SPLIT,
    Atomic,
    Count,
    DeleteMany,
    Get,
    Idempotent,
    Incr,
    Move,
    Prepare,
    QueryVote,
    ReadUnchanged,
    Result,
    Set,
    SetMany,
    Status,
    TakeRefreshLease,
)
from raftcache.cluster.replica.split import Split
from raftcache.cluster.request_context import RequestContext
from raftcache.cluster.service import submit_to_arcs
from raftcache.cluster.slots import UNSPLIT, SlotMap
from raftcache.compat.redis.evaluation import cross_group_overlay
from raftcache.config.limits import MAX_ATOMIC_OPERATIONS
from raftcache.raft.log.proposals import ProposalOutcome
from tests.support.cluster.stage import Stage
from tests.support.cluster.transactions import run_transaction, start_transaction
from tests.support.resp.simulated_client import Client, front_end
from tests.support.server.transport import Transport

pytestmark = pytest.mark.slow

BOTH = "redis.call('INCR',KEYS[1]);return(redis.call('INCR',KEYS[2]))"
UNDECLARED = "return(redis.call('INCR',ARGV[1]))"
PIPELINES = {
    "INCR a|INCR b|MGET a b|INCR b": ":2 :6 *2 $1 2 $1 6 :7 | 2 7",
    "MGET b a|EXISTS a b": "*2 $1 5 $1 1 :2 | 1 5",
    "INCR b|MSET a 3 b 3|INCR b": ":6 +OK :4 | 3 4",
    "DEL a b|MSETNX a 2 b 2|DEL a|MSETNX a 3 b 3": ":2 :1 :1 :0 | - 2",
    "RENAME a b|INCR b": "+OK :2 | - 2",
    "MULTI|INCR a|INCR b|EXEC": "+OK +QUEUED +QUEUED *2 :2 :6 | 2 6",
    "MULTI|INCR b|RENAME b a|EXEC": "+OK +QUEUED +QUEUED *2 :6 +OK | 6 -",
    "WATCH a b|MULTI|INCR a|EXEC": "+OK +OK +QUEUED *1 :2 | 2 5",
    "DEL a b|SADD b x|SUNIONSTORE a b|SINTER a b|DEL a b": ":2 :1 :1 *1 $1 x :2 | - -",
    f"EVAL {BOTH} 2 a b": ":6 | 2 6",
    f"INCR a|EVAL {UNDECLARED} 1 a b|SET b 0": ":2 :6 +OK | 2 0",
    "MULTI|INCR c|RENAME a b|EXEC": "+OK +QUEUED +QUEUED *2 :1 +OK | - 1",
    "MULTI|INCR c|DEL a|SADD a x|DEL a b|EXEC": "+OK" + " +QUEUED" * 4 + " *4 :1 :1 :1 :2 | - -",
    "MSET c 1 b 2|INCR b": "+OK :3 | 1 3",
    "MSETNX c 1 b 2": ":0 | 1 5",
    "MGET c b": "*2 $-1 $1 5 | 1 5",
    "RENAME b c": "+OK | 1 -",
}
"""Commands, their replies, and the final values of ``a`` and ``b``, which start at 1 and 5."""
PARENT, OTHER, CHILD = range(3)
GROUPS = {"a": PARENT, "b": CHILD, "c": OTHER}


def new_stage(groups: int = 2, **options: Any) -> Stage:
    """Return a cluster in which n1 leads the parent, and ``key_of`` anticipates 3 groups."""
    stage = Stage(groups=groups, durable=False, leader_placement="follow", **options)
    stage.lead(PARENT, "n1")
    stage.slots = SlotMap(3)
    return stage


def split(stage: Stage, groups: int = 3) -> None:
    stage.cluster.raise_groups(groups)
    stage.until(lambda: stage.node().topology.member_list.owners == groups, 10.0)


@contextmanager
def delayed(target: Any, name: str) -> Iterator[list[Any]]:
    """Delay the calls of a method, of which there must be one, until the end of the block."""
    with patch.object(target, name) as method:
        yield method.call_args_list
    assert method.called
    for each in method.call_args_list:
        getattr(target, name)(*each.args, **each.kwargs)


def submit(stage: Stage, via: str, *ops: Any, **options: Any) -> Callable[[], list[Result]]:
    """Submit ``ops``, and return a function that waits for their results."""
    node = stage.node(via)
    results = list[Result]()
    node.submit(RequestContext(node.now() + 5.0), ops, results.extend, **options)

    def wait() -> list[Result]:
        stage.until(lambda: bool(results))
        return results

    return wait


def values(stage: Stage, *keys: bytes) -> list[bytes | None]:
    return [each.value for each in stage.batch([*map(Get, keys)])]


@pytest.mark.parametrize("native", [False, True])
@pytest.mark.parametrize("place", ["router", "replica", "evaluator", "sequencer"])
def test_delayed_commands_keep_their_results(place: str, native: bool) -> None:
    stage = new_stage()
    checks = []
    replica = stage.node().replicas[PARENT]
    method = {
        "router": (stage.node("n2").router, "_dispatch"),
        "replica": (replica, "submit"),
        "evaluator": (replica.evaluator, "submit"),
        "sequencer": (stage.node().sequencer, "_schedule"),
    }[place]
    server = front_end(stage, "n2", native)
    keys = [{x: stage.key_of(GROUPS[x], n) for x in GROUPS} for n in range(len(PIPELINES))]
    stage.batch([op for each in keys for op in (Set(each["a"], b"1"), Set(each["b"], b"5"))])
    with delayed(*method):
        for pipeline, own in zip(PIPELINES, keys, strict=True):
            client = Client(stage, "n2", server)
            client.send(*(tuple(own.get(x, x) for x in y.split()) for y in pipeline.split("|")))
            checks.append((client, pipeline, own))
        split(stage)
    for client, pipeline, own in checks:
        replies = b"".join(client.replies(pipeline.count("|") + 1)).split()
        stored = [value or b"-" for value in values(stage, own["a"], own["b"])]
        assert b" ".join([*replies, b"|", *stored]).decode() == PIPELINES[pipeline], pipeline


@pytest.mark.parametrize("last", [("EXISTS", "0"), ("RENAME", "0", "moved")])
def test_large_transaction_is_divided_again(last: tuple[str, ...]) -> None:
    """With ``RENAME``, the transaction is a ``Packed``, and otherwise it has many slices."""
    stage = new_stage(groups=1)
    keys = [b"%d" % x for x in range(MAX_ATOMIC_OPERATIONS + 1)]
    client = Client(stage, "n2")
    client.pipeline(("MULTI",), ("MSET", *(x for key in keys for x in (key, key))), last)
    with delayed(stage.node("n2").router, "_dispatch"):
        client.send(("EXEC",))
        split(stage, 2)
    assert client.replies(1)[0].startswith(b"*2\r\n+OK")
    assert values(stage, *keys[1:]) == keys[1:]


def test_open_connections_of_all_protocols_adopt_the_new_map() -> None:
    stage = new_stage(groups=1, native=True, default_timeout=5.0)
    key = stage.key_of(OTHER)
    node = stage.node("n2")
    clients = []
    requests = {
        "http": b"POST /v1/keys/%b/incr HTTP/1.1\r\nHost: a\r\nContent-Length: 0\r\n\r\n" % key,
        "resp": b"*2\r\n$4\r\nINCR\r\n$%d\r\n%b\r\n" % (len(key), key),
        "memcached": b"incr %b 1\r\n" % key,
    }

    def connect(port: str) -> None:
        connection = stage.cluster.network.listeners("n2")[PORTS[port]].factory()
        connection.connection_made(Transport())
        clients.append((connection, requests[port]))

    def send() -> None:
        for connection, request in clients:
            node.process.call_soon(connection.data_received, request)
        stage.wait(0.05)

    for port in requests:
        node.process.call_soon(connect, port)
    stage.set(key, b"0")
    send()
    with delayed(node.router, "_dispatch"):
        send()
        split(stage, 2)
    stage.wait(0.2)
    with patch.object(node.router, "reroute", side_effect=AssertionError):
        send()
    assert values(stage, key) == [b"9"]
    for connection, _ in clients:
        node.process.call_soon(connection.connection_lost, None)
    stage.wait(0.01)


@pytest.mark.parametrize("native", [False, True])
def test_rerouted_mget_is_atomic(native: bool) -> None:
    stage = new_stage()
    client = Client(stage, "n2", front_end(stage, "n2", native))
    keys = stage.key_of(PARENT), stage.key_of(CHILD)
    with delayed(stage.node("n2").router, "submit_batch" if native else "_dispatch"):
        # Python plans the ``MGET`` at once, but submits it only after the cross-group write.
        client.send(*[("MSET", keys[0], "0", stage.key_of(OTHER), "0")][native:], ("MGET", *keys))
        split(stage)
        reader = stage.node("n2").replicas[CHILD].reader
    with delayed(reader, "submit"):
        stage.wait(0.2)
        run_transaction(stage, Atomic(tuple(Set(key, b"1") for key in keys)))
    assert client.replies(2 - native)[-1].split() == b"*2 $1 1 $1 1".split()


@pytest.mark.parametrize("via", ["n1", "n2"])
def test_confirmed_reads_see_a_later_write_to_the_child(via: str) -> None:
    stage = new_stage()
    key = stage.key_of(CHILD)
    stage.set(key, b"old")
    with delayed(stage.node(via).replicas[PARENT].reader, "serve"):
        reads = [submit(stage, via, Get(key), stale=each) for each in (False, True)]
        reads.append(submit(stage, via, Get(key), max_staleness=1.0))
        split(stage)
        stage.set(key, b"new")
        stage.wait(0.1)
    assert {read()[0].value for read in reads} == {b"new"}


def test_write_queued_at_the_leader_goes_to_the_child() -> None:
    stage = new_stage()
    with delayed(stage.node().replicas[PARENT].proposer, "submit"):
        writes = [submit(stage, via, Incr(stage.key_of(CHILD))) for via in ("n1", "n2")]
        split(stage)
    assert {write()[0].number for write in writes} == {1, 2}
    assert values(stage, stage.key_of(CHILD)) == [b"2"]


def test_watch_spans_a_split() -> None:
    stage = new_stage()
    keys = [stage.key_of(CHILD, number) for number in range(4)]
    clients = [Client(stage, "n2") for _ in keys]
    stage.batch([Set(key, b"1") for key in keys[::2]])
    for client, key in zip(clients, keys, strict=True):
        client.pipeline(("WATCH", key), ("MULTI",), ("INCR", stage.key_of(PARENT)))
    split(stage)
    stage.batch([Incr(keys[2]), Incr(keys[3]), DeleteMany((keys[3],))])
    replies = [client.pipeline(("EXEC",))[0] for client in clients]
    assert b"".join(replies).split() == b"*1 :1 *1 :2 *-1 *-1".split()


def test_outdated_plans_are_rerouted_or_rejected() -> None:
    stage = Stage(groups=3, durable=False)
    counts = list[Result]()
    a, b = stage.key_of(PARENT), stage.key_of(CHILD)
    submit(stage, "n2", SetMany(((a, b"1"), (b, b"2"))))()
    assert values(stage, a, b) == [b"1", b"2"]
    assert submit(stage, "n2", Count(), arc=FULL_ARC)() == [ARC_SPLIT]
    submit_to_arcs(
        stage.node(), RequestContext(stage.node().now() + 5.0), Count(), [FULL_ARC], counts.extend
    )
    stage.until(lambda: bool(counts))
    assert [each.number for each in counts] == [1, 1, 0]
    read = ReadUnchanged((b,), submit(stage, "n2", ReadUnchanged((b,), 0))()[0].version)
    assert submit(stage, "n2", read)()[0].status is Status.OK
    assert submit(stage, "n2", read, slots=UNSPLIT)()[0].status is Status.PRECONDITION_FAILED
    assert submit(stage, "n2", DeleteMany((a, b)))()[0].number == 2
    lease = TakeRefreshLease(b, 0, 1000)
    (taken,) = submit(stage, "n2", lease, slots=UNSPLIT)()
    assert stage.write(lease).number == taken.number


def test_node_without_replica_learns_of_a_split_from_the_rejection() -> None:
    stage = new_stage(groups=1, size=4, replication=3)
    node = stage.node("n4")
    key = stage.key_of(OTHER)
    with patch.object(node.topology, "advance_slots"):
        split(stage, 2)
    assert node.topology.slots.groups == 1
    assert stage.write(Incr(key), "n4").number == 1
    assert values(stage, key) == [b"1"]


def lose_replies(calls: list[Any]) -> None:
    """Turn the delayed calls of ``Forwarder._send_reply`` into unknown outcomes."""
    calls[:] = [call(*each.args[:4], ProposalOutcome.UNKNOWN, Results()) for each in calls]


@pytest.mark.parametrize("lost", ["write", "vote", "transaction"])
def test_reply_lost_before_a_split_is_recovered_from_the_parent(lost: str) -> None:
    stage = new_stage()
    results = list[Result]()
    node = stage.node("n2")
    deadline = stage.node("n2").now() + 5.0
    a, b, c = (stage.key_of(group) for group in GROUPS.values())
    with delayed(stage.node().router.forwarder, "_send_reply") as calls:
        if lost == "write":
            node.submit(RequestContext(deadline), [Atomic((Incr(b), Incr(a)))], results.extend)
        elif lost == "vote":
            node.transactions.begin(
                RequestContext(deadline), Atomic((Incr(b), Incr(c))), results.extend
            )
        else:  # only the parent votes, and only the child has the key afterward
            node.sequence(RequestContext(deadline), [Atomic((Incr(b),), True)], results.extend)
        split(stage)
        lose_replies(calls)
    if lost == "transaction":
        with delayed(stage.node().replicas[PARENT], "submit"):
            stage.wait(0.2)
    stage.until(lambda: bool(results))
    assert {part.number for part in results[0].parts} == {1}
    assert values(stage, b) == [b"1"]


def test_resolver_with_an_old_map_finds_votes_of_the_child() -> None:
    stage = new_stage()
    results = list[Result]()
    node = stage.node("n2")
    key = stage.key_of(CHILD)
    with patch.object(node.topology, "advance_slots"):
        split(stage)
        with delayed(stage.node().router.forwarder, "_send_reply") as calls:
            node.sequence(RequestContext(node.now() + 5.0), [Incr(key)], results.extend)
            stage.until(lambda: bool(calls))
            lose_replies(calls)
        with delayed(stage.node().replicas[PARENT], "submit") as fences:
            stage.until(lambda: bool(fences))
    stage.until(lambda: bool(results))
    assert results[0].number == 1
    assert values(stage, key) == [b"1"]


def test_no_vote_requested_before_adopt_is_kept() -> None:
    stage = new_stage()
    with patch.object(Split, "_next_adopt", return_value=None):
        stage.cluster.raise_groups(3)
        stage.until(lambda: stage.node().topology.slots.groups == 3)
        until_ms = stage.node().replicas[PARENT].clock.now_ms() + 10_000
        query = submit(stage, "n1", QueryVote(b"txn", until_ms), group=CHILD)
        stage.wait(0.2)
    split(stage)
    vote = Prepare(b"txn", ((CHILD, until_ms),), until_ms, Atomic((Incr(stage.key_of(CHILD)),)))
    assert query()[0].status is stage.submit(vote, CHILD).status is Status.ABORTED


def test_cross_group_evaluation_is_repeated_after_a_split() -> None:
    stage = new_stage()
    b = stage.key_of(CHILD)
    c = stage.key_of(OTHER)
    stage.set(b, b"1")
    prefetch = cross_group_overlay.KeyReader.prefetch

    def slow_prefetch(reader: Any, keys: Any) -> None:
        prefetch(reader, keys)
        while stage.node().topology.slots.groups < 3:
            cross_group_overlay.sleep(stage.node().runtime, 0.01)

    with patch.object(cross_group_overlay.KeyReader, "prefetch", slow_prefetch):
        results = start_transaction(stage, Atomic((Move(b, c),)))
        split(stage)
        stage.until(lambda: bool(results))
    assert values(stage, b, c) == [None, b"1"]


def test_cross_group_command_runs_during_the_sweep() -> None:
    stage = new_stage()
    b = stage.key_of(CHILD)
    c = stage.key_of(OTHER)
    stage.set(b, b"1")
    stage.cluster.raise_groups(3)
    stage.until(lambda: stage.node().replicas[PARENT].machine.cache.outgoing is not None)
    with patch.object(Split, "next_step", return_value=None):
        run_transaction(stage, Atomic((Move(b, c),)))
        assert stage.node().topology.slots.groups == 2
    assert values(stage, b, c) == [None, b"1"]


@pytest.mark.parametrize("groups", [1, 2])
def test_idempotent_retries_get_their_original_results(groups: int) -> None:
    stage = new_stage(groups)
    stage.slots = SlotMap(5)
    keys = [stage.key_of(group) for group in range(5)]
    stage.set(text := stage.key_of(4, 1), b"text")
    shapes = ((4,), (4, 4), (4, 0, 2), (3, 2), (2, 1, 4, 3, 0, 2))
    writes = [tuple(Incr(keys[group], group + 1) for group in each) for each in shapes]
    writes += [(*each, Incr(text)) for each in writes]
    ops = [Idempotent(b"%d" % number, 1, Atomic(each)) for number, each in enumerate(writes)]

    def run_all(via: str) -> list[Any]:
        single = stage.write(Idempotent(b"single", 1, Incr(keys[4])), via)
        results = [run_transaction(stage, op, via) for op in ops]
        return [single, *((x.status, x.parts) for x in results), values(stage, *keys)]

    original = run_all("n1")
    split(stage, 5)
    assert run_all("n1") == run_all("n2") == original
    different = Idempotent(b"2", 1, Atomic(writes[2][:2]))
    assert run_transaction(stage, different).status is Status.SESSION_MISMATCH
