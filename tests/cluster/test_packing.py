"""Very large commands and transactions, which are planned, forwarded and decoded in chunks."""

import tracemalloc
from collections.abc import Generator
from typing import Any
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftcache.cache.command_batch import Results
from raftcache.cache.engine import sessions, staging
from raftcache.cache.errors import TrialExpiredError
from raftcache.cache.ops import Atomic, Delete, Execute, Idempotent, Packed, Result, SetMany, Status
from raftcache.cluster import packing
from raftcache.cluster.routing import forwarder
from raftcache.cluster.txn import coordinator, slices
from raftcache.compat.redis.blocking import wait_queues
from raftcache.compat.redis.evaluation import evaluator
from raftcache.compat.redis.server import dispatch
from raftcache.compat.redis.server.commands import transactions
from raftcache.config.limits import Limits
from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import Client, front_end

NUMBERS = [str(number) for number in range(30)]
PUSH = "for i = 1, #ARGV do redis.call('RPUSH', KEYS[1], ARGV[i]) end return #ARGV"


def use_small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(packing, "CHUNK_ITEMS", 3)
    monkeypatch.setattr(transactions, "LARGE_BYTES", 0)
    monkeypatch.setattr(transactions, "CHUNK_ARGS", 4)
    monkeypatch.setattr(dispatch, "CHUNK_KEYS", 4)
    monkeypatch.setattr(dispatch, "MAX_DECODED_COMMANDS", 2)
    monkeypatch.setattr(forwarder, "FRAGMENT_BYTES", 20)
    monkeypatch.setattr(staging, "STAGE_BYTES", 50)
    monkeypatch.setattr(slices, "SLICE_KEYS", 2)
    monkeypatch.setattr(slices, "_BUCKETS", 2)
    for module in (dispatch, transactions, slices):
        monkeypatch.setattr(module, "MAX_ATOMIC_OPERATIONS", 4)


def commands(a: str, b: str) -> list[tuple[str, ...]]:
    """Return commands on keys with the prefixes ``a`` and ``b``."""
    keys = [prefix + number for number in NUMBERS for prefix in (a, b)]
    pairs = [arg for key in keys for arg in (key, key)]
    return [
        ("MSET", *pairs[4:]),
        ("MSETNX", *pairs),
        ("MSET", *pairs, "odd"),
        ("DEL", *keys[20:], keys[25]),
        ("MSETNX", *pairs[40:], *pairs[40:]),
        ("MGET", *keys),
        ("HSET", a + "h", *pairs),
        ("HSET", a + "h", *pairs, "odd"),
        ("HDEL", a + "h", *keys[3:]),
        ("HMGET", a + "h", *keys),
        ("SADD", a + "h", *keys),
        ("ZADD", a + "z", "GT", "CH", *(arg for number in NUMBERS for arg in (number, number))),
        ("ZADD", a + "z", *["9", "9"] * 10, "not a score", "x"),
        ("ZUNIONSTORE", b + "z", "2", a + "z", a + "z", "WEIGHTS", "1", "2"),
        ("ZRANGE", b + "z", "0", "-1", "WITHSCORES"),
        ("XADD", a + "x", "1-1", *pairs),
        ("XRANGE", a + "x", "-", "+"),
        ("EVAL", PUSH, "1", b + "l", *NUMBERS),
        ("RENAME", b + "l", a + "l"),
        ("LPOP", a + "l", "100"),
        ("PING",),
        ("UNLINK", *keys),
    ]


def replies_of(client: Client, a: str, b: str) -> list[bytes]:
    """Run ``commands`` alone, in one transaction and in a transaction each."""
    sent = commands(a, b)
    flush = ("FLUSHALL",)
    each = [part for command in sent for part in (("MULTI",), command, ("EXEC",))]
    stale = ("WATCH", b), ("SET", b, "1"), ("MULTI",), *sent, ("EXEC",), ("DBSIZE",), flush
    return client.pipeline(*sent, flush, ("MULTI",), *sent, ("EXEC",), flush, *each, flush, *stale)


@pytest.mark.slow
@pytest.mark.parametrize("other_group", [0, 1], ids=["one group", "two groups"])
def test_chunked_commands_have_the_same_replies(
    stage: Stage, monkeypatch: pytest.MonkeyPatch, other_group: int
) -> None:
    client = Client(stage, stage.followers(0)[0])
    client.pipeline(("SELECT", "3"))
    a, b = (f"{{{stage.key_of(group, n).decode()}}}" for n, group in enumerate((0, other_group)))
    expected = replies_of(client, a, b)
    use_small_chunks(monkeypatch)
    monkeypatch.setattr(packing, "unpack", unpack := Mock(wraps=packing.unpack))
    assert replies_of(client, a, b) == expected
    assert unpack.call_count > 10


def test_packed_operations_and_results_round_trip(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(packing, "CHUNK_ITEMS", 3)
    monkeypatch.setattr(packing, "CHUNK_BYTES", 50)
    args = tuple(bytes(7 * number) for number in range(10))
    many = SetMany(tuple(zip(args, args, strict=True)))
    ops = (Execute("sadd", b"s", args), many, *map(Delete, args), Execute("sadd", b"t", args))
    packer = packing.Packer()
    for op in ops:
        [*packer.add(op)]
    packed = Packed(b"s", Atomic((), True), tuple(packer.finish()))
    assert max(map(len, packed.chunks)) < 200
    assert packing.unpack(packed) == Atomic(ops, True)
    parts = [Result(Status.OK, value=bytes(1000 * (number % 6))) for number in range(14)]
    read: list[Result] = []
    [*packing.read_results(packing.pack_result(Result(Status.OK, parts=tuple(parts))), read)]
    assert read == parts


@pytest.mark.parametrize("slow", ["planning", "splitting"])
def test_preparation_of_large_command_does_not_count_toward_timeout(
    monkeypatch: pytest.MonkeyPatch, slow: str
) -> None:
    stage = Stage(durable=False)
    client = Client(stage, "n1", front_end(stage, "n1", limits=Limits(default_timeout=0.1)))
    use_small_chunks(monkeypatch)
    module, name = (
        (transactions, "_split_command")
        if slow == "planning"
        else (coordinator, "split_into_slices")
    )
    original = getattr(module, name)

    def delayed(*args: Any, **kwargs: Any) -> Generator[Any, None, Any]:
        stage.scheduler.now += 0.15
        return (yield from original(*args, **kwargs))

    monkeypatch.setattr(module, name, delayed)
    assert client.pipeline(("MSET", *NUMBERS)) == [b"+OK\r\n"]


def test_large_reply_is_not_stored_for_a_retry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sessions, "MAX_RESULT_BYTES", 200)
    stage = Stage(groups=1, durable=False, max_value_bytes=100)
    stage.submit(Execute("rpush", b"q", (bytes(100),) * 7), 0, "n1")
    pop = Idempotent(b"session", 1, Execute("lpop", b"q", (b"3",)))
    first, retry = (stage.submit(pop, 0, "n1") for _ in range(2))
    assert (first.value or b"").count(bytes(100)) == 3 and retry.status is Status.RESULT_DISCARDED
    assert Client(stage, "n1").pipeline(("LLEN", "q")) == [b":4\r\n"]


def test_blocked_client_pops_many_elements_itself(
    stage: Stage, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(wait_queues, "MAX_SERVED_ELEMENTS", 5)
    key = stage.key_of(0)
    blocked = Client(stage, stage.followers(0)[0])
    blocked.send(("BLMPOP", "0", "1", key, "LEFT", "COUNT", "100"))
    stage.wait(0.1)
    router = stage.node(stage.followers(0)[0]).router
    submitted = router.total_operations
    pushed = Client(stage, stage.leader(0)).pipeline(("RPUSH", key, *NUMBERS), ("LLEN", key))
    assert pushed == [b":30\r\n", b":0\r\n"]
    assert b"*30\r\n" in blocked.replies(1)[0] and router.total_operations > submitted


def results_with(parts: st.SearchStrategy[list[Result]]) -> st.SearchStrategy[list[Result]]:
    values = st.sampled_from([None, b"", b"a" * 300, b"b" * (2**16 - 1), b"c" * 2**16])
    status = st.sampled_from(Status)
    version = st.integers(0, 2**40)
    return st.lists(st.builds(Result, status, version, values, parts=parts.map(tuple)), max_size=20)


@given(results_with(results_with(st.just([]))), st.integers(200, 2**17))
def test_fragments_of_results_form_their_encoding(results: list[Result], size: int) -> None:
    *fragments, last = packing.encode_results(results, size)
    assert b"".join([*fragments, last]) == Results(results).encode()
    assert {*map(len, fragments)} <= {size} and 0 < len(last) <= size


def test_large_reply_is_not_copied_as_a_whole() -> None:
    value = bytes(32 * forwarder.FRAGMENT_BYTES)
    results = [Result(Status.OK, parts=(Result(Status.OK, value=value),))]
    tracemalloc.start()
    try:
        count = sum(1 for _ in forwarder._reply_in_chunks(1, results, forwarder.MAX_CHUNK_BYTES))
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert count > 32 and peak < len(value) / 4


def test_large_value_of_reply_is_not_encoded() -> None:
    result = Result(Status.OK, value=bytes(11 * forwarder.FRAGMENT_BYTES))
    messages: list[Any] = [*forwarder._reply_in_chunks(1, [result], forwarder.MAX_CHUNK_BYTES)]
    assert b"".join(each.data for each in messages[:-1]) == result.value


def send_sliced(stage: Stage, count: int) -> list[Client]:
    """Send a sliced ``MSET`` of 15 distinct keys from each of ``count`` clients of one node."""
    server = front_end(stage, "n1", native=False)
    clients = [Client(stage, "n1", server) for _ in range(count)]
    for index, client in enumerate(clients):
        client.send(("MSET", *(f"{index}:{number}" for number in NUMBERS)))
    return clients


def test_sliced_transactions_take_turns(monkeypatch: pytest.MonkeyPatch) -> None:
    stage = Stage(durable=False)
    use_small_chunks(monkeypatch)
    node = stage.node("n1")
    execute = node.atomically
    monkeypatch.setattr(node, "atomically", held := Mock())
    *clients, gone = send_sliced(stage, 6)
    stage.wait(0.5)
    assert held.call_count == transactions.MAX_SLICED
    gone.close()
    monkeypatch.setattr(node, "atomically", execute)
    for call in held.call_args_list:
        execute(*call.args)
    assert [client.replies(1) for client in clients] == [[b"+OK\r\n"]] * 5
    stage.wait(1)
    assert clients[0].pipeline(("DBSIZE",)) == [b":75\r\n"]


def test_timeouts_of_sliced_transactions_do_not_add_up(monkeypatch: pytest.MonkeyPatch) -> None:
    stage = Stage(durable=False)
    use_small_chunks(monkeypatch)
    monkeypatch.setattr(stage.node("n1"), "atomically", held := Mock())
    send_sliced(stage, 6)
    stage.wait(0.5)
    _, _, finish, *_ = held.call_args.args
    finish([Result(Status.UNAVAILABLE)])
    stage.wait(0.5)
    assert held.call_count == 6


def test_slow_sliced_transaction_reaches_sequencer_packed(monkeypatch: pytest.MonkeyPatch) -> None:
    stage = Stage(durable=False)
    client = Client(stage, "n1", front_end(stage, "n1", native=False))
    use_small_chunks(monkeypatch)
    slow = Mock(side_effect=TrialExpiredError(b""))
    monkeypatch.setattr(evaluator, "evaluate_prepare", slow)
    monkeypatch.setattr(packing, "unpack", unpack := Mock(wraps=packing.unpack))
    replies = client.pipeline(("MULTI",), *(("RPUSH", key, "v") for key in NUMBERS), ("EXEC",))
    assert replies[-1] == b"*30\r\n" + b":1\r\n" * 30
    assert slow.called and unpack.call_count == 1
