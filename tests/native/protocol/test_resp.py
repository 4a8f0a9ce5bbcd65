"""Clients get the same replies whether their commands take the way in C or not."""

from __future__ import annotations

import gc
import tracemalloc
from collections.abc import Callable, Sequence
from itertools import pairwise
from typing import Any, cast

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from raftcache.cluster import batches
from raftcache.cluster.batches import Batch
from raftcache.cluster.replica import replica
from raftcache.cluster.replica.replica import ENTRY_BYTES
from raftcache.native import core
from raftcache.runtime.tick import Turn
from raftcache.server.resp.commands.admin.slowlog import SlowLog
from raftcache.server.resp.parser import Parser
from raftcache.server.resp.table import TABLE
from tests.support.cluster.stage import Stage
from tests.support.native.resp import GROUPS, replies, served
from tests.support.native.settings import EXAMPLES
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
).map(lambda chosen: [word for option in chosen for word in option])
calls = st.builds(
    lambda name, key, words: command(name, key, *words),
    st.sampled_from(
        ["HSET", "hget", "HDEL", "LPUSH", "RPUSH", "LPOP", "RPOP", "SADD", "SREM", "ZADD", "ZREM"]
    ),
    names,
    st.lists(st.one_of(values, numbers), max_size=2),
)
known = st.one_of(
    gets,
    sets,
    calls,
    st.builds(lambda key, value, more: command("SET", key, value, *more), names, values, options),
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
"""Commands that the front knows, and some that only look so."""
others = st.sampled_from(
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
        b"GET a\r\n",
        b"*2\r\n$3\r\nGET\r\n$01\r\na\r\n",
        b"*2\r\n$3\r\nGET\r\n$-1\r\n",
    ]
)
pairs = st.lists(st.tuples(names, values), max_size=4)
together = st.one_of(
    st.lists(st.one_of(known, known, known, known, others), max_size=4).map(
        lambda commands: b"".join([command("MULTI"), *commands, command("EXEC")])
    ),
    st.builds(lambda given: command("MSET", *(word for pair in given for word in pair)), pairs),
)
pipelines = st.lists(st.one_of(known, known, together, others), min_size=1, max_size=20)
same = st.one_of(
    st.lists(gets, min_size=1, max_size=30),
    st.lists(sets, min_size=1, max_size=9),
    st.lists(known, min_size=1, max_size=30),
    st.lists(calls, min_size=1, max_size=30),
    st.lists(st.one_of(known, together), min_size=1, max_size=9),
)
sent = st.lists(
    st.tuples(st.one_of(pipelines, same).map(b"".join), st.integers(0, 200), st.booleans()),
    max_size=8,
)
"""Pipelines; where each is cut in two; whether the client waits for replies before the next one."""


@settings(deadline=None, max_examples=2 * EXAMPLES)
@given(sent, st.sampled_from([1, GROUPS]))
@example([(command(" GET", "a") + command("\0INCR", "a"), 0, True)], 1)
def test_the_replies_are_the_same(pieces: list[tuple[bytes, int, bool]], groups: int) -> None:
    assert replies(True, pieces, groups) == replies(False, pieces, groups)


@settings(deadline=None, max_examples=EXAMPLES)
@given(st.lists(known, min_size=1, max_size=4).map(b"".join), st.data())
def test_a_value_is_never_run(value: bytes, data: st.DataObject) -> None:
    """Whatever commands it is made of, and wherever the network or the client cuts it: redis-py
    sends a long value by itself."""
    stage, server = served(True)
    client, connection = Transport(), server.connection()
    connection.connection_made(cast(Any, client))
    sent = command("SET", "stored", value)
    start = sent.index(value)
    cuts = data.draw(st.lists(st.integers(0, len(sent)), max_size=3))
    places = sorted({0, start, start + len(value), *cuts, len(sent)})
    for begin, end in pairwise(places):
        connection.data_received(sent[begin:end])
        stage.wait(0.05)
    connection.data_received(command("GET", "stored"))
    stage.wait(0.1)
    connection.connection_lost(None)
    assert client.data == b"+OK\r\n$%d\r\n%b\r\n" % (len(value), value)


@pytest.mark.parametrize("database", ["0", "3"])
def test_python_plans_no_usual_command_on_collections(
    database: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """But for the first, which tells the front that all nodes know them."""
    stage, server = served(True)
    client, connection = Transport(), server.connection()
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


def test_a_busy_node_tells_how_a_transaction_has_ended(monkeypatch: pytest.MonkeyPatch) -> None:
    """Python makes the reply when one of its commands fails, and must not wait for another turn."""
    stage, server = served(True, 1)
    client, connection = Transport(), server.connection()
    connection.connection_made(cast(Any, client))
    monkeypatch.setattr(Turn, "over", property(lambda turn: True))
    sent = [("MULTI",), ("SET", "a", "x"), ("INCR", "a"), ("GET", "a"), ("EXEC",)]
    connection.data_received(b"".join(command(*words) for words in sent))
    stage.wait(0.1)
    assert client.data == (
        b"+OK\r\n+QUEUED\r\n+QUEUED\r\n+QUEUED\r\n*3\r\n+OK\r\n"
        b"-ERR value is not an integer or out of range\r\n$1\r\nx\r\n"
    )
    connection.connection_lost(None)


def test_long_pipelines_of_several_clients_get_all_their_replies() -> None:
    """Also when the node has more to do than it takes, and refuses some at once."""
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
    refused = sum(client.data.count(b"-CLUSTERDOWN") for client in clients)
    assert 0 < refused < 4000 and server.counters.errors == {"CLUSTERDOWN": refused}


def test_long_values_are_written_as_fast_as_the_client_reads() -> None:
    stage, server = served(True, 1)
    client, connection = SlowReader(), server.connection()
    client.connection = connection
    connection.connection_made(cast(Any, client))
    value = "x" * 1_000_000
    connection.data_received(command("SET", "long", value))
    stage.wait(0.1)
    client.read()
    server.counters.add_bytes()
    sent_before = server.counters.sent_bytes - len(client.data)
    connection.data_received(command("GET", "long") * 20 + command("GET", "none"))
    times = 0
    while not client.data.endswith(b"$-1\r\n"):
        stage.wait(0.05)
        assert client.unread < 3_000_000
        client.read()
        times += 1
    assert times > 5
    expected = b"+OK\r\n" + b"$1000000\r\n%b\r\n" % value.encode() * 20 + b"$-1\r\n"
    assert client.data == expected
    server.counters.add_bytes()
    assert server.counters.sent_bytes - sent_before == len(expected)
    connection.connection_lost(None)


def test_who_has_not_read_a_reply_of_python_gets_none_of_c() -> None:
    stage, server = served(True, 1)
    client, connection = SlowReader(), server.connection()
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


def test_what_comes_long_after_other_commands_has_its_own_time() -> None:
    """The replies to its beginning take several turns, so that Python goes on with the rest."""
    stage, server = served(True, 1)
    client, connection = Transport(), server.connection()
    connection.connection_made(cast(Any, client))
    connection.data_received(command("SET", "long", "x" * 5000))
    stage.wait(0.1)
    connection.data_received(command("GET", "none"))
    connection.data_received(command("GET", "none"))  # has to wait
    stage.wait(2 * server.backend.limits.default_timeout_s)
    connection.data_received(command("GET", "long") * 2000)
    stage.wait(1)
    assert client.data.count(b"x" * 5000) == 2000
    connection.connection_lost(None)


def test_slow_commands_are_not_parsed_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """On a busy node all pipelines are slow."""
    monkeypatch.setattr(SlowLog, "slower_than_s", 0.0)
    stage, server = served(True, 1)
    read: list[bytes] = []
    feed = Parser.feed
    monkeypatch.setattr(Parser, "feed", lambda self, data: (read.append(data), feed(self, data)))
    client, connection = Transport(), server.connection()
    connection.connection_made(cast(Any, client))
    connection.data_received(command("GET", "a") * 1000)
    stage.wait(0.1)
    assert not read
    (slow,) = list(server.backend.shared(SlowLog).entries)[:1]
    assert slow.arguments == [b"GET", b"a", b"... (999 more commands)"]
    connection.connection_lost(None)


def test_long_transactions_of_many_clients_are_not_taken_apart(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """As a batch is that does not fit into a log entry: in Python, once for each entry."""
    taken_apart: list[object] = []

    def part_of(batch: Batch, places: Sequence[int]) -> Batch:
        taken_apart.append(places)
        return batches.part_of(batch, places)

    monkeypatch.setattr(replica, "part_of", part_of)
    stage, server = served(True, 1)
    clients = [Transport() for _ in range(12)]
    sent = command("MULTI") + command("INCR", "n") * 1000 + command("EXEC")
    for client in clients:
        connection = server.connection()
        connection.connection_made(cast(Any, client))
        connection.data_received(sent)
    stage.wait(0.5)
    assert [client.data.count(b"\r\n:") for client in clients] == [1000] * 12
    assert not taken_apart


def test_a_client_holds_nothing_after_a_long_pipeline() -> None:
    """It would be memory that nobody counts."""
    stage, server = served(True, 1)
    connections = [server.connection() for _ in range(30)]
    for connection in connections:
        connection.connection_made(cast(Any, Transport()))

    def ask(sent: bytes) -> int:
        for connection in connections:
            connection.data_received(sent)
            stage.wait(0.05)
        gc.collect()
        return tracemalloc.get_traced_memory()[0]

    tracemalloc.start()
    try:
        before = ask(command("GET", "none"))
        assert ask(command("MGET", *["none"] * 1000)) - before < 30 * 8000
    finally:
        tracemalloc.stop()


def test_long_replies_wait_while_other_clients_have_theirs(monkeypatch: pytest.MonkeyPatch) -> None:
    """To write them takes a while for each client, and all have their results at the same time."""
    stage, server = served(True, 1)
    client, connection = Transport(), server.connection()
    connection.connection_made(cast(Any, client))
    connection.data_received(command("SET", "long", "x" * 100_000))
    stage.wait(0.1)
    written: list[int] = []
    later = Turn.later

    def note(turn: Turn, work: Callable[[], object], *, long: bool = False) -> None:
        written.append(len(client.data))
        later(turn, work, long=long)

    monkeypatch.setattr(Turn, "later", note)
    monkeypatch.setattr(Turn, "over", property(lambda turn: not written))
    connection.data_received(command("GET", "long") * 10)
    stage.wait(0.2)
    assert written[0] == len("+OK\r\n")
    assert client.data.count(b"x" * 100_000) == 10
    connection.connection_lost(None)


def test_long_values_of_commands_that_python_plans_go_into_several_log_entries(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """More than a message may have would depose the leader."""
    stage, server = served(True, 1)
    raft = stage.node("n1").replicas[0].raft
    propose, sizes = raft.propose, []

    def note(payload: bytes, *rest: Any) -> None:
        sizes.append(len(payload))
        propose(payload, *rest)

    monkeypatch.setattr(raft, "propose", note)
    clients = [(Transport(), server.connection()) for _ in range(20)]
    for number, (client, connection) in enumerate(clients):
        connection.connection_made(cast(Any, client))
        connection.data_received(command("APPEND", f"key-{number}", "x" * 1_000_000))
    stage.wait(1.0)
    assert [client.data for client, _ in clients] == [b":1000000\r\n"] * 20
    assert max(sizes) < ENTRY_BYTES
