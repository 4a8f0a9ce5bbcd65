"""The reference model's execution of Redis commands.

The model calls the production handler and only applies its result. ``semantics`` compares the
handlers with an independent model. The model's collections are rebuilt from lists and share no
memory, which exposes aliasing bugs.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import cache
from typing import Any, NamedTuple

from raftcache.cache.databases import PREFIXES, database_of, name_of
from raftcache.cache.errors import RedisError
from raftcache.cache.keyspace.table import Edit, Entry
from raftcache.cache.ops import Call, Execute, ExecuteMany, Query
from raftcache.cache.types.collection import Collection
from raftcache.compat.redis.commands import COMMANDS_BY_NAME, CommandSpec, StringUpdate
from raftcache.compat.redis.commands.context import WRONG_TYPE, Args, Expiry, Keys
from raftcache.compat.redis.evaluation.execute import HANDLER_BUGS


class CallResult(NamedTuple):
    """The reply and the key changes that a Redis command handler produced."""

    reply: Any
    """The reply, or a ``StringUpdate`` if the command writes a string."""
    changes: list[tuple[bytes, Any, bool]]
    """``(key, value, keeps_ttl)`` tuples. The value of a removed key is None."""
    expiries: Mapping[bytes, Expiry] = {}
    """The new expirations of changed keys."""
    events: Sequence[tuple[str, bytes]] = ()
    """The keyspace notifications that the handler recorded, as (event, key)."""


def declaration_of(op: Call) -> CommandSpec | None:
    """Return the command's declaration, or None if it is unknown or does not match ``op``."""
    spec = COMMANDS_BY_NAME.get(op.name)
    if spec is None or spec.kind is None:
        return None
    multi_key = spec.kind is Keys
    kind = Query if "write" not in spec.flags else ExecuteMany if multi_key else Execute
    if kind is Query and spec.reads_other_keys is not None:
        try:
            kind = ExecuteMany if spec.reads_other_keys(op.args) else kind
        except RedisError:
            return spec  # the call fails with this error, whatever its type
    count = len(op.args) + (1 if multi_key else 2)
    arity_matches = count == spec.arity or 0 > spec.arity >= -count
    return spec if arity_matches and type(op) is kind else None


def keys_of_call(op: Call) -> dict[bytes, bytes]:
    """Map each key name that a command accesses to its stored key, with the database prefix."""
    spec = COMMANDS_BY_NAME.get(op.name)
    try:
        if spec is not None and spec.find_keys is not None:
            return {name: PREFIXES[database_of(op.key)] + name for name in spec.find_keys(op.args)}
    except (RedisError, *HANDLER_BUGS):
        pass
    return {name_of(op.key): op.key}


def call(op: Call, value_of: Callable[[bytes], Any], unix_ms: int) -> CallResult:
    """Run a command's handler, which may raise. ``value_of`` returns None for a missing key."""
    spec = COMMANDS_BY_NAME[op.name]
    old = value_of(op.key)
    args = Args(op.args)
    args.name = spec.name
    args.stored_key = op.key
    args.found = old is not None
    args.resp3 = not op.resp2
    args.seed = op.seed
    args.now_ms = unix_ms
    if spec.reads_other_keys is not None:
        spec.reads_other_keys(op.args)
    if spec.find_keys is not None:
        spec.find_keys(op.args)
    parsed = () if spec.parse is None else (spec.parse(args),)

    def result(reply: Any, changes: Any, expiries: Mapping[bytes, Expiry]) -> CallResult:
        prefix = PREFIXES[database_of(op.key)]
        events = [(event, op.key if x is None else prefix + x) for event, x in args.events]
        return CallResult(reply, changes, expiries, events)

    if spec.kind is Keys:

        @cache
        def live(key: bytes) -> Entry | None:
            value = value_of(key)
            return None if value is None else Entry(deep_copy(value), 0)

        keys = Keys(live, keys_of_call(op))
        return result(spec.handler(keys, args, *parsed), [*keys.changes()], keys.expiries)
    if old is not None and type(old) is not spec.kind:
        raise RedisError(WRONG_TYPE)
    if spec.kind is bytes:
        outcome = spec.handler(old, args, *parsed)
        return result(_bitfield(old or b"", op.args) if op.name == "bitfield" else outcome, [], {})
    assert spec.kind is not None
    new = deep_copy(spec.kind() if old is None else old)
    reply = spec.handler(new, args, *parsed)
    return result(reply, [(op.key, new if new.exists else None, True)] if new.changed else [], {})


def _bitfield(old: bytes, args: Sequence[bytes]) -> list[int | None] | StringUpdate:
    """Execute a valid ``BITFIELD`` on a string of binary digits, as a check of its handler."""
    digits = "".join([f"{byte:08b}" for byte in old])
    rest = iter(args)
    overflow = b"WRAP"
    replies: list[int | None] = []
    for name in map(bytes.upper, rest):
        if name == b"OVERFLOW":
            overflow = next(rest).upper()
            continue
        kind = next(rest)
        position = next(rest)
        size = int(kind[1:])
        start = int(position[1:]) * size if position.startswith(b"#") else int(position)
        lowest = -(2 ** (size - 1)) if kind.startswith(b"i") else 0
        before = (int(digits[start : start + size].ljust(size, "0"), 2) - lowest) % 2**size + lowest
        if name == b"GET":
            replies.append(before)
            continue
        digits = digits.ljust(-(-(start + size) // 8) * 8, "0")
        number = int(next(rest))
        if name == b"INCRBY":
            number += before
        elif not lowest:
            number %= 2**64
        nearest = min(max(number, lowest), lowest + 2**size - 1)
        if overflow == b"FAIL" and number != nearest:
            replies.append(None)
            continue
        number = nearest if overflow == b"SAT" else (number - lowest) % 2**size + lowest
        digits = f"{digits[:start]}{number % 2**size:0{size}b}{digits[start + size :]}"
        replies.append(before if name == b"SET" else number)
    new = int(digits or "0", 2).to_bytes(len(digits) // 8)
    return replies if new == old else StringUpdate(replies, Edit(((0, new),), len(new)))


def edited_string(op: Call, old: bytes, edit: Edit) -> bytes:
    """Apply ``edit``. For ``SETRANGE`` and ``SETBIT``, check the handler by using the arguments."""
    chunks = edit.chunks
    if op.name == "setrange":
        chunks = ((int(op.args[0]), op.args[1]),)
    elif op.name == "setbit":
        offset, bit = divmod(int(op.args[0]), 8)
        byte = int.from_bytes(old[offset : offset + 1]) & ~(128 >> bit)
        chunks = ((offset, bytes([byte | int(op.args[1]) * (128 >> bit)])),)
    for offset, new in chunks:
        old = old[:offset].ljust(offset, b"\0") + new + old[offset + len(new) :]
    return old


def deep_copy(value: Any) -> Any:
    """Return a copy of ``value`` that shares no mutable state with it."""
    if not isinstance(value, Collection):
        return value
    other = type(value)()
    for elements, part in zip(other.parts, value.parts, strict=True):
        elements.extend(part.keys(), part.values())
    return other.copy()
