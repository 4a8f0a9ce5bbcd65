"""Fields that expire: nobody sees them, and the log removes them, in the same way everywhere."""

from __future__ import annotations

import random

import pytest

from raftcache.cache import Restoring
from raftcache.cache.command_batch import CommandBatch
from raftcache.cache.commands import NAMED, operation_for
from raftcache.cache.keyspace.store import PURGED_MEMBERS
from raftcache.cache.keyspace.table import Table
from raftcache.cache.ops import Clear, Delete, Expire, Get, LogCommand, Move, Set
from tests.support.cache.commands import Server
from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import Client
from tests.support.valkey import Reply


def store(server: Server, key: str, ttl_ms: int, *fields: str) -> None:
    pairs = [word for field in fields for word in (field, "1")]
    assert server.call("HSETEX", key, "PX", ttl_ms, "FIELDS", len(fields), *pairs) == b":1\r\n"


def tick(server: Server, ms: int = 0) -> None:
    """A log entry without operations, so much later."""
    server.time_ms += ms
    server.machine.apply(LogCommand(server.time_ms, (), (), epoch_ms=server.epoch_ms))


def stored_fields(server: Server, key: bytes = b"k") -> int:
    entry = server.machine.cache.table.get(key)
    return 0 if entry is None else len(entry.value)


def snapshot(server: Server) -> bytes:
    return b"".join(server.machine.snapshot())


def test_the_log_removes_a_field_at_its_time_and_the_key_with_the_last_one() -> None:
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
    assert table.get(b"k").version > version, "WATCH sees a change"
    assert machine.next_deadline_ms() == server.time_ms + 200
    tick(server, 200)
    assert (len(table), table.used, machine.next_deadline_ms()) == (0, 0, None)
    assert events == [("hexpired", b"k"), ("hexpired", b"k"), ("del", b"k")]


def test_fields_expire_under_the_new_name_of_their_key_which_keeps_its_own_expiry() -> None:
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
    ("asked", "reply"),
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
def test_a_field_that_waits_to_be_removed_is_not_seen(
    monkeypatch: pytest.MonkeyPatch, asked: str, reply: str
) -> None:
    monkeypatch.setattr("raftcache.cache.keyspace.store.PURGED_MEMBERS", 1)
    server = Server()
    server.call("HSET", "k", "stays", 1)
    store(server, "k", 100, "a", "z")
    server.time_ms += 100
    assert repr(Reply.of(server.call(*asked.split()))) == reply
    assert stored_fields(server) == 2
    tick(server)
    written = asked.startswith(("HSET", "HINCRBY"))
    assert stored_fields(server) == 1 + written, "a new field has not the expiry of the old one"


def test_fields_that_have_expired_when_they_are_set_leave_the_order_of_the_others() -> None:
    server = Server()
    server.call("HSET", "k", *"a1b2c3d4e5")
    store(server, "k", 0, "c", "long" * 20)
    assert Reply.of(server.call("HKEYS", "k")).texts == [b"a", b"b", b"d", b"e"]


def test_a_log_entry_removes_a_bounded_number_of_fields() -> None:
    server = Server()
    store(server, "k", 100, *map(str, range(PURGED_MEMBERS + 7)))
    tick(server, 100)
    assert stored_fields(server) == 7
    assert server.machine.next_deadline_ms() <= server.time_ms
    tick(server)
    assert stored_fields(server) == 0


def test_the_index_does_not_grow_with_keys_that_are_gone() -> None:
    server = Server()
    for number in range(1000):
        store(server, f"k{number}", 10**9, "a")
        server.apply(Delete(b"k%d" % (number - 20)))
    assert len(server.machine.cache.expiring.items) < 3 * 20
    server.apply(Clear())
    assert server.machine.next_deadline_ms() is None


def test_a_replica_from_a_snapshot_removes_the_same_fields(monkeypatch: pytest.MonkeyPatch) -> None:
    """In Python, and with too little room in each log entry for all that has expired."""
    monkeypatch.setattr("raftcache.cache.keyspace.store.PURGED_MEMBERS", 10)
    rng, server = random.Random(1), Server()
    for _ in range(20):
        restoring = Restoring(Table)
        restoring.add(snapshot(server))
        other = Server(restoring.finish())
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
                    pairs = [word for field in fields for word in (field, "1")]
                    each.call("HSETEX", key, "PX", ttl_ms, "FIELDS", len(fields), *pairs)
            assert snapshot(other) == snapshot(server)


def test_a_read_does_not_say_that_a_field_is_gone_before_the_log_has_that_time() -> None:
    server = Server()
    store(server, "k", 100, "a")
    store(server, "k", 200, "b")
    start = server.time_ms
    hget = operation_for(NAMED["hget"], [b"k", b"a"])

    def due(op: object, later_ms: int) -> bool:
        return server.machine.query(CommandBatch([op]), start + later_ms)[1]

    assert [due(hget, 99), due(hget, 100)] == [False, True]
    assert [due(Get(b"k"), 199), due(Get(b"k"), 200)] == [False, True]
    tick(server, 100)
    assert not due(hget, 100)


def test_all_nodes_give_the_memory_back_although_no_client_asks() -> None:
    stage = Stage(durable=False, groups=1)
    client = Client(stage, "n2")
    asked = ("HSETEX", "k", "EX", "1", "FIELDS", "1", "a", "1"), ("HGET", "k", "a")
    assert client.ask(*asked) == [b":1\r\n", b"$1\r\n1\r\n"]
    machines = [node.replicas[0].machine for node in stage.cluster.nodes.values()]
    assert 0.9 < stage.until(lambda: not any(each.stats.bytes for each in machines)) < 1.5
