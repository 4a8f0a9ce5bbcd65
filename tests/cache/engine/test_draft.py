"""Tests that committing a workspace changes the group's entries as the script changed its
copies.
"""

from __future__ import annotations

import random
from typing import Any

import pytest

from raftcache.cache.commands import COMMANDS_BY_NAME, operation_for
from raftcache.cache.keyspace.table import Entry
from raftcache.cache.ops import (
    Append,
    Atomic,
    Delete,
    Expire,
    Incr,
    LogCommand,
    Move,
    Set,
    SetMany,
    Status,
    encode_command,
)
from tests.support.cache.commands import Server
from tests.support.cache.drafts import workspace_on

KEYS = (b"a", b"b", b"c")
COMMIT_DELAY_MS = 40
"""Delay between running the script and applying its log entry."""


def call(text: str, seed: int = 0) -> Any:
    name, *args = text.encode().split()
    return operation_for(COMMANDS_BY_NAME[name.decode()], args, seed=seed)


def any_operation(rng: random.Random, now_ms: int) -> Any:
    key, other, n = rng.choice(KEYS), rng.choice(KEYS), rng.randrange(4)
    one, two = key.decode(), other.decode()
    ttl_ms, at_ms = rng.choice(((0, 0), (9000 + n, 0), (0, now_ms + 9000 + n), (0, now_ms - 5)))
    return rng.choice(
        (
            Set(key, b"1" * rng.choice((1, 9000)), ttl_ms, at_ms=at_ms),
            SetMany(((key, b"2"), (other, b"3"))),
            Incr(key),
            Append(key, b"4", 10**6),
            Delete(key),
            Expire(key, ttl_ms, at_ms=at_ms),
            Expire(key, ttl_ms, at_ms=at_ms),
            Move(key, other, copy=n < 2),
            call(f"sadd {one} {n} x{n} y"),
            call(f"sadd {one} {n}"),
            call(f"spop {one}", rng.randrange(99)),
            call(f"smove {one} {two} {n}"),
            call(f"sunionstore {one} {two}"),
            call(f"hincrby {one} f 1"),
            call(f"hdel {one} f"),
            call(f"delifeq {one} 1"),
        )
    )


def value_and_ttl(entry: Entry | None, now_ms: int) -> tuple[Any, int] | None:
    """Return the entry's value and its remaining TTL in seconds."""
    return entry and (entry.value, entry.deadline and round((entry.deadline - now_ms) / 1000))


@pytest.mark.parametrize("apart", [False, True])
def test_committed_state_matches_the_workspace(apart: bool) -> None:
    for seed in range(150):
        rng, server = random.Random(seed), Server()
        now_ms = server.epoch_ms + server.time_ms
        for _ in range(6):
            server.apply(any_operation(rng, now_ms))
        workspace = workspace_on(server.machine, now_ms, apart=apart)
        workspace.size([Delete(key) for key in KEYS])
        for _ in range(4):
            savepoint = workspace.savepoint()
            workspace.run([any_operation(rng, now_ms) for _ in range(rng.randrange(5))])
            if rng.random() < 0.2:
                workspace.roll_back(savepoint)
        server.time_ms += COMMIT_DELAY_MS
        assert server.apply(workspace.to_atomic()).status is Status.OK, seed
        for key in KEYS:
            stored = server.machine.cache.table.get(key)
            assert value_and_ttl(stored, server.time_ms) == value_and_ttl(
                workspace.live(key), now_ms
            ), (seed, key)


def test_collection_that_expires_before_commit_is_not_recreated() -> None:
    server = Server()
    server.call("SADD", "a", 1)
    now_ms = server.epoch_ms + server.time_ms
    workspace = workspace_on(server.machine, now_ms)
    workspace.run([Expire(b"a", 0, at_ms=now_ms + 5), call("sadd a 2")])
    server.time_ms += COMMIT_DELAY_MS
    assert server.apply(workspace.to_atomic()).status is Status.OK
    assert server.call("SCARD", "a") == b":0\r\n"


def test_large_collection_logs_only_its_commands() -> None:
    server = Server()
    for start in range(0, 30_000, 10_000):
        server.call("SADD", "a", *range(start, start + 10_000))
    workspace = workspace_on(server.machine, server.epoch_ms)
    workspace.run([call("spop a", 1), call("smove a b 7"), Expire(b"a", 9000), Move(b"a", b"c")])
    atomic: Atomic = workspace.to_atomic()
    assert len(encode_command(LogCommand(0, (), (atomic,)))) < 200 and workspace.written < 200
    assert server.apply(atomic).status is Status.OK
    assert server.call("SCARD", "c") == b":29998\r\n"
