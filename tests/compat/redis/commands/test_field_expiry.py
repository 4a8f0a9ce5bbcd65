"""Tests that expired hash fields are invisible and are removed identically on every replica."""

from __future__ import annotations

import random

import pytest

from raftcache.cache import SnapshotRestorer
from raftcache.cache.command_batch import CommandBatch
from raftcache.cache.keyspace.store import PURGED_MEMBERS
from raftcache.cache.keyspace.table import Table
from raftcache.cache.ops import Clear, Delete, Expire, Get, LogCommand, Move, Set
from raftcache.compat.redis.commands import COMMANDS_BY_NAME, operation_for
from tests.support.cache.commands import Server
from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import Client
from tests.support.valkey import Reply


def store(server: Server, key: str, ttl_ms: int, *fields: str) -> None:
    pairs = [arg for field in fields for arg in (field, "1")]
    assert server.call("HSETEX", key, "PX", ttl_ms, "FIELDS", len(fields), *pairs) == b":1\r\n"


def tick(server: Server, ms: int = 0) -> None:
    """Advance the time by ``ms`` and apply an empty log entry."""
    server.time_ms += ms
    server.machine.apply(LogCommand(server.time_ms, (), (), epoch_ms=server.epoch_ms))


def stored_fields(server: Server, key: bytes = b"k") -> int:
    entry = server.machine.cache.table.get(key)
    return 0 if entry is None else len(entry.value)


def snapshot(server: Server) -> bytes:
    return b"".join(server.machine.snapshot())


def test_expired_fields_are_removed_and_the_last_deletes_the_key() -> None:
    server = Server()
    machine, table = server.machine, server.machine.cache.table
    store(server, "k", 300, "late")
    used = table.used
    store(server, "k", 100, "early")
    version = table.get(b"k").version
    assert machine.next_deadline_ms() == server.time_ms + 100
    table.events = events = []
    tick(server, 99)
    assert stored_fields(server) == 2
    tick(server, 1)
    assert (stored_fields(server), table.used) == (1, used)
    assert table.get(b"k").version > version, "WATCH must detect the removal"
    assert machine.next_deadline_ms() == server.time_ms + 200
    tick(server, 200)
    assert (len(table), table.used, machine.next_deadline_ms()) == (0, 0, None)
    assert events == [("hexpired", b"k"), ("hexpired", b"k"), ("del", b"k")]


def test_field_expiry_survives_rename_and_keeps_key_ttl() -> None:
    server = Server()
    store(server, "old", 100, "a")
    server.call("HSET", "old", "b", 1)
    server.apply(Expire(b"old", 500))
    server.apply(Move(b"old", b"k"))
    tick(server, 100)
    assert stored_fields(server) == 1
    tick(server, 400)
    assert stored_fields(server) == 0


@pytest.mark.parametrize(
    ("args", "reply"),
    [
        ("HGET k z", "$null"),
        ("HLEN k", ":'1'"),
        ("HEXISTS k z", ":'0'"),
        ("HGETALL k", "*[$'stays', $'1']"),
        ("HRANDFIELD k -2", "*[$'stays', $'stays']"),
        ("HSCAN k 0 MATCH z", "*[$'0', *[]]"),
        ("HTTL k FIELDS 1 z", "*[:'-2']"),
        ("HPERSIST k FIELDS 1 z", "*[:'-2']"),
        ("HEXPIRE k 100 FIELDS 1 z", "*[:'-2']"),
        ("HDEL k z", ":'0'"),
        ("HSET k z 1", ":'1'"),
        ("HSETNX k z 1", ":'1'"),
        ("HINCRBY k z 5", ":'5'"),
    ],
)
def test_expired_field_is_invisible_before_removal(
    monkeypatch: pytest.MonkeyPatch, args: str, reply: str
) -> None:
    monkeypatch.setattr("raftcache.cache.keyspace.store.PURGED_MEMBERS", 1)
    server = Server()
    server.call("HSET", "k", "stays", 1)
    store(server, "k", 100, "a", "z")
    server.time_ms += 100
    assert repr(Reply.parse(server.call(*args.split()))) == reply
    assert stored_fields(server) == 2
    tick(server)
    written = args.startswith(("HSET", "HINCRBY"))
    assert stored_fields(server) == 1 + written, (
        "a new field must not inherit the old field's expiration"
    )


def test_setting_expired_fields_preserves_field_order() -> None:
    server = Server()
    server.call("HSET", "k", *"a1b2c3d4e5")
    store(server, "k", 0, "c", "long" * 20)
    assert Reply.parse(server.call("HKEYS", "k")).texts == [b"a", b"b", b"d", b"e"]


def test_field_removal_is_bounded_per_log_entry() -> None:
    server = Server()
    store(server, "k", 100, *map(str, range(PURGED_MEMBERS + 7)))
    tick(server, 100)
    assert stored_fields(server) == 7
    assert server.machine.next_deadline_ms() <= server.time_ms
    tick(server)
    assert stored_fields(server) == 0


def test_expiry_index_does_not_grow_with_deleted_keys() -> None:
    server = Server()
    for number in range(1000):
        store(server, f"k{number}", 10**9, "a")
        server.apply(Delete(b"k%d" % (number - 20)))
    assert len(server.machine.cache.expiring.items) < 3 * 20
    server.apply(Clear())
    assert server.machine.next_deadline_ms() is None


def test_restored_replica_removes_the_same_fields(monkeypatch: pytest.MonkeyPatch) -> None:
    """The restored replica uses the Python table, and the removal limit leaves a backlog."""
    monkeypatch.setattr("raftcache.cache.keyspace.store.PURGED_MEMBERS", 10)
    rng, server = random.Random(1), Server()
    for _ in range(20):
        restorer = SnapshotRestorer(Table)
        restorer.add(snapshot(server))
        other = Server(restorer.finish())
        for _ in range(20):
            key, ttl_ms, later_ms = (
                rng.choice("abcdefgh"),
                rng.randint(1, 60),
                rng.choice([0, 1, 20]),
            )
            fields, kind = rng.sample("mnopqrstuvwxyz", 9), rng.random()
            for each in (server, other):
                each.time_ms += later_ms
                if kind < 0.3:
                    each.apply(
                        Set(key.encode(), b"", ttl_ms) if kind < 0.1 else Delete(key.encode())
                    )
                else:
                    pairs = [arg for field in fields for arg in (field, "1")]
                    each.call("HSETEX", key, "PX", ttl_ms, "FIELDS", len(fields), *pairs)
            assert snapshot(other) == snapshot(server)


def test_read_of_expired_field_waits_for_log_time() -> None:
    server = Server()
    store(server, "k", 100, "a")
    store(server, "k", 200, "b")
    start = server.time_ms
    hget = operation_for(COMMANDS_BY_NAME["hget"], [b"k", b"a"])

    def is_expiry_pending(op: object, later_ms: int) -> bool:
        return server.machine.query(CommandBatch([op]), start + later_ms)[1]

    assert [is_expiry_pending(hget, 99), is_expiry_pending(hget, 100)] == [False, True]
    assert [is_expiry_pending(Get(b"k"), 199), is_expiry_pending(Get(b"k"), 200)] == [False, True]
    tick(server, 100)
    assert not is_expiry_pending(hget, 100)


def test_expired_fields_are_freed_on_all_nodes_without_access() -> None:
    stage = Stage(durable=False, groups=1)
    client = Client(stage, "n2")
    request = ("HSETEX", "k", "EX", "1", "FIELDS", "1", "a", "1"), ("HGET", "k", "a")
    assert client.pipeline(*request) == [b":1\r\n", b"$1\r\n1\r\n"]
    machines = [node.replicas[0].machine for node in stage.cluster.nodes.values()]
    assert 0.9 < stage.until(lambda: not any(each.stats.bytes for each in machines)) < 1.5
