"""Values of every type and size, and a state machine that stores them, for memory measurements."""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import islice
from random import Random
from typing import Final

from raftcache.cache import Machine
from raftcache.cache.command_batch import decode_entry
from raftcache.cache.ops import Configure, Expire, LogCommand, Op, Set, Status, encode_command
from raftcache.compat.redis.commands import COMMANDS_BY_NAME, operation_for
from raftcache.compat.redis.evaluation.overlay import overlay_on
from raftcache.runtime.cluster_version import CLUSTER_VERSION

Commands = list[list[bytes]]
"""Redis commands, in which ``KEY`` stands for the name of the key."""

KEY: Final = b"KEY"
CLOCK_ORIGIN_MS: Final = 1_800_000_000_000
_ARGUMENTS: Final = 200
"""Maximum number of elements per command, including scores and values."""


def _parse(text: str) -> Commands:
    return [command.encode().split() for command in text.split(";")]


def _string(length: int, *options: bytes) -> Commands:
    return [[b"SET", KEY, b"v" * length, *options]]


def _in_commands(name: bytes, arguments: Sequence[bytes]) -> Commands:
    starts = range(0, len(arguments), _ARGUMENTS)
    return [[name, KEY, *arguments[start : start + _ARGUMENTS]] for start in starts]


def _collection(
    kind: str, count: int, length: int = 10, *, shuffled: bool = False, kept: int | None = None
) -> Commands:
    """Return the commands that add ``count`` elements of ``length`` bytes.

    Args:
        shuffled: Whether the scores of a sorted set are in random order.
        kept: The number of random elements that remain after the others are deleted.
    """
    rng = Random(count)
    names = [b"m%0*d" % ((10 if kind == "hash" else length) - 1, n) for n in range(count)]
    value = b"v" * length
    deleted = rng.sample(range(count), 0 if kept is None else count - kept)
    doomed = [names[number] for number in deleted]
    if kind == "hash":
        pairs = [each for name in names for each in (name, value)]
        return _in_commands(b"HSET", pairs) + _in_commands(b"HDEL", doomed)
    if kind == "set":
        return _in_commands(b"SADD", names) + _in_commands(b"SREM", doomed)
    if kind == "intset":
        return _in_commands(b"SADD", [b"%d" % (100_000 + number) for number in range(count)])
    if kind == "zset":
        scores = rng.sample(range(count), count) if shuffled else range(count)
        pairs = [x for n, name in zip(scores, names, strict=True) for x in (b"%d" % n, name)]
        return _in_commands(b"ZADD", pairs) + _in_commands(b"ZREM", doomed)
    if kind == "list":
        trim = [] if kept is None else [[b"LTRIM", KEY, b"%d" % -kept, b"-1"]]
        return _in_commands(b"RPUSH", names) + trim
    added = [[b"XADD", KEY, b"%d-1" % number, b"field", value] for number in range(count)]
    return added + _in_commands(b"XDEL", [b"%d-1" % number for number in deleted])


def _pending(count: int) -> Commands:
    return _collection("stream", count) + _parse(
        "XGROUP CREATE KEY workers 0; XREADGROUP GROUP workers worker-1 STREAMS KEY >"
    )


_SESSION: Final = "HSET KEY user 12345 role admin seen 1700000000"

SHAPES: Final[dict[str, Callable[[], Commands]]] = {
    "string, 3 B": partial(_string, 3),
    "string, 10 B": partial(_string, 10),
    "string, 10 B, TTL": partial(_string, 10, b"EX", b"9999"),
    "string, 100 B": partial(_string, 100),
    "string, 1 KB": partial(_string, 1000),
    "string, 50 KB": partial(_string, 50_000),
    "hash, 3 fields": partial(_parse, _SESSION),
    "hash, 3 fields, TTL": partial(_parse, f"{_SESSION}; EXPIRE KEY 9999"),
    **{f"hash, {n:,}": partial(_collection, "hash", n) for n in (10, 21, 22, 100, 1000, 50_000)},
    "hash, 100 of 300 B": partial(_collection, "hash", 100, 300),
    "hash, 10 of 5 KB": partial(_collection, "hash", 10, 5000),
    "hash, 1,000 left of 10,000": partial(_collection, "hash", 10_000, kept=1000),
    "hash, 100 of 200 B left of 1,000": partial(_collection, "hash", 1000, 200, kept=100),
    **{f"set, {n:,}": partial(_collection, "set", n) for n in (1, 10, 100, 1000)},
    **{f"set of integers, {n:,}": partial(_collection, "intset", n) for n in (1, 100)},
    "set, 50 left of 1,000": partial(_collection, "set", 1000, kept=50),
    **{f"sorted set, {n:,}": partial(_collection, "zset", n) for n in (2, 10, 128, 129, 1000)},
    "sorted set, 50,000, random order": partial(_collection, "zset", 50_000, shuffled=True),
    "sorted set, 1,000 left of 10,000": partial(_collection, "zset", 10_000, kept=1000),
    **{f"list, {n:,}": partial(_collection, "list", n) for n in (1, 10, 36, 37, 1000, 50_000)},
    "list, 100 of 600 B": partial(_collection, "list", 100, 600),
    "list, 100 left of 1,000": partial(_collection, "list", 1000, kept=100),
    **{f"stream, {n:,}": partial(_collection, "stream", n) for n in (1, 10, 1000)},
    "stream, 200 left of 1,000": partial(_collection, "stream", 1000, kept=200),
    **{f"stream, {n:,} pending": partial(_pending, n) for n in (1, 1000)},
}
"""Factories for the commands that create one key, by description of its value.

A number in a description counts the elements, which have 10 bytes unless it states otherwise.
"""


def key_name(number: int) -> bytes:
    """Return the name of a key, which has 16 bytes."""
    return b"key:%012d" % number


def commands_for_keys(commands: Commands, keys: int) -> Iterator[list[bytes]]:
    """Yield ``commands`` for each of ``keys`` keys."""
    positions = [command.index(KEY) for command in commands]
    for number in range(keys):
        key = key_name(number)
        for command, position in zip(commands, positions, strict=True):
            yield [*command[:position], key, *command[position + 1 :]]


def _operation(command: list[bytes]) -> Op:
    name, *args = command
    if name == b"SET":
        return Set(args[0], bytes(bytearray(args[1])), int(args[3]) * 1000 if args[2:] else 0)
    if name == b"EXPIRE":
        return Expire(args[0], int(args[1]) * 1000)
    return operation_for(COMMANDS_BY_NAME[name.decode().lower()], args)


def fill(machine: Machine, commands: Commands, keys: int) -> None:
    """Create ``keys`` keys with ``commands``, in the way that a leader does."""
    operations = map(_operation, commands_for_keys(commands, keys))
    while batch := [*islice(operations, 16)]:
        overlay = overlay_on(machine, 1000, CLOCK_ORIGIN_MS, 0)
        for op in batch:
            result = overlay.evaluate(op)
            assert result.status in (Status.OK, Status.CREATED), (op, result)
        entry = LogCommand(1000, (), (overlay.effects(),), clock_origin_ms=CLOCK_ORIGIN_MS)
        apply_logged(machine, entry)


def configured(machine: Machine, budget_bytes: int = 0, policy: str = "cache-lru") -> Machine:
    """Give ``machine`` settings with the current cluster version, and return it."""
    settings = Configure(budget_bytes, policy, 1000, 1000, cluster_version=CLUSTER_VERSION)
    apply_logged(machine, LogCommand(0, (), (settings,)))
    return machine


def charged_bytes(commands: Commands) -> int:
    """Return the bytes charged to the memory budget for one key."""
    machine = configured(Machine())
    fill(machine, commands, 1)
    return machine.stats.bytes


def apply_logged(machine: Machine, command: LogCommand) -> None:
    """Apply ``command`` as a follower does."""
    payload = encode_command(command)
    machine.apply_entry(decode_entry(payload, None), len(payload), None)
