"""Tests that memory held for a client counts toward ``max_memory_clients`` at its real size."""

import contextlib
import gc
import itertools
import tracemalloc
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any
from unittest.mock import patch

import pytest

import raftcache
from jepsen_like.simulation import cluster
from raftcache.cluster.usage.traffic import Traffic
from raftcache.compat.redis.commands.spec import TABLE, CommandSpec
from raftcache.server.net.memory_budget import ACCOUNTING_BYTES, ClientMemoryBudget
from tests.support.acl.simulated_client import OK, Client
from tests.support.cluster.stage import Stage

SLACK_BYTES = ACCOUNTING_BYTES + 24 * 1024
"""Allowance for a connection's unaccounted bytes, plus bounded statistics and caches."""
LIMIT = 4 * 1024 * 1024
VALUE = "v" * 400_000
DISRUPTIVE = {"quit", "shutdown", "client|kill", "client|pause", "client|reply", "monitor", "debug"}
_numbers = itertools.count()


def new_name() -> str:
    return f"{next(_numbers):0>100}"


def calls(spec: CommandSpec) -> Iterator[Callable[[], str]]:
    """Yield, for each subcommand, a function that builds a call with many new names."""
    for part, arity in (spec.subcommands or {"": spec.arity}).items():
        head = [spec.name, part] if part else [spec.name]
        count = arity - len(head) if arity > 0 else min(spec.max_args, 65) - len(head)
        tail = ["0"] if "blocking" in spec.flags else []
        if "|".join(head) not in DISRUPTIVE:
            yield partial(call_with_new_names, head, count - len(tail), tail)


def call_with_new_names(head: list[str], count: int, tail: list[str]) -> str:
    return " ".join([*head, *(new_name() for _ in range(count)), *tail])


def memory_of(client: Client) -> ClientMemoryBudget:
    memory: ClientMemoryBudget = client.connection.server.context.clients.memory
    return memory


@contextlib.contextmanager
def traced() -> Iterator[None]:
    tracemalloc.start()
    try:
        with patch.object(Traffic, "add", lambda *_: None):  # samples have their own bound
            yield
    finally:
        tracemalloc.stop()


def allocated() -> int:
    """Return the bytes that raftcache has allocated and not freed since tracing began."""
    statistics = tracemalloc.take_snapshot().statistics("filename")
    root = raftcache.__path__[0]
    return sum(each.size for each in statistics if each.traceback[0].filename.startswith(root))


def assert_counted(stage: Stage, lines: list[str], *setup: str) -> int:
    """Send ``lines`` on a new connection, assert that allocations are accounted, and return the
    accounted bytes.
    """
    client = Client(stage)
    client.pipeline(*setup)
    memory = memory_of(client)
    before = memory.used_bytes
    with traced():
        client.send(*lines)
        stage.wait(0.02)
        client.data = b""
        counted = memory.used_bytes - before
        if allocated() > counted + SLACK_BYTES:
            gc.collect()
            assert allocated() <= counted + SLACK_BYTES, lines[0][:40]
    stage.node().process.call_soon(client.close)
    stage.wait(0.02)
    return counted


@pytest.fixture(scope="module")
def stage() -> Stage:
    return Stage(size=1, groups=1, durable=False, max_user_pattern_bytes=2**20)


@pytest.mark.slow
def test_client_memory_covers_state_left_by_any_command(stage: Stage) -> None:
    stateful = set()
    for spec in TABLE.values():
        if "write" in spec.flags and "blocking" not in spec.flags:
            continue  # stored data counts toward max_memory
        for call in calls(spec):
            Client(stage).send(call())  # warm up lazily created state
            stage.wait(0.02)
            if assert_counted(stage, [call() for _ in range(4)]):
                stateful.add(spec.name)
    assert {"subscribe", "psubscribe", "ssubscribe", "watch", "blpop", "bzpopmin"} <= stateful


@pytest.mark.parametrize("mode", ["MULTI", "CLIENT TRACKING ON"])
def test_client_memory_covers_queued_commands_and_tracked_keys(stage: Stage, mode: str) -> None:
    reads = [x for x in TABLE.values() if x.reads and x.keys_at[0] and not x.subcommands]
    reads = [x for x in reads if x.arity == 2 or x.join is not None] * 3
    lines = [call() for spec in reads for call in calls(spec)]
    assert assert_counted(stage, lines, mode) > 100_000


@pytest.mark.slow
@pytest.mark.parametrize(
    "lines",
    [
        ["PSUBSCRIBE " + " ".join(f"{n:05}" + "*?" * 253 for n in range(16))],
        ["SUBSCRIBE " + " ".join(map(str, range(1000)))],
        ["PSUBSCRIBE " + " ".join(f"{m}:{n}*" for n in range(64)) for m in range(16)],
        ["WATCH " + " ".join(map(str, range(4000)))],
        ["BLPOP " + " ".join(map(str, range(1000))) + " 0"],
        ["MULTI", *["GET a"] * 1000],
        [f"CLIENT TRACKING ON BCAST PREFIX {n:0>400}" for n in range(100)],
    ],
    ids=["wildcards", "channels", "prefixes", "watch", "blocked", "multi", "bcast"],
)
def test_client_memory_covers_many_short_names(stage: Stage, lines: list[str]) -> None:
    assert assert_counted(stage, lines) > 0


def test_client_memory_covers_remote_blocked_clients() -> None:
    stage = Stage(durable=False, groups=1)
    at_leader = Client(stage, stage.leader(0))
    memory = memory_of(at_leader)
    Client(stage, stage.followers(0)[0]).send("BLPOP " + " ".join(map(str, range(500))) + " 1")
    stage.until(lambda: memory.used_bytes > 500 * 500)
    stage.until(lambda: memory.used_bytes == 0)


class Reader(Client):
    """A client that counts replies without keeping them, and reads only if ``reads`` is set."""

    reads = True
    received = unread = 0
    errors = 0

    def write(self, data: Any) -> None:
        self.writelines([data])

    def writelines(self, chunks: list[bytes]) -> None:
        size = sum(map(len, chunks))
        self.received += size
        self.errors += sum(chunk.startswith(b"-") or b"\r\n-" in chunk[-200:] for chunk in chunks)
        if size and not self.reads:  # a real transport is not filled by an empty write
            self.unread += size
            self.buffer = [*getattr(self, "buffer", ()), *chunks]
            self.connection.pause_writing()

    def get_write_buffer_size(self) -> int:
        return self.unread

    def close(self) -> None:
        self.buffer = []
        super().close()

    abort = write_eof = close


@pytest.fixture(autouse=True)
def production_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster, "MAX_VALUE_BYTES", 1_000_000)
    monkeypatch.setattr(cluster, "REQUEST_TIMEOUT_S", 5.0)


def small_budget(**overrides: Any) -> Stage:
    limits = dict.fromkeys(("max_batch_bytes", "max_response_bytes"), 1_000_000)
    stage = Stage(durable=False, groups=1, max_memory_clients=LIMIT, **limits, **overrides)
    admin = Client(stage)
    admin.pipeline(f"SET long {VALUE}", f"HSET hash field {VALUE}", f"SADD set {VALUE[:1000]}")
    return stage


@pytest.mark.parametrize("native", [True, False], ids=["C", "Python"])
@pytest.mark.parametrize("line", ["GETRANGE long 0 -2", "GET long", "MULTI|GET long|GET hash|EXEC"])
def test_pipelined_replies_are_rendered_as_the_client_reads(line: str, native: bool) -> None:
    stage = small_budget(size=1, native=native)
    client = Reader(stage)
    with traced():
        client.send(*line.split("|") * 50)
        stage.until(lambda: client.received > 50 * len(VALUE))
        assert tracemalloc.get_traced_memory()[1] < LIMIT


@pytest.mark.slow
@pytest.mark.parametrize("line", ["SRANDMEMBER set -400", "HGET hash field", "DUMP long"])
@pytest.mark.parametrize("size", [1, 3], ids=["local", "forwarded"])
def test_large_reads_wait_while_unread_copies_fill_the_budget(line: str, size: int) -> None:
    stage = small_budget(size=size, replication=1)
    node = stage.followers(0)[0] if size > 1 else "n1"
    hogs = [Reader(stage, node) for _ in range(30)]
    small = Client(stage, node)
    memory = memory_of(small)
    for hog in hogs:
        hog.reads = False
        hog.send(line)
        stage.wait(0.01)
        assert memory.used_bytes < LIMIT
    assert small.call("SCARD set") == b":1\r\n"
    assert not any(hog.closed for hog in hogs)
    stage.until(lambda: any(hog.closed for hog in hogs))
    stage.wait(6.0)
    assert stage.node(node).client_memory.copied_bytes < LIMIT
    assert len(small.call(line)) > len(VALUE)


@pytest.mark.parametrize("line", ["SRANDMEMBER set -400", "HGET hash field"])
def test_large_reads_beyond_the_budget_all_succeed_if_clients_read(line: str) -> None:
    stage = small_budget(size=1)
    clients = [Reader(stage) for _ in range(20)]
    for client in clients:
        client.send(line, line)
        stage.wait(0.001)
    stage.until(lambda: all(client.received > 2 * len(VALUE) for client in clients))
    assert not any(client.errors or client.closed for client in clients)
    assert memory_of(clients[0]).used_bytes == 0


def test_large_read_is_not_starved_by_small_replies_beside_unread_ones() -> None:
    stage = small_budget(size=1)
    busy = Reader(stage)
    large = Reader(stage)
    for _ in range(6):
        hog = Reader(stage)
        hog.reads = False
        hog.send("HGET hash field")
        stage.wait(0.01)
    large.send("HGET hash field")
    for _ in range(20):
        stage.wait(0.1)
        busy.send("SRANDMEMBER set -30")
    assert large.received > len(VALUE)


def test_reading_clients_are_not_evicted_for_a_waiting_read() -> None:
    stage = small_budget(size=1)
    Client(stage).call(f"HSET hash more {VALUE}")
    readers = [Reader(stage) for _ in range(4)]
    waiting = Reader(stage)
    for each in readers:
        each.reads = False
        each.send("HGETALL hash")
        stage.wait(0.01)
    waiting.send("HGET hash field")
    for _ in range(15):
        for each in readers:
            each.unread = max(0, each.unread - 10_000)
        stage.wait(0.1)
    assert waiting.received > len(VALUE)
    assert not any(each.closed for each in readers)


def test_write_reply_is_delivered_while_the_budget_is_exhausted() -> None:
    stage = small_budget(size=1)
    client = Client(stage)
    ballast = bytes(LIMIT)
    client.call(f"RPUSH list {VALUE}")
    stage.node().client_memory.track([ballast])
    assert VALUE.encode() in client.call("LPOP list")


def test_keys_reply_counts_while_it_is_built() -> None:
    stage = Stage(size=1, groups=1, durable=False)
    client = Client(stage)
    assert client.call("MSET " + " ".join(f"{new_name()} x" for _ in range(1000))) == OK
    memory_of(client).max_bytes = 100_000
    assert b"does not fit into max_memory_clients (100000 bytes)" in client.call("KEYS *")
    assert client.call("PING") == b"+PONG\r\n"
    assert memory_of(client).used_bytes == 0
