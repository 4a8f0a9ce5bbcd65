"""Key operations shared by the memcached text, meta and binary commands.

A command is a generator (``Steps``) that yields cache operations, receives their results, and
returns the reply. Each yield is one step. The first steps of all commands in a pipeline are
submitted together.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from typing import Any, Final, NamedTuple

from raftcache.cache.databases import database_of
from raftcache.cache.engine.reply_limit import MAX_ENTRY_REPLY_BYTES
from raftcache.cache.memory_errors import MEMORY_ERRORS, describe_memory_error
from raftcache.cache.ops import (
    INT64_MAX,
    INT64_MIN,
    VALUE_TOO_LONG,
    Append,
    Atomic,
    Condition,
    Delete,
    Expire,
    Get,
    Incr,
    Match,
    Read,
    Result,
    Set,
    Status,
    Write,
)
from raftcache.cache.types.integers import parse_integer
from raftcache.compat.memcached.parser import TOO_LARGE
from raftcache.server.recaching import PLACEHOLDER, STALE

Reply = Sequence[bytes]
"""A reply as a sequence of chunks, so that large values are not copied."""
Operations = Sequence[Read | Write]
Steps = Generator[Operations, Sequence[Result], Reply]
SubSteps = Generator[Operations, Sequence[Result], Result]
"""A helper generator that a command handler delegates to with ``yield from``.

Like ``Steps``, it yields cache operations and receives their results, but it returns a ``Result``
instead of a reply.
"""

EXCLUSIVE: Final[Operations] = ()
"""Marker with which a command requests to run alone on its connection.

A command that may need several rounds of cache operations yields this marker first. No other
command of the connection then runs until that command has finished.
"""
MAX_KEY_BYTES: Final = 250
BAD_LINE: Final = "CLIENT_ERROR bad command line format"
NOT_A_NUMBER: Final = "CLIENT_ERROR cannot increment or decrement non-numeric value"
UNAVAILABLE: Final = "SERVER_ERROR cluster unavailable; the command was not applied"
FORBIDDEN: Final = "CLIENT_ERROR NOPERM"
"""Prefix of permission errors."""
OUT_OF_MEMORY: Final = "SERVER_ERROR out of memory storing object"
_MONTH_S: Final = 30 * 24 * 3600
_INTERNAL_ERROR: Final = "SERVER_ERROR internal error: the node rejected the operation as invalid"
_ERRORS: Final = {
    Status.UNAVAILABLE: UNAVAILABLE,
    Status.UNKNOWN: (
        "SERVER_ERROR outcome unknown: the command may have been applied, or may be applied later"
    ),
    Status.STORAGE_FULL: "SERVER_ERROR the disks of the key's group are full; the command was not"
    " applied",
    Status.NOT_AN_INTEGER: NOT_A_NUMBER,
    Status.OVERFLOW: f"SERVER_ERROR increment would overflow: the maximum is {INT64_MAX}",
    Status.TOO_LARGE: TOO_LARGE,
    Status.OUT_OF_MEMORY: OUT_OF_MEMORY,
    Status.RESPONSE_TOO_LARGE: "SERVER_ERROR out of memory writing get response",
    Status.WRONG_TYPE: "SERVER_ERROR the key holds a Redis data type other than a string",
    Status.LIMIT_EXCEEDED: "SERVER_ERROR the command exceeds a size or processing limit; it was"
    " not applied",
    Status.INVALID: _INTERNAL_ERROR,
    Status.ABORTED: _INTERNAL_ERROR,
}


class MemcachedError(Exception):
    """An error that aborts a command. Its message is sent to the client as the error reply."""


class Probe(list[Read | Write]):
    """The initial read of a multi-step command, whose result determines the remaining operations.

    The read is batched with other commands. To preserve the command order, later commands on the
    connection that modify the same key wait until this command has finished.

    Args:
        may_store: Whether this command may store a value. If so, later reads of the key also wait.
    """

    def __init__(self, op: Read | Write, may_store: bool) -> None:
        super().__init__((op,))
        self.may_store = may_store


def key_of(op: Any) -> bytes:
    """Return the key that ``op`` accesses. For an ``Atomic``, return the key of its first
    operation.
    """
    name: bytes = (op.ops[0] if type(op) is Atomic else op).key
    return name


class Expiry(NamedTuple):
    """The expiration of an entry, as a TTL or an absolute time. If both are 0, it never expires."""

    ttl_ms: int = 0
    at_ms: int = 0
    """Absolute expiration time in Unix milliseconds on the clock that all nodes share, or 0 if not
    set.
    """


def checked(result: Result) -> Result:
    """Return ``result``, or raise ``MemcachedError`` if its status is an error."""
    if result.status in _ERRORS:
        error = TOO_LARGE if result == VALUE_TOO_LONG else _ERRORS[result.status]
        if result.status in MEMORY_ERRORS:
            error = f"{error}: {describe_memory_error(result)}"
        raise MemcachedError(error)
    return result


def parse_number(arg: bytes, error: str, minimum: int = 0, maximum: int = 2**64 - 1) -> int:
    """Parse a decimal integer, or raise ``MemcachedError(error)`` if it is invalid or out of
    range.
    """
    if len(arg) <= 20 and arg.removeprefix(b"-").isdigit() and minimum <= int(arg) <= maximum:
        return int(arg)
    raise MemcachedError(error)


def parse_expiry(arg: bytes, error: str = BAD_LINE) -> Expiry:
    """Parse an ``exptime``.

    Values up to 30 days are seconds from now, and larger ones are Unix times. 0 never expires, and
    a negative value expires immediately.
    """
    seconds = parse_number(arg, error, -(2**63), 2**40)
    if seconds < 0:
        return Expiry(at_ms=1)
    return Expiry(seconds * 1000) if seconds <= _MONTH_S else Expiry(at_ms=seconds * 1000)


def validate_key(arg: bytes) -> bytes:
    """Return ``arg`` if it is a valid key, or raise ``MemcachedError``.

    A key must be 1 to ``MAX_KEY_BYTES`` bytes long. It must not start with the internal prefix that
    marks keys of Redis databases other than 0 (see ``cache.databases``).
    """
    if not 0 < len(arg) <= MAX_KEY_BYTES or database_of(arg):
        raise MemcachedError(BAD_LINE)
    return arg


def read_operation(name: bytes, expiration: Expiry | None = None) -> Read | Write:
    """Return an operation that reads the key ``name``.

    If ``expiration`` is given, the operation also updates the key's expiration. Use ``read_entry``
    to extract the cache entry from the operation's result.
    """
    if expiration is None:
        return Get(name)
    touch = Expire(name, expiration.ttl_ms, at_ms=expiration.at_ms)
    # A single value is always returned. Setting the limit makes it count toward the log entry's
    # reply limit.
    return Atomic((Get(name), touch), max_reply_bytes=MAX_ENTRY_REPLY_BYTES)


def read_entry(result: Result) -> Result:
    """Extract the cache entry from the result of ``read_operation``.

    If the operation also changed the key's expiration, the entry has the new TTL and version.
    """
    if not checked(result).parts:
        return result
    entry, touched = map(checked, result.parts)
    return Result(entry.status, touched.version, entry.value, touched.ttl_ms, entry.flags)


# -- writes

STORED: Final = b"STORED"
NOT_STORED: Final = b"NOT_STORED"
EXISTS: Final = b"EXISTS"
NOT_FOUND: Final = b"NOT_FOUND"
ABSENT: Final = Condition(Match.ABSENT)
_CONDITIONS: Final = {b"S": None, b"E": ABSENT, b"R": Condition(Match.EXISTS)}


def store(
    name: bytes,
    value: bytes,
    mode: bytes,
    flags: int,
    expiration: Expiry,
    cas: int | None,
    max_bytes: int,
) -> Generator[Operations, Sequence[Result], tuple[bytes, Result]]:
    """Store a value under the key ``name``.

    Args:
        mode: A mode letter of the ``ms`` command: set (S), add (E), replace (R), append (A) or
            prepend (P).
        cas: The version that the key must have, or None for any version.
        max_bytes: Size limit of the value after an append or prepend.

    Returns:
        The text protocol reply, such as ``STORED``, and the result of the cache operation.
    """
    if mode == b"A":
        required = Condition(Match.EXISTS) if cas is None else Condition(Match.VERSION_IN, (cas,))
        (result,) = yield (Append(name, value, max_bytes, required),)
    elif mode == b"P":
        result = yield from _read_modify_write(name, lambda old: value + old, max_bytes, cas)
    else:
        version_matches = (
            None if cas is None or mode == b"E" else Condition(Match.VERSION_IN, (cas,))
        )
        condition = version_matches or _CONDITIONS[mode]
        (result,) = yield (
            Set(name, value, expiration.ttl_ms, flags, condition, at_ms=expiration.at_ms),
        )
    if checked(result).status in (Status.OK, Status.CREATED):
        return STORED, result
    if cas is None or mode == b"E":
        return NOT_STORED, result
    if result.version:
        return EXISTS, result
    return NOT_FOUND if mode in (b"S", b"R") else NOT_STORED, result


def discard(name: bytes) -> Generator[Operations, Sequence[Result], None]:
    """Delete a key after a write to it was rejected because the value is too large.

    As in memcached, this keeps readers from getting the old value that the client meant to replace.
    """
    (result,) = yield (Delete(name),)
    checked(result)


def increment(
    name: bytes, delta: int, cas: int | None = None, expiration: Expiry | None = None
) -> SubSteps:
    """Add ``delta`` to an existing counter. A decrement stops at 0.

    If ``expiration`` is given, the counter's expiration is also updated.

    Returns:
        The result, whose ``value`` is the new number in decimal.
    """
    if delta > INT64_MAX:
        checked(Result(Status.OVERFLOW))
    exists = Condition(Match.EXISTS) if cas is None else Condition(Match.VERSION_IN, (cas,))
    ops: list[Any] = [Incr(name, max(delta, -INT64_MAX), exists)]
    if delta < 0:
        yield EXCLUSIVE
        # If the sum is negative, the second operation overflows and nothing is applied.
        ops += Incr(name, INT64_MIN), Incr(name, INT64_MAX), Incr(name, 1)
    if expiration is not None:
        ops.append(Expire(name, expiration.ttl_ms, at_ms=expiration.at_ms))
    (result,) = yield (ops[0] if len(ops) == 1 else Atomic(tuple(ops)),)
    if delta < 0 and result.status is Status.OVERFLOW:
        return (
            yield from _read_modify_write(
                name, lambda value: _decrement(value, -delta), 20, cas, expiration
            )
        )
    if checked(result).status is not Status.OK:
        return result
    parts = result.parts or (result,)
    return Result(Status.OK, parts[-1].version, b"%d" % parts[0].number, parts[-1].ttl_ms)


def increment_or_create(
    name: bytes,
    delta: int,
    initial: int,
    initial_expiration: Expiry,
    cas: int | None = None,
    expiration: Expiry | None = None,
) -> SubSteps:
    """Increment a counter like ``increment``, but create the counter if it does not exist.

    A new counter gets the value ``initial`` and the expiration ``initial_expiration``.
    """
    yield EXCLUSIVE
    while True:
        entry = yield from increment(name, delta, cas, expiration)
        if entry.value is not None or entry.version:
            return entry
        value, (ttl_ms, at_ms) = b"%d" % initial, initial_expiration
        (written,) = yield (Set(name, value, ttl_ms, condition=ABSENT, at_ms=at_ms),)
        if checked(written).status is not Status.PRECONDITION_FAILED:
            return Result(Status.OK, written.version, value, written.ttl_ms)


def _decrement(value: bytes, delta: int) -> bytes:
    number = parse_integer(value)  # accepts the same values as ``Incr``
    if number is None or number < 0:
        raise MemcachedError(NOT_A_NUMBER)
    return b"%d" % max(0, number - delta)


def mark_stale(name: bytes, cas: int | None, expiration: Expiry | None) -> SubSteps:
    """Mark an existing value as stale (outdated but still served), and set its ``expiration`` if
    one is given.

    Like a deletion, this ends the refresh lease on the key even if the key is missing.
    """
    return _read_modify_write(
        name, lambda value: value, INT64_MAX, cas, expiration, stale_flags, invalidates=cas is None
    )


def stale_flags(flags: int) -> int:
    """Return a value's ``flags`` with the bits set that mark it as stale (outdated but still
    served).
    """
    if flags == PLACEHOLDER:
        return STALE
    if flags < STALE and flags >= PLACEHOLDER - STALE:
        raise MemcachedError(
            "CLIENT_ERROR a value with flags above 65534 cannot be marked as stale"
        )
    return flags | STALE


def _read_modify_write(
    name: bytes,
    change: Callable[[bytes], bytes],
    max_bytes: int,
    cas: int | None,
    expiration: Expiry | None = None,
    change_flags: Callable[[int], int] = lambda flags: flags,
    *,
    invalidates: bool = False,
) -> SubSteps:
    """Update an existing value with compare-and-set, retrying after concurrent changes.

    Args:
        change: Maps the old value to the new value, which must not exceed ``max_bytes``.
        cas: The version that the key must have, or None for any version.
        expiration: The new expiration, or None to keep the TTL.
        change_flags: Maps the old flags to the new flags.
        invalidates: Whether to end the key's refresh lease if the key is missing.
    """
    yield EXCLUSIVE
    while True:
        (old,) = yield (Get(name),)
        if checked(old).value is None:
            if invalidates:
                (old,) = yield (Delete(name, ABSENT),)
                if checked(old).status is Status.PRECONDITION_FAILED:
                    continue
            return old
        if cas not in (None, old.version):
            return Result(Status.PRECONDITION_FAILED, old.version)
        value = change(old.value or b"")
        if len(value) > max_bytes:
            raise MemcachedError(TOO_LARGE)
        version_matches = Condition(Match.VERSION_IN, (old.version,))
        ttl_ms, at_ms = expiration or Expiry()
        flags = change_flags(old.flags)
        (written,) = yield (
            Set(name, value, ttl_ms, flags, version_matches, expiration is None, at_ms=at_ms),
        )
        if checked(written).status is not Status.PRECONDITION_FAILED:
            return Result(Status.OK, written.version, value, written.ttl_ms)
