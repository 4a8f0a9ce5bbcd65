"""Handlers for the operations that invoke Redis commands.

``Execute``, ``ExecuteMany`` and ``Query`` each call the command's handler in
``compat.redis.commands`` and convert its outcome to a result and new cache entries.
"""

import struct
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

from msgspec.structs import replace

from raftcache.cache.databases import PREFIXES, database_of
from raftcache.cache.engine.apply import Effect, Evaluated, failed, overwrite_value
from raftcache.cache.engine.fiber import in_steps
from raftcache.cache.engine.long_replies import CollectionReply, LongReplies, ReplySink
from raftcache.cache.engine.registry import operation, spec_of
from raftcache.cache.engine.transaction import Transaction
from raftcache.cache.errors import LimitError, RedisError
from raftcache.cache.keyspace.notifications import Event, with_implicit_events
from raftcache.cache.keyspace.store import Cache
from raftcache.cache.keyspace.table import Edit, Entry, new_entry
from raftcache.cache.ops import Call, Delete, Execute, ExecuteMany, Query, Result, Set, Status
from raftcache.cache.types.allowance import Claim
from raftcache.cache.types.collection import Value, length_of
from raftcache.cache.types.meter import Meter, charge
from raftcache.compat.redis.commands import COMMANDS_BY_NAME, CommandSpec, StringUpdate
from raftcache.compat.redis.commands.context import WRONG_TYPE, Args, Keys, require_type
from raftcache.compat.redis.commands.replies import (
    Reply,
    encode_chunks,
    encode_lazily,
    encode_reply,
)
from raftcache.native import core

MAX_BYTES: Final = 2**30
"""The highest value that the ``max_value_bytes`` setting accepts."""
IMMEDIATE_STEPS = 16 * 1024
IMMEDIATE_BYTES: Final = 16 * 1024 * 1024
"""CPU cost up to which a read is evaluated without yielding to the event loop, about 10 ms."""
HANDLER_BUGS: Final = (
    *(ArithmeticError, AssertionError, AttributeError, LookupError, TypeError, ValueError),
    struct.error,
)
"""Exceptions that are caught so that a bug in one command cannot crash every replica."""
_ARGUMENTS_PER_STEP: Final = 4
_KEY_STEPS: Final = 3

EntryLookup = Callable[[bytes], Entry | None]
"""A function that returns the cache entry of a key, or None if the key is missing or expired."""


# -- properties of a call


def _stored_keys(declaration: CommandSpec, op: Call) -> dict[bytes, bytes]:
    """Map each key name of a multi-key command to its stored key."""
    assert declaration.find_keys is not None
    prefix = PREFIXES[database_of(op.key)]
    return {name: prefix + name for name in declaration.find_keys(op.args)}


def _keys(op: Call) -> Sequence[bytes]:
    declaration = COMMANDS_BY_NAME.get(op.name)
    if declaration is None or declaration.find_keys is None:
        return (op.key,)
    try:
        return [*_stored_keys(declaration, op).values()]
    except (RedisError, *HANDLER_BUGS):
        return (op.key,)


def _reads_other_keys(op: Call) -> bool:
    """Return whether the command may read undeclared keys, as ``SORT`` with ``BY`` does."""
    declaration = COMMANDS_BY_NAME.get(op.name)
    if declaration is None or declaration.reads_other_keys is None:
        return False
    try:
        return declaration.reads_other_keys(op.args)
    except (RedisError, *HANDLER_BUGS):
        return False


def _needs_memory(op: Call) -> bool:
    declaration = COMMANDS_BY_NAME.get(op.name)
    return declaration is not None and "denyoom" in declaration.flags


def _copies(op: Call) -> bool:
    declaration = COMMANDS_BY_NAME.get(op.name)
    return declaration is None or (declaration.kind is bytes and not declaration.edits)


def _repeats(op: Query) -> int | None:
    declaration = COMMANDS_BY_NAME.get(op.name)
    if declaration is None or declaration.random:  # a sample may repeat an element without limit
        return None
    return max(Counter(op.args).values(), default=1)  # as in HMGET key field field


# -- invocation


def _arguments(op: Call, found: bool, unix_ms: int) -> tuple[CommandSpec, Args]:
    """Return the command's declaration and ``Args``, or raise ``LookupError``."""
    declaration = COMMANDS_BY_NAME[op.name]
    argv = op.args
    if declaration.kind is None or type(op) is not declaration.operation_type(argv):
        raise LookupError(op.name)
    if not declaration.accepts(len(argv) + (2 if declaration.find_keys is None else 1)):
        raise LookupError(op.name)
    args = Args(argv)
    args.name = op.name
    args.resp3 = not op.resp2
    args.found = found
    args.stored_key = op.key
    args.seed = op.seed
    args.now_ms = unix_ms
    return declaration, args


def _call(declaration: CommandSpec, args: Args, value: Any) -> tuple[Any, Any]:
    """Return the handler's result and ``value``. A write gets a copy of an existing collection."""
    if len(args) >= _ARGUMENTS_PER_STEP:
        charge(len(args) // _ARGUMENTS_PER_STEP, 0)
    parsed = () if declaration.parse is None else (declaration.parse(args),)
    if declaration.kind is bytes:
        if value is not None and type(value) is not bytes:
            raise RedisError(WRONG_TYPE)
    elif declaration.kind is not Keys and declaration.kind is not None:
        if type(value) is not declaration.kind:
            value = require_type(value, declaration.kind)
        if args.found and declaration.writes:
            value = value.copy()
    return declaration.handler(value, args, *parsed), value


def _keys_of(declaration: CommandSpec, op: Call, live: EntryLookup) -> Keys:
    stored = _stored_keys(declaration, op)
    charge(_KEY_STEPS * len(stored), 0)
    return Keys(live, stored)


def _encode_now(reply: Reply, args: Args) -> bytes:
    """Encode a reply in one step, rather than incrementally while it is sent to the client."""
    return encode_reply(reply, args.resp3)


def _events(op: Call, args: Args) -> list[Event]:
    prefix = PREFIXES[database_of(op.key)]
    return [(event, op.key if name is None else prefix + name) for event, name in args.events]


def result_of_error(error: Exception) -> Result:
    if isinstance(error, RedisError):
        limit = isinstance(error, LimitError)
        status = Status.LIMIT_EXCEEDED if limit else Status.PRECONDITION_FAILED
        return Result(status, value=str(error).encode(errors="replace"))
    return Result(Status.INVALID)


def _entry(value: Value, version: int, old: Entry | None) -> Entry:
    """Create an entry that inherits the expiration and flags of ``old``."""
    if old is None:
        return new_entry((value, version, 0, 0, 0, 0))
    return new_entry((value, version, old[2], old[3], old[4], 0))


def _fits(cache: Cache, key: bytes, value: Value) -> bool:
    length = length_of(value)
    return length <= MAX_BYTES and cache.fits(key, cache.cost(key, length))


# -- operation handlers


@operation(Execute, needs_memory=_needs_memory, copies=_copies)
def _execute(cache: Cache, op: Execute, entry: Entry | None, version: int) -> Evaluated:
    old = None if entry is None else entry[0]
    unix_ms = cache.time_ms + cache.clock_origin_ms
    try:
        declaration, args = _arguments(op, entry is not None, unix_ms)
        args.max_value_bytes = cache.limits.value_bytes
        outcome, value = _call(declaration, args, old)
        reply = _encode_now(outcome.reply if type(outcome) is StringUpdate else outcome, args)
    except (RedisError, *HANDLER_BUGS) as error:
        return result_of_error(error), Effect.NONE
    if cache.notifies:
        cache.command_events = _events(op, args)
    if type(outcome) is StringUpdate:
        return _change_string(cache, op.key, entry, version, outcome, reply)
    if declaration.kind is bytes:
        return Result(Status.OK, value=reply), Effect.NONE
    result, effect = core.change_collection(entry, version, reply, value)
    if type(effect) is Entry and not _fits(cache, op.key, value):
        return failed(Status.TOO_LARGE)
    return result, effect


def _change_string(
    cache: Cache, key: bytes, entry: Entry | None, version: int, update: StringUpdate, reply: bytes
) -> Evaluated:
    if isinstance(update.value, Edit):
        charge(0, update.value.size - (0 if entry is None else len(entry.value)))
        result, effect = overwrite_value(cache, key, entry, update.value._replace(version=version))
        if result.status > Status.CREATED:
            return result, effect
        return Result(Status.OK, version, reply, result.ttl_ms), effect
    write: Set | Delete
    flags, expires = (0, False) if entry is None else (entry.flags, entry.deadline > 0)
    if update.value is None:
        write = Delete(key)
    elif len(update.value) > MAX_BYTES:
        return failed(Status.TOO_LARGE)
    elif (expiry := update.expiry) is None or (expiry.keep_existing and expires):
        write = Set(key, update.value, flags=flags, keep_ttl=True)
    else:
        write = Set(key, update.value, expiry.ttl_ms, flags, at_ms=expiry.at_ms)
    evaluated: Evaluated = spec_of(write).function(cache, write, entry, version)
    result, effect = evaluated
    if result.status > Status.NOT_FOUND:
        return result, effect
    return replace(result, status=Status.OK, value=reply), effect


@operation(
    ExecuteMany,
    multi_key=True,
    keys=_keys,
    reads_other_keys=_reads_other_keys,
    needs_memory=_needs_memory,
)
def _execute_many(transaction: Transaction, op: ExecuteMany) -> Result:
    cache = transaction.cache
    live = transaction.live
    try:
        declaration, args = _arguments(
            op, live(op.key) is not None, cache.time_ms + cache.clock_origin_ms
        )
        args.max_value_bytes = cache.limits.value_bytes
        reply, keys = _call(declaration, args, _keys_of(declaration, op, live))
        text = _encode_now(reply, args)
    except (RedisError, *HANDLER_BUGS) as error:
        return result_of_error(error)
    entries: dict[bytes, Entry | None] = {}
    for key, value, keeps_expiry in keys.changes():
        old = live(key)
        if value is None:
            if old is not None:
                entries[key] = None
            else:
                transaction.record_miss(key)
        elif not _fits(cache, key, value):
            return Result(Status.TOO_LARGE)
        elif (expiry := keys.expiries.get(key)) is not None:
            deadline = core.deadline_of(
                expiry.ttl_ms, expiry.at_ms, cache.time_ms, cache.clock_origin_ms
            )
            entries[key] = Entry(value, transaction.next_version, deadline, 0, expiry.at_ms)
        else:
            entries[key] = _entry(value, transaction.next_version, old if keeps_expiry else None)
    new = [key for key in entries if live(key) is None] if cache.notifies else []
    if entries and not transaction.change(entries):
        return Result(Status.TOO_LARGE)
    if cache.notifies:
        removed = [key for key, entry in entries.items() if entry is None]
        transaction.events += with_implicit_events(_events(op, args), new, removed)
    return Result(Status.OK, transaction.version(op.key), text)


def query(
    cache: Cache, op: Query, live: EntryLookup, time_ms: int, sink: ReplySink | None
) -> Result:
    """Evaluate a read at the group clock time ``time_ms``. A ``sink`` may defer its encoding."""
    try:
        reply, args, version = _read(op, live, time_ms + cache.clock_origin_ms)
        if sink is not None:
            return sink.result(encode_lazily(reply, args.resp3), version)
        return Result(Status.OK, version, _encode_now(reply, args))
    except (RedisError, *HANDLER_BUGS) as error:
        return result_of_error(error)


def _read(op: Query, live: EntryLookup, unix_ms: int) -> tuple[Reply, Args, int]:
    """Return a read's reply, its arguments and the version of its first key."""
    entry = live(op.key)
    version, value = (0, None) if entry is None else (entry.version, entry.value)
    declaration, args = _arguments(op, entry is not None, unix_ms)
    charge(0, sum(map(len, args)))  # a batch of reads has no other bound on their total
    if declaration.find_keys is not None:
        value = _keys_of(declaration, op, live)
    return _call(declaration, args, value)[0], args, version


def serve_query(
    cache: Cache, op: Query, live: EntryLookup, time_ms: int, sink: LongReplies, meter: Meter
) -> Result:
    """Evaluate a read, or defer it if it is expensive. ``meter`` counts the immediate work."""
    limits = cache.limits
    meter.allow(min(IMMEDIATE_STEPS, limits.steps), min(IMMEDIATE_BYTES, limits.size))
    try:
        reply, args, version = meter.run(_read, op, live, time_ms + cache.clock_origin_ms)
        result = meter.run(sink.result, encode_lazily(reply, args.resp3), version)
    except LimitError:
        return deferred_query(cache, op, live, time_ms, sink)
    except (RedisError, *HANDLER_BUGS) as error:
        return result_of_error(error)
    if result.value is None:
        sink.deferred[-1] = CollectionReply(sink.deferred[-1], _stored_bytes(op, live))
    return result


def deferred_query(
    cache: Cache, op: Query, live: EntryLookup, time_ms: int, sink: LongReplies
) -> Result:
    """Capture the entries that a read needs, and evaluate it in steps as its reply is encoded.

    Captured values are never modified in place, so the reply reflects the state at this call.
    """
    entries = {key: live(key) for key in (op.key, *_keys(op))}
    unix_ms = time_ms + cache.clock_origin_ms
    claim = Claim(cache.allowance)

    def evaluate(meter: Meter) -> tuple[Reply, Args, int]:
        cache.allow(meter)
        claim.begin(lambda: meter.bytes)
        return _read(op, entries.get, unix_ms)

    def chunks() -> Iterator[bytes]:
        try:
            reply, args, _ = yield from in_steps(evaluate, b"", claim.check)
            if type(reply) is bytes:  # avoid copying a large ``DUMP`` payload
                yield from (b"$%d\r\n" % len(reply), reply, b"\r\n")
            else:
                yield from encode_chunks(reply, args.resp3)
        finally:
            claim.release()

    first = entries[op.key]
    size = _stored_bytes(op, entries.get)
    return sink.defer(CollectionReply(chunks(), size), 0 if first is None else first.version)


def _stored_bytes(op: Query, live: EntryLookup) -> int:
    return sum(length_of(entry.value) for entry in map(live, _keys(op)) if entry is not None)


@operation(
    Query,
    multi_key=True,
    reads=True,
    keys=_keys,
    reads_other_keys=_reads_other_keys,
    repeats=_repeats,
    serve=serve_query,
)
def _query_in_transaction(transaction: Transaction, op: Query) -> Result:
    cache = transaction.cache
    return query(cache, op, transaction.live, cache.time_ms, transaction.long_replies)
