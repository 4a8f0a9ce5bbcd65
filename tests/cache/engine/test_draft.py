"""What a draft puts into the log does to the group's entries what the script did to its copies."""

from __future__ import annotations

import random
from typing import Any

import pytest

from raftcache.cache.commands import NAMED, operation_for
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
from tests.support.cache.drafts import draft_on

KEYS = (b"a", b"b", b"c")
LATER_MS = 40
"""The log entry comes so long after the script."""


def call(text: str, seed: int = 0) -> Any:
    name, *words = text.encode().split()
    return operation_for(NAMED[name.decode()], words, seed=seed)


def any_operation(draw: random.Random, now_ms: int) -> Any:
    key, other, n = draw.choice(KEYS), draw.choice(KEYS), draw.randrange(4)
    one, two = key.decode(), other.decode()
    ttl_ms, at_ms = draw.choice(((0, 0), (9000 + n, 0), (0, now_ms + 9000 + n), (0, now_ms - 5)))
    return draw.choice(
        (
            Set(key, b"1" * draw.choice((1, 9000)), ttl_ms, at_ms=at_ms),
            SetMany(((key, b"2"), (other, b"3"))),
            Incr(key),
            Append(key, b"4", 10**6),
            Delete(key),
            Expire(key, ttl_ms, at_ms=at_ms),
            Expire(key, ttl_ms, at_ms=at_ms),
            Move(key, other, copy=n < 2),
            call(f"sadd {one} {n} x{n} y"),
            call(f"sadd {one} {n}"),
            call(f"spop {one}", draw.randrange(99)),
            call(f"smove {one} {two} {n}"),
            call(f"sunionstore {one} {two}"),
            call(f"hincrby {one} f 1"),
            call(f"hdel {one} f"),
            call(f"delifeq {one} 1"),
        )
    )


def seen(entry: Entry | None, now_ms: int) -> tuple[Any, int] | None:
    """The value, and the seconds that it has left."""
    return entry and (entry.value, entry.deadline and round((entry.deadline - now_ms) / 1000))


@pytest.mark.parametrize("apart", [False, True])
def test_the_log_leads_to_what_the_script_has_seen(apart: bool) -> None:
    for seed in range(150):
        draw, server = random.Random(seed), Server()
        now_ms = server.epoch_ms + server.time_ms
        for _ in range(6):
            server.apply(any_operation(draw, now_ms))
        draft = draft_on(server.machine, now_ms, apart=apart)
        draft.size([Delete(key) for key in KEYS])
        for _ in range(4):
            savepoint = draft.savepoint()
            draft.run([any_operation(draw, now_ms) for _ in range(draw.randrange(5))])
            if draw.random() < 0.2:
                draft.roll_back(savepoint)
        server.time_ms += LATER_MS
        assert server.apply(draft.to_atomic()).status is Status.OK, seed
        for key in KEYS:
            stored = server.machine.cache.table.get(key)
            assert seen(stored, server.time_ms) == seen(draft.live(key), now_ms), (seed, key)


def test_a_collection_that_expires_before_the_entry_is_not_made_anew() -> None:
    server = Server()
    server.call("SADD", "a", 1)
    now_ms = server.epoch_ms + server.time_ms
    draft = draft_on(server.machine, now_ms)
    draft.run([Expire(b"a", 0, at_ms=now_ms + 5), call("sadd a 2")])
    server.time_ms += LATER_MS
    assert server.apply(draft.to_atomic()).status is Status.OK
    assert server.call("SCARD", "a") == b":0\r\n"


def test_a_large_collection_costs_the_log_only_its_commands() -> None:
    server = Server()
    for start in range(0, 30_000, 10_000):
        server.call("SADD", "a", *range(start, start + 10_000))
    draft = draft_on(server.machine, server.epoch_ms)
    draft.run([call("spop a", 1), call("smove a b 7"), Expire(b"a", 9000), Move(b"a", b"c")])
    atomic: Atomic = draft.to_atomic()
    assert len(encode_command(LogCommand(0, (), (atomic,)))) < 200 and draft.written < 200
    assert server.apply(atomic).status is Status.OK
    assert server.call("SCARD", "c") == b":29998\r\n"
    (refused,) = draft_on(server.machine, 1, apart=True).run([Move(b"c", b"d")])
    assert b"max_command_elements" in (refused.value or b"")
