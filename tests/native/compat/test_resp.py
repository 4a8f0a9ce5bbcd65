"""Tests that RESP replies are identical with and without the fast path."""

import gc
import tracemalloc
from collections.abc import Callable, Sequence
from itertools import pairwise, product
from typing import Any, cast

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from raftcache.cluster import batches
from raftcache.cluster.batches import Batch
from raftcache.cluster.replica import proposer
from raftcache.cluster.replica.proposer import MAX_ENTRY_BYTES
from raftcache.compat.redis.commands.spec import TABLE
from raftcache.compat.redis.server.commands.admin.slowlog import SlowLog
from raftcache.compat.redis.server.parser import Parser
from raftcache.native import core
from raftcache.runtime.tick import Tick
from tests.support.cluster.stage import Stage
from tests.support.native.resp import GROUPS, replies, shared_server
from tests.support.native.shortcuts import comparing
from tests.support.repetitions import EXAMPLES
from tests.support.resp.simulated_client import front_end
from tests.support.resp.wire import command
from tests.support.server.transport import SlowReader, Transport

names = st.sampled_from(["a", "b", "c", "{a}d", "", "k" * 30, "long" * 300])
values = st.sampled_from(["", "1", "v" * 20, "\r\n$1\r\n", "x" * 9000, "x" * 70_000])
numbers = st.sampled_from(["0", "1", "7", "100", "-3", "+1", "07", "x", "", str(2**63 - 1)])
gets = st.builds(command, st.sampled_from(["GET", "get"]), names)
sets = st.builds(command, st.just("SET"), names, values)
options = st.lists(
    st.one_of(
        st.sampled_from([("NX",), ("xx",), ("KEEPTTL",), ("GET",), ("EX",), ("IFEQ", "1")]),
        st.tuples(st.sampled_from(["EX", "ex", "PX"]), st.sampled_from(["100000", "0", "-1", "x"])),
    ),
    max_size=2,
).map(lambda chosen: [arg for option in chosen for arg in option])
calls = st.builds(
    lambda name, key, args: command(name, key, *args),
    st.sampled_from(
        ["HSET", "hget", "HDEL", "LPUSH", "RPUSH", "LPOP", "RPOP", "SADD", "SREM", "ZADD", "ZREM"]
    ),
    names,
    st.lists(st.one_of(values, numbers), max_size=2),
)
fast_path_commands = st.one_of(
    gets,
    sets,
    calls,
    st.builds(lambda key, value, extra: command("SET", key, value, *extra), names, values, options),
    st.builds(
        command,
        st.sampled_from(["INCR", "decr", "TTL", "StrLen", "EXPIRE", "SETNX", "del"]),
        names,
    ),
    st.builds(
        lambda name, keys: command(name, *keys),
        st.sampled_from(["MGET", "DEL", "unlink", "EXISTS", "touch"]),
        st.lists(names, max_size=5),
    ),
    st.builds(
        command, st.sampled_from(["INCRBY", "DECRBY", "EXPIRE", "SETNX", "GET"]), names, numbers
    ),
    st.builds(
        command,
        st.sampled_from(["SETEX", "psetex", "EXPIRE"]),
        names,
        st.sampled_from(["100000", "0", "x", "NX"]),
        values,
    ),
)
"""Fast-path commands, and near misses that must fall back to Python."""
other_commands = st.sampled_from(
    [
        command("PERSIST", "a"),
        command("WATCH", "a"),
        command("GETDEL", "b"),
        command("GET"),
        command("SET", "a", "1", "PX", "60000"),
        command("Get", "a"),
        command("MULTI"),
        command("EXEC"),
        command("CLIENT", "REPLY", "SKIP"),
        command("HELLO", "3"),
        command("SELECT", "1"),
        command("SELECT", "0"),
        command("READONLY"),
        command("READWRITE"),
        b"GET a\r\n",
        b"*2\r\n$3\r\nGET\r\n$01\r\na\r\n",
        b"*2\r\n$3\r\nGET\r\n$-1\r\n",
    ]
)
pairs = st.lists(st.tuples(names, values), max_size=4)
atomic_commands = st.one_of(
    st.lists(
        st.one_of(
            fast_path_commands,
            fast_path_commands,
            fast_path_commands,
            fast_path_commands,
            other_commands,
        ),
        max_size=4,
    ).map(lambda commands: b"".join([command("MULTI"), *commands, command("EXEC")])),
    st.builds(
        lambda key_values: command("MSET", *(arg for pair in key_values for arg in pair)), pairs
    ),
)
pipelines = st.lists(
    st.one_of(fast_path_commands, fast_path_commands, atomic_commands, other_commands),
    min_size=1,
    max_size=20,
)
fast_path_pipelines = st.one_of(
    st.lists(gets, min_size=1, max_size=30),
    st.lists(sets, min_size=1, max_size=9),
    st.lists(fast_path_commands, min_size=1, max_size=30),
    st.lists(calls, min_size=1, max_size=30),
    st.lists(st.one_of(fast_path_commands, atomic_commands), min_size=1, max_size=9),
)
sent = st.lists(
    st.tuples(
        st.one_of(pipelines, fast_path_pipelines).map(b"".join), st.integers(0, 200), st.booleans()
    ),
    max_size=8,
)
"""Client input: a pipeline, the offset at which to split it, and whether to wait for replies."""


FORMS = (
    "GET k|SET k v|SET k |SET k v NX|SET k v XX|SET k v EX 900|SET k v PX 900000|SETNX k v"
    "|SETEX k 9000000 v|PSETEX k 900000 v|INCR k|DECR k|INCRBY k 7|INCRBY k 0|DECRBY k 7|STRLEN k"
    "|DEL k|DEL k k x|UNLINK k|UNLINK k x|EXISTS k k x|TOUCH k x|MGET k x|MSET k v x w|TTL k|PTTL k"
    "|EXPIRE k 9000000|PEXPIRE k 900000"
)
SETUPS = "DEL k", "SET k 5 PX 500700", "SET k text", "HSET k f v"


@pytest.mark.parametrize(
    "name", [name for name, spec in TABLE.items() if spec.native and spec.queued and not spec.kind]
)
def test_shortcut_string_command_matches_python(name: bytes) -> None:
    forms = [each for each in FORMS.split("|") if each.encode().split()[0] == name]
    assert forms
    for template, rule in ("{}", TABLE[name]), ("MULTI|{}|EXEC", TABLE[b"EXEC"]):
        chunks = []
        for setup, form in product(SETUPS, forms):
            lines = f"DEL k|{setup}|{template.format(form)}|GET k|TTL k".split("|")
            chunks.append((b"".join(command(*each.split(" ")) for each in lines), 0, True))
        with comparing(TABLE[name], rule):
            assert replies(True, chunks, 1) == replies(False, chunks, 1)


@settings(deadline=None, max_examples=2 * EXAMPLES)
@given(sent, st.sampled_from([1, GROUPS]))
@example([(command(" GET", "a") + command("\0INCR", "a"), 0, True)], 1)
@pytest.mark.compat
def test_resp_fast_path_replies_match_python(
    chunks: list[tuple[bytes, int, bool]], groups: int
) -> None:
    assert replies(True, chunks, groups) == replies(False, chunks, groups)


@settings(deadline=None, max_examples=EXAMPLES)
@given(sent)
def test_resp_fast_path_replies_match_python_after_readonly(
    chunks: list[tuple[bytes, int, bool]],
) -> None:
    chunks = [(command("READONLY"), 0, True), *chunks]
    assert replies(True, chunks) == replies(False, chunks)


@settings(deadline=None, max_examples=EXAMPLES)
@given(st.lists(fast_path_commands, min_size=1, max_size=4).map(b"".join), st.data())
def test_resp_value_is_never_executed_as_commands(value: bytes, data: st.DataObject) -> None:
    """This holds for any commands in the value, and wherever the stream is split.

    For example, redis-py sends a large value in a separate write.
    """
    stage, server = shared_server(True)
    client = Transport()
    connection = server.connection()
    connection.connection_made(cast(Any, client))
    sent = command("SET", "stored", value)
    start = sent.index(value)
    cuts = data.draw(st.lists(st.integers(0, len(sent)), max_size=3))
    offsets = sorted({0, start, start + len(value), *cuts, len(sent)})
    for begin, end in pairwise(offsets):
        connection.data_received(sent[begin:end])
        stage.wait(0.05)
    connection.data_received(command("GET", "stored"))
    stage.wait(0.1)
    connection.connection_lost(None)
    assert client.data == b"+OK\r\n$%d\r\n%b\r\n" % (len(value), value)


@pytest.mark.parametrize("database", ["0", "3"])
def test_common_collection_commands_are_not_planned_in_python(
    database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first command is an exception: it enables them once all nodes support them."""
    stage, server = shared_server(True)
    client = Transport()
    connection = server.connection()
    connection.connection_made(cast(Any, client))
    for first in command("FLUSHALL"), command("SELECT", database), command("LPOP", "l"):
        connection.data_received(first)
        stage.wait(0.1)
    for name in core.REDIS_COMMANDS:
        monkeypatch.delitem(TABLE, name.upper().encode())
    before = len(client.data)
    sent = "HSET h f v, HGET h f, RPUSH l a b, LPOP l, ZADD z 1.5 a, SREM s a, XADD x * f v"
    connection.data_received(b"".join(command(*each.split()) for each in sent.split(",")))
    stage.wait(0.1)
    connection.connection_lost(None)
    assert client.data[before:].startswith(b":1\r\n$1\r\nv\r\n:2\r\n$1\r\na\r\n:1\r\n:0\r\n$")
    assert client.data.endswith(b"-0\r\n")


def test_busy_node_reports_transaction_outcome(monkeypatch: pytest.MonkeyPatch) -> None:
    """Python renders the reply if a command fails, and must not wait for the next tick to do so."""
    stage, server = shared_server(True, 1)
    client = Transport()
    connection = server.connection()
    connection.connection_made(cast(Any, client))
    monkeypatch.setattr(Tick, "exhausted", property(lambda tick: True))
    sent = [("MULTI",), ("SET", "a", "x"), ("INCR", "a"), ("GET", "a"), ("EXEC",)]
    connection.data_received(b"".join(command(*args) for args in sent))
    stage.wait(0.1)
    assert client.data == (
        b"+OK\r\n+QUEUED\r\n+QUEUED\r\n+QUEUED\r\n*3\r\n+OK\r\n"
        b"-ERR value is not an integer or out of range\r\n$1\r\nx\r\n"
    )
    connection.connection_lost(None)


def test_long_pipelines_get_all_replies() -> None:
    """This holds even if the node is overloaded and rejects some commands immediately."""
    stage = Stage(durable=False, size=1, groups=1, max_queued_operations=1500)
    server = front_end(stage, "n1")
    clients = [Transport() for _ in range(4)]
    for client in clients:
        connection = server.connection()
        connection.connection_made(cast(Any, client))
        connection.data_received(command("SET", "k", "v" * 90) * 1000 + command("PING"))
    stage.wait(0.5)
    for client in clients:
        replies = client.data.split(b"\r\n")
        assert len(replies) == 1002 and replies[-2:] == [b"+PONG", b""]
        assert {reply[:12] for reply in replies[:1000]} <= {b"+OK", b"-CLUSTERDOWN"}
    rejected = sum(client.data.count(b"-CLUSTERDOWN") for client in clients)
    assert 0 < rejected < 4000 and server.counters.errors == {"CLUSTERDOWN": rejected}


@pytest.mark.compat
def test_resp_large_values_respect_backpressure() -> None:
    stage, server = shared_server(True, 1)
    client = SlowReader()
    connection = server.connection()
    client.connection = connection
    connection.connection_made(cast(Any, client))
    value = "x" * 1_000_000
    connection.data_received(command("SET", "long", value))
    stage.wait(0.1)
    client.read()
    server.counters.collect_bytes()
    sent_before = server.counters.sent_bytes - len(client.data)
    connection.data_received(command("GET", "long") * 20 + command("GET", "none"))
    read_count = 0
    while not client.data.endswith(b"$-1\r\n"):
        stage.wait(0.05)
        assert client.unread < 3_000_000
        client.read()
        read_count += 1
    assert read_count > 5
    expected = b"+OK\r\n" + b"$1000000\r\n%b\r\n" % value.encode() * 20 + b"$-1\r\n"
    assert client.data == expected
    server.counters.collect_bytes()
    assert server.counters.sent_bytes - sent_before == len(expected)
    connection.connection_lost(None)


@pytest.mark.parametrize(("size", "fast"), [(50_000, True), (500_000, False)])
def test_resp_value_in_several_reads_takes_fast_path(size: int, fast: bool) -> None:
    stage, server = shared_server(True, 1)
    client = Transport()
    connection = server.connection()
    connection.connection_made(cast(Any, client))
    data = command("SET", "split", "x" * size)
    for start in range(0, 40_000, 10_000):
        connection.data_received(data[start : start + 10_000])
    assert connection.account.used_bytes >= 40_000
    for start in range(40_000, len(data), 10_000):
        connection.data_received(data[start : start + 10_000])
    assert bool(connection.pending_operations) == fast
    stage.wait(0.1)
    assert connection.account.used_bytes == 0
    connection.data_received(command("GET", "split"))
    stage.wait(0.1)
    assert client.data == b"+OK\r\n$%d\r\n%b\r\n" % (size, b"x" * size)
    connection.connection_lost(None)


def test_resp_eviction_frees_partial_value() -> None:
    _, server = shared_server(True, 1)
    client = Transport()
    connection = server.connection()
    connection.connection_made(cast(Any, client))
    connection.data_received(command("SET", "split", "x" * 50_000)[:40_000])
    connection.evict()
    assert connection.account.used_bytes == 0 and not connection.unparsed
    assert client.data.startswith(b"-")
    connection.connection_lost(None)


def test_fast_path_pauses_while_python_reply_is_unread() -> None:
    stage, server = shared_server(True, 1)
    client = SlowReader()
    connection = server.connection()
    client.connection = connection
    connection.connection_made(cast(Any, client))
    connection.data_received(command("ECHO", "hello"))
    stage.wait(0.1)
    connection.data_received(command("GET", "none"))
    stage.wait(0.1)
    assert client.data == b"$5\r\nhello\r\n"
    client.read()
    stage.wait(0.1)
    assert client.data == b"$5\r\nhello\r\n$-1\r\n"
    connection.connection_lost(None)


def test_later_pipeline_gets_its_own_timeout() -> None:
    """The first replies take several ticks, so Python handles the rest of the pipeline."""
    stage, server = shared_server(True, 1)
    client = Transport()
    connection = server.connection()
    connection.connection_made(cast(Any, client))
    connection.data_received(command("SET", "long", "x" * 5000))
    stage.wait(0.1)
    connection.data_received(command("GET", "none"))
    connection.data_received(command("GET", "none"))  # buffered behind the first command
    stage.wait(2 * server.backend.limits.default_timeout)
    connection.data_received(command("GET", "long") * 2000)
    stage.wait(1)
    assert client.data.count(b"x" * 5000) == 2000
    connection.connection_lost(None)


def test_slowlog_has_one_entry_per_batch(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SlowLog, "slower_than_s", 0.0)
    stage, server = shared_server(True, 1)
    (entries := server.backend.shared(SlowLog).entries).clear()
    connections = {key: server.connection() for key in ("{a}", "{a}longest", "{a}b")}
    for key, connection in connections.items():
        connection.connection_made(cast(Any, Transport()))
        connection.data_received(command("GET", key) * 2)
    stage.wait(0.1)
    assert [x.arguments for x in entries] == [[b"GET", b"{a}longest", b"... (5 more commands)"]]
    for connection in connections.values():
        connection.connection_lost(None)


def test_slowlog_does_not_reparse_pipeline(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Reparsing would be costly, because on a busy node every pipeline is slow."""
    monkeypatch.setattr(SlowLog, "slower_than_s", 0.0)
    stage, server = shared_server(True, 1)
    read: list[bytes] = []
    feed = Parser.feed
    monkeypatch.setattr(Parser, "feed", lambda self, data: (read.append(data), feed(self, data)))
    client = Transport()
    connection = server.connection()
    connection.connection_made(cast(Any, client))
    connection.data_received(command("GET", "a") * 1000)
    stage.wait(0.1)
    assert not read
    (slow,) = list(server.backend.shared(SlowLog).entries)[:1]
    assert slow.arguments == [b"GET", b"a", b"... (999 more commands)"]
    connection.connection_lost(None)


def test_large_transactions_do_not_split_batches(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A batch that exceeds a log entry would be split in Python, once per entry."""
    splits: list[object] = []

    def part_of(batch: Batch, indexes: Sequence[int]) -> Batch:
        splits.append(indexes)
        return batches.sub_batch(batch, indexes)

    monkeypatch.setattr(proposer, "sub_batch", part_of)
    stage, server = shared_server(True, 1)
    clients = [Transport() for _ in range(12)]
    sent = command("MULTI") + command("INCR", "n") * 1000 + command("EXEC")
    for client in clients:
        connection = server.connection()
        connection.connection_made(cast(Any, client))
        connection.data_received(sent)
    stage.wait(0.5)
    assert [client.data.count(b"\r\n:") for client in clients] == [1000] * 12
    assert not splits


@pytest.mark.compat
def test_idle_client_frees_pipeline_memory() -> None:
    """Memory retained by an idle client would not count toward any limit."""
    stage, server = shared_server(True, 1)
    connections = [server.connection() for _ in range(30)]
    for connection in connections:
        connection.connection_made(cast(Any, Transport()))

    def memory_after(sent: bytes) -> int:
        for connection in connections:
            connection.data_received(sent)
            stage.wait(0.05)
        gc.collect()
        return tracemalloc.get_traced_memory()[0]

    tracemalloc.start()
    try:
        before = memory_after(command("GET", "none"))
        assert memory_after(command("MGET", *["none"] * 1000)) - before < 30 * 8000
    finally:
        tracemalloc.stop()


def test_large_replies_are_deferred_when_tick_is_over(monkeypatch: pytest.MonkeyPatch) -> None:
    """Writing a large reply is slow, and all clients receive their results at the same time."""
    stage, server = shared_server(True, 1)
    client = Transport()
    connection = server.connection()
    connection.connection_made(cast(Any, client))
    connection.data_received(command("SET", "long", "x" * 100_000))
    stage.wait(0.1)
    written: list[int] = []
    later = Tick.defer

    def spy(tick: Tick, work: Callable[[], object], *, long: bool = False) -> None:
        written.append(len(client.data))
        later(tick, work, long=long)

    monkeypatch.setattr(Tick, "defer", spy)
    monkeypatch.setattr(Tick, "exhausted", property(lambda tick: not written))
    connection.data_received(command("GET", "long") * 10)
    stage.wait(0.2)
    assert written[0] == len("+OK\r\n")
    assert client.data.count(b"x" * 100_000) == 10
    connection.connection_lost(None)


def test_large_planned_commands_span_several_log_entries(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """An entry above the message size limit would cause the leader to be deposed."""
    stage, server = shared_server(True, 1)
    raft = stage.node("n1").replicas[0].raft
    propose = raft.propose
    sizes = []

    def spy(payload: bytes, *rest: Any) -> None:
        sizes.append(len(payload))
        propose(payload, *rest)

    monkeypatch.setattr(raft, "propose", spy)
    clients = [(Transport(), server.connection()) for _ in range(20)]
    for number, (client, connection) in enumerate(clients):
        connection.connection_made(cast(Any, client))
        connection.data_received(command("APPEND", f"key-{number}", "x" * 1_000_000))
    stage.wait(1.0)
    assert [client.data for client, _ in clients] == [b":1000000\r\n"] * 20
    assert max(sizes) < MAX_ENTRY_BYTES
