"""Logs from the generators of the fuzzers, with the production limits."""

from collections.abc import Iterator
from contextlib import suppress
from itertools import product
from random import Random
from typing import Any

from hypothesis import HealthCheck, given, settings
from msgspec.structs import replace

from raftcache.cache import ops
from raftcache.cache.engine.sessions import CLIENT_PREFIX
from raftcache.cache.errors import RedisError
from raftcache.cache.keyspace.eviction import RULES
from raftcache.compat.redis.commands import COMMANDS_BY_NAME, operation_for
from raftcache.compat.redis.server.parser import split_inline
from tests.compat.redis.same_as_valkey.comparison import random_commands
from tests.compat.redis.same_as_valkey.families import FAMILIES
from tests.compat.redis.same_as_valkey.family import Draw
from tests.formats import limits, replies
from tests.formats.logs import Log
from tests.support.cache import strategies
from tests.support.cache.overlay import call
from tests.support.cache.workload import CLOCK_ORIGIN_MS, Workload
from tests.support.reference.comparison import Comparison
from tests.support.reference.generator import BYTES, EntryGenerator
from tests.support.reference.replay import as_logged
from tests.support.valkey import Reply


class _RecordedComparison(Comparison):
    log: Log

    def _apply(self, command: ops.LogCommand, *args: Any, **options: Any) -> list[ops.Result]:
        self.log.append(command)
        return super()._apply(command, *args, **options)


def _every_operation(seed: int) -> Log:
    rng = Random(seed)
    pair = _RecordedComparison(encoded=True)
    pair.log = log = Log(f"every operation {seed}", CLOCK_ORIGIN_MS)
    budget = rng.choice((0, 6000, 10**6))
    events = rng.choice(("", "", "KEAn"))
    first = ops.Configure(budget, "cache-lru", 500, rng.choice((4, 100)), events=events)
    pair.apply(log.entry(first))
    generator = EntryGenerator(rng, pair.model)
    for index in range(50):
        pair.apply(generator.command(), late=rng.random() < 0.3, staged=rng.random() < 0.2)
        if index % 10 == 9:
            log.snapshot()
            log.read(*BYTES)
    return log


def _full_cache(policy: str, near: bool) -> Log:
    """Evict under ``policy``, also during a split and after a change to another policy."""
    log = Log(f"full cache, {policy}, near={near}", CLOCK_ORIGIN_MS, policy=policy)
    log.configure(budget_bytes=2000, near_cache_prefixes=(b"k1", b"k2") * near)
    rng = Random(log.name)
    for phase in range(5):
        workload = Workload(rng, log.machine)
        workload.keys = [b"k%d" % number for number in range(30)]
        log.append(workload.fill())
        for _ in range(15):
            log.append(as_logged(log.machine, workload.entry())[0])
        log.snapshot()
        if phase == 1:
            log.write(ops.Divide())
        elif phase == 2:
            undecided = [*log.machine.participant.prepared]
            log.write(ops.Detach(1), *(ops.Decide(x, 0, True) for x in undecided), ops.Detach(1))
            if rng.random() < 0.5:
                log.follow_child()
        elif phase == 3:
            log.append(workload.settings(evicts=True))
    return log


def _long_strings(seed: int) -> Log:
    """Mix edits of strings that are too long to copy with other writes, on a full cache."""
    rng = Random(seed)
    keys = (b"a", b"b", b"c", b"d", b"lock:")
    log = Log(f"long strings {seed}", policy=[*RULES][seed // 2], budget_bytes=60_000)

    def write() -> Any:
        key, other = rng.sample(keys, 2)
        return rng.choice(
            (
                *[ops.Append(key, bytes(rng.choice((1, 3000))), 30_000)] * 4,
                *[ops.Set(key, bytes(17_000), rng.choice((0, 9)))] * 2,
                *(ops.Get(key), ops.Expire(key, 5), ops.Move(key, other)),
            )
        )

    for _ in range(20):
        log.write(write(), ops.Atomic((*(write() for _ in range(4)),), True), after_ms=1)
        log.add("compare")
    return log


def _delayed(seed: int) -> Log:
    """Log operations late or twice, and reuse the names of records that expire out of order."""
    rng = Random(seed)
    delayed = list[Any]()
    log = Log(f"delayed operations {seed}", CLOCK_ORIGIN_MS, idempotency_key_ttl_ms=20)
    for _ in range(80):
        key = b"k%d" % rng.randrange(6)
        name = b"%d" % rng.randrange(6)
        ms = rng.choice((2, 10, 60))
        stamp = len(log.steps)
        until_ms = log.machine.time_ms + ms
        date = log.now_us // 1000 + ms
        writes = ops.Set(key, b"1", ms), ops.Set(key, b"1", at_ms=date), ops.Expire(key, ms)
        write = rng.choice((*writes, ops.Incr(key)))
        part = ops.Atomic((write, *[call("llen", b"list")] * rng.randrange(2)))
        vote = ops.Prepare(name, ((0, until_ms),), until_ms, part, stamps=(stamp, stamp + ms))
        choices = (
            *(part, ops.Idempotent(name, stamp, part)),
            ops.Idempotent(CLIENT_PREFIX + name, log.now_us, part),
            *(ops.TakeRefreshLease(x, log.machine.reader.read(x).version, ms) for x in (key, name)),
            *(vote, ops.QueryVote(name, until_ms), ops.Fence(stamp - 30, stamp - ms)),
            *(ops.Decide(name, until_ms, rng.random() < 0.7), ops.Forget((name,))),
        )
        delayed += as_logged(log.machine, log.entry(*rng.sample(choices, 3)))[0].ops
        rng.shuffle(delayed)
        log.origin_ms += rng.choice((0, 0, 0, 0, 11, -11))
        log.write(*delayed[3:], after_ms=rng.choice((-1, 0, 1, 5)))
        del delayed[rng.choice((3, 4)) :]
    return log


def _backlog(policy: str, change: str, budget: int) -> Log:
    """Write while expiration, eviction and a ``change`` all exceed their limits per log entry."""
    log = Log(f"backlog, {policy}, {change}, {budget} bytes", CLOCK_ORIGIN_MS, policy=policy)
    rng = Random(log.name)
    keys = [b"k%d" % number for number in range(3000)]
    log.write(*(ops.Set(key, b"0", (0, 1, 1, 2, 99)[n % 5]) for n, key in enumerate(keys)))
    near = (b"k1",) * policy.startswith("cache")
    reduced = replace(log.machine.settings, budget_bytes=budget, near_cache_prefixes=near)
    if "policy" in change:
        reduced = replace(reduced, policy=rng.choice([x for x in RULES if x != policy]))
    if "split" in change:
        log.write(ops.Divide())
        for _ in range(5):
            log.write()
    log.write(reduced)
    log.write(after_ms=1)
    workload = Workload(rng, log.machine)
    workload.keys = keys
    for index in range(12):
        log.append(log.entry() if index % 4 == 3 else as_logged(log.machine, workload.entry())[0])
        if index == 1:
            log.add("restart")
    return log


def _drawn(name: str, strategy: Any) -> list[Log]:
    logs: list[Log] = []

    @settings(
        max_examples=120, derandomize=True, deadline=None, suppress_health_check=[*HealthCheck]
    )
    @given(strategy)
    def record(entries: list[ops.LogCommand]) -> None:
        policy = [*RULES][len(logs) % len(RULES)]
        budget = (0, 600, 1200)[len(logs) % 3]
        logs.append(log := Log(f"{name} {len(logs)}", 0, policy=policy, budget_bytes=budget))
        for entry in entries:
            log.append(as_logged(log.machine, entry)[0])

    record()
    return logs


def operations() -> Iterator[Log]:
    yield from map(_every_operation, range(40))
    yield from (_full_cache(*each) for each in product(RULES, (False, True)))
    yield from map(_long_strings, range(2 * len(RULES)))
    yield from _drawn("strings", strategies.logs(strategies.operations))
    yield from _drawn("transactions", strategies.logs(strategies.fastpath_transactions))
    yield from _drawn("invalid operations", strategies.wild_logs())
    yield from map(_delayed, range(8))
    backlogs = product(("cache-lru", "volatile-lru"), ("split", "policy"), (30_000, 330_000))
    yield from (_backlog(*each) for each in backlogs)
    yield _backlog("allkeys-s3fifo", "split and policy", 330_000)


def _call(log: Log, *argv: Any, resp3: bool = False) -> Reply:
    """Record the evaluation of a command, unless a node would handle or reject it before that."""
    name, *args = (arg if isinstance(arg, bytes) else str(arg).encode() for arg in argv)
    spec = COMMANDS_BY_NAME.get(name.decode().lower())
    if name.lower() == b"set" and len(args) == 2:
        log.write(ops.Set(args[0], args[1]))
    # An unrounded distance depends on the platform's math library.
    elif (
        spec
        and spec.kind
        and spec.accepts(len(argv))
        and b"storedist" not in map(bytes.lower, args)
    ):
        with suppress(RedisError):
            op = operation_for(spec, args, resp3=resp3, seed=len(log.steps))
            (result,) = log.add("evaluate", ops.encode_command(log.entry(op, after_ms=1)))
            if result.status is ops.Status.OK:
                if spec.writes and log.machine.cache.table.used < 30_000:
                    log.add("compare")
                return Reply.parse(result.value)
    return Reply.parse(b"*0\r\n")


def _family(name: str, seed: int) -> Log:
    log = Log(f"{name} {seed}")
    draw = Draw(log.name, lambda *argv: _call(log, *argv))
    draw.large = not seed
    for index, argv in enumerate(random_commands(FAMILIES[name], draw)):
        _call(log, *argv, resp3=seed % 2 == 1)
        if index == 50:
            log.snapshot()
    return log


def commands() -> Iterator[Log]:
    """Yield logs that evaluate commands, because the leader chooses the layout of a value."""
    yield from (_family(*each) for each in product(FAMILIES, range(6)))
    for name in "strings", "bitmaps", "dumps":
        log = Log(name)
        for line in replies.lines_of(name):
            _call(log, *split_inline(line.encode()))
        yield log
    for index, series in enumerate(limits.conversions()):
        log = Log(f"conversion {index}")
        for argv in series:
            _call(log, *argv)
            log.read(b"k")
        log.snapshot()
        yield log
