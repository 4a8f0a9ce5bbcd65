"""Tests of the commands that are written in C. ``same_as_valkey`` checks their replies."""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from random import Random
from typing import Any

import pytest

from raftcache.cache import Machine
from raftcache.cache.command_batch import CommandBatch, decode_commands
from raftcache.cache.engine.long_replies import resolve_placeholders
from raftcache.cache.keyspace.eviction import RULES
from raftcache.cache.ops import (
    Call,
    Configure,
    Delete,
    Expire,
    LogCommand,
    Op,
    Query,
    Result,
    Set,
    Status,
)
from raftcache.cache.types.collection import pack
from raftcache.compat.redis.commands import COMMANDS_BY_NAME, operation_for
from raftcache.config.limits import WorkLimits
from tests.support.cache import overlay
from tests.support.native.memory import live_blocks
from tests.support.repetitions import seeds

CLOCK_ORIGIN_MS = 1_800_000_000_000
NATIVE_COMMANDS = {
    "hset": "f v",
    "hget": "f",
    "hmset": "f v",
    "hincrby": "n 2",
    "hexists": "f",
    "hgetall": "",
    "hdel": "f",
    "lpush": "a b",
    "rpush": "a",
    "llen": "",
    "lrange": "0 -1",
    "lpop": "",
    "rpop": "",
    "sadd": "a",
    "sismember": "a",
    "srem": "a",
    "zadd": "GT -1.5 a",
    "zcard": "",
    "zrange": "0 9 WITHSCORES",
    "zrem": "a",
    "xadd": "MAXLEN ~ 1000 * f v",
    "xtrim": "MAXLEN ~ 1000",
    "hmget": "f g",
    "scard": "",
    "lindex": "-1",
    "lset": "-1 a",
    "ltrim": "0 9",
    "lrem": "-1 a",
    "zrevrange": "0 9",
    "zrangebyscore": "-inf (5 LIMIT 0 10",
    "zremrangebyrank": "0 -101",
    "zremrangebyscore": "0 +inf",
    "zrevrangebylex": "+ [a",
    "zremrangebylex": "- (a",
}
"""Commands that are written in C, each with valid arguments."""
SCORES = b"0 -0 1 -1 2.5 .5 5. 007 1700000000.123456789 -99999999999999999999999 1e3 inf . - 1.2.3"
IDS = [b"*"] * 20 + [b"5-*", b"%d-%d" % (CLOCK_ORIGIN_MS + 9_000, 2**64 - 3)]
RANKS = b"0 0 1 5 127 128 300 -1 -1 -2 -130 01 x -9223372036854775808 9223372036854775807".split()
ZADD_OPTIONS = [b"", b"", b"NX", b"xx", b"GT", b"lt", b"XX GT", b"CH", b"GT LT", b"INCR"]
TRIMS = [b""] * 6 + [b"MAXLEN 3", b"maxlen ~ 2", b"MAXLEN ~ 0", b"MAXLEN = 90", b"MAXLEN -1"]


def call(name: str, key: bytes, *args: bytes, resp3: bool = True) -> Op:
    return operation_for(COMMANDS_BY_NAME[name], (key, *args), 0, resp3)


class OperationGenerator:
    """Generator of random operations.

    Members vary in count, length and type, so that collections exceed the limits of their compact
    encodings.
    """

    def __init__(self, seed: int) -> None:
        self.random = random = Random(seed)
        self._members = random.choice((5, 200, 2000))
        self._max_args = random.choice((1, 3, 140))
        self._string_share = random.choice((0, 0.001, 0.5))
        self._long_share = random.choice((0, 0.001, 0.1))

    def member(self) -> bytes:
        random = self.random
        if random.random() < self._long_share:
            return random.choice((b"", b"x" * 64, b"x" * 65, b"y" * 5000))
        number = random.randrange(self._members) - 3
        if random.random() < self._string_share:
            return random.choice((b"m%d", b"0%d")) % number
        return b"%d" % (number if number else -(2**63))

    def args_for(self, name: str) -> list[bytes]:
        random = self.random
        count = random.randint(1, self._max_args)
        if name == "zadd":
            scores = SCORES.split()[: random.choice((10, 10, 10, None))]
            pairs = [x for _ in range(count) for x in (random.choice(scores), self.member())]
            return [*random.choice(ZADD_OPTIONS).split(), *pairs]
        if name == "hincrby":
            return [self.member(), random.choice((b"1", b"-3", b"%d" % 2**62, self.member()))]
        if name == "xadd":
            return [*random.choice(TRIMS).split(), random.choice(IDS), b"f", self.member()]
        if name == "xtrim":
            return random.choice([*TRIMS[5:], b"MAXLEN ~", b"MINID 5", b"MAXLEN 1 x"]).split()
        if name == "lindex":
            return [random.choice(RANKS)]
        if name in ("lrem", "lset"):
            return [random.choice(RANKS), self.member()]
        if name in ("ltrim", "zremrangebyrank"):
            return random.choices(RANKS, k=2)
        if name.endswith("byscore"):
            scores = random.choices([*SCORES.split(), b"-inf", b"-INF", b"+inf", b""], k=2)
            bounds = [random.choice((b"", b"", b"(")) + score for score in scores]
            return [*bounds, *random.choice(((), (b"limit", *random.choices(RANKS, k=2))))]
        if name.endswith("bylex"):
            bounds = b"-", b"+", b"[" + self.member(), b"(" + self.member(), b""
            return random.choices(bounds, k=2)
        if name.endswith("range"):
            return [*random.choices(RANKS, k=2), *random.choice(((), (b"withScores",), (b"REV",)))]
        if not COMMANDS_BY_NAME[name].writes or name.endswith("pop"):
            count = len(NATIVE_COMMANDS[name].split())
        count *= 2 if name in ("hset", "hmset") else 1
        return [self.member() for _ in range(count + (random.random() < 0.03))]

    def key(self, family: str) -> bytes:
        family = family if self.random.random() < 0.97 else self.random.choice("hlszx")
        return family.encode() + self.random.choice((b"", b"", b"", b"1", b"2"))

    def operation(self) -> Op:
        random = self.random
        if random.random() < 0.04:
            key = self.key(random.choice("hlszx"))
            ttl_ms = random.choice((0, 3, 50, 100_000))
            others = Delete(key), Set(key, b"v", 5), Set(b"%d" % random.randrange(50), bytes(200))
            return random.choice((Expire(key, ttl_ms), Expire(key, ttl_ms), *others))
        name = random.choice(
            [*NATIVE_COMMANDS, *["hset", "sadd", "rpush", "zadd", "zadd", "xadd"] * 2]
        )
        key = self.key(name[0].replace("r", "l"))
        return call(name, key, *self.args_for(name), resp3=random.random() < 0.5)


def resolved(machine: Machine, results: Iterable[Result]) -> list[Result]:
    """Return ``results`` with their long replies filled in."""
    replies = [
        Result(Status.OK, value=b"".join(each)) for each in machine.reader.long_replies.take()
    ]
    return [resolve_placeholders(result, replies) for result in results]


def apply(
    machine: Machine, now_ms: int, *ops: Op, followers: Sequence[Machine] = ()
) -> list[Result]:
    command = LogCommand(now_ms, (), ops, CLOCK_ORIGIN_MS)
    return overlay.apply(machine, command, encoded=True, followers=followers)


def read(machine: Machine, now_ms: int, ops: list[Op]) -> tuple[list[Result], bool]:
    results, expired = machine.reader.query(decode_commands(CommandBatch(ops).encode()), now_ms)
    return resolved(machine, results), expired


def compare(seed: int, entries: int) -> None:
    """Apply random entries to leaders and followers with and without shortcuts."""
    generator = OperationGenerator(seed)
    random = generator.random
    now_ms = 1
    machines = Machine(), Machine(shortcuts=False), Machine(shortcuts=False), Machine()
    native, python_follower, python, native_follower = machines
    held: list[tuple[Any, bytes]] = []
    snapshots: list[tuple[Iterator[bytes], bytes]] = []
    for number in range(entries):
        ops = [generator.operation() for _ in range(random.randint(1, 12))]
        if number % 100 == 0:
            budget = random.choice((0, 0, 6_000, 60_000))
            keep = random.choice(((), (b"h",)))
            ops.append(Configure(budget, random.choice([*RULES]), 1000, 10, no_evict_prefixes=keep))
        now_ms += random.choice((0, 0, 1, 20))
        results = apply(native, now_ms, *ops, followers=[python_follower])
        assert results == apply(python, now_ms, *ops, followers=[native_follower]), (seed, number)
        assert native.cache.meter.work == python_follower.cache.meter.work, (seed, number)
        reads = [op for op in ops if type(op) is Query]
        assert read(native, now_ms + 5, reads) == read(python, now_ms + 5, reads)
        assert native.stats == python.stats, (seed, number)
        if number % 10 == 0 and (
            entry := native.cache.table.get(generator.key("hlszx"[number % 7 % 5]))
        ):
            if type(entry.value) is not bytes:
                held.append((entry.value, pack(entry.value)))
            del entry
        if number % 40 == 20:
            snapshots.append((native.snapshot(), b"".join(python.snapshot())))
        elif number % 40 == 25:
            chunks, expected = snapshots.pop()
            assert b"".join(chunks) == expected, (seed, number)
    assert all(pack(value) == expected for value, expected in held)
    assert len({b"".join(machine.snapshot()) for machine in machines}) == 1, seed


@pytest.mark.parametrize("seed", seeds(8, 16))
@pytest.mark.compat
def test_collection_results_and_snapshots_match_python(seed: int) -> None:
    compare(seed, 120)


@pytest.mark.nightly
@pytest.mark.parametrize("seed", range(16, 36))
def test_collection_results_and_snapshots_match_python_exhaustive(seed: int) -> None:
    compare(seed, 400)


@pytest.mark.parametrize("count", [1, 127, 128, 129, 511, 512, 513])
@pytest.mark.parametrize("last", [b"-7", b"word", b"x" * 65])
def test_encoding_changes_at_the_limits_of_redis(count: int, last: bytes) -> None:
    def expected(limit: int) -> str:
        return "listpack" if count < limit and len(last) <= 64 else "hashtable"

    numbers = [b"%d" % number for number in range(count)]
    words = [b"m" + number for number in numbers]
    machine = Machine()
    for name, key, members, encoding in (
        ("sadd", b"numbers", numbers, "intset" if count < 512 and last == b"-7" else expected(128)),
        ("sadd", b"words", words, expected(128)),
        ("hset", b"hash", numbers, expected(512)),
    ):
        width = 2 if name == "hset" else 1
        apply(machine, 1, call(name, key, *(x for x in (*members, last) for _ in range(width))))
        value = machine.cache.table.get(key).value
        assert value.encoding() == encoding
        assert {member for member, _ in value.items()} == {*members, last}


def test_work_limit_rejects_long_elements() -> None:
    long = bytes(2**21)
    machines = (Machine(), Machine(shortcuts=False))
    writes = call("rpush", b"l", long), call("zadd", b"z", b"1", long), call("lpop", b"l")
    for machine in machines:
        apply(machine, 1, writes[0])
        machine.cache.limits = WorkLimits(size=2**21 - 1)
        assert {result.status for result in apply(machine, 1, *writes)} == {Status.LIMIT_EXCEEDED}


@pytest.mark.parametrize(
    ("count", "size", "remaining"), [(250, 1, 51), (250, 100, 20), (9, 5000, 5), (10_150, 1, 151)]
)
def test_approximate_trimming_removes_whole_nodes(count: int, size: int, remaining: int) -> None:
    machine = Machine()
    apply(machine, 1, *[call("xadd", b"x", b"*", b"f", bytes(size))] * count)
    ops = call("xadd", b"x", *b"MAXLEN ~ 5 * f v".split()), call("xlen", b"x")
    assert apply(machine, 1, *ops)[1].value == b":%d\r\n" % remaining


def test_commands_run_without_python(monkeypatch: pytest.MonkeyPatch) -> None:
    machine = Machine()
    python_calls = Counter[str]()
    for name, known in COMMANDS_BY_NAME.items():
        counting = replace(known, handler=lambda _, args, *more: python_calls.update([args.name]))
        monkeypatch.setitem(COMMANDS_BY_NAME, name, counting)
    ops = [
        call(name, name[0].replace("r", "l").encode(), *args.encode().split())
        for name, args in NATIVE_COMMANDS.items()
    ]
    apply(machine, 1, *ops, call("hlen", b"h"))
    read(machine, 1, [op for op in ops if isinstance(op, Call) and type(op) is Query])
    assert python_calls == {"hlen": 1}


def test_collection_memory_is_freed_with_machine() -> None:
    machine = Machine()
    generator = OperationGenerator(1)
    before = live_blocks()
    apply(machine, 1, *(generator.operation() for _ in range(300)))
    filled = live_blocks()  # another test's objects may have been freed since ``before``
    del machine
    assert live_blocks() <= min(before, filled - 1)
