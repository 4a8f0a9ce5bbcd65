"""Key operations shared by the memcached text, meta and binary commands.

A command is a generator (``Steps``) that yields cache operations, receives their results, and
returns the reply. Each yield is one step. The first steps of all commands in a pipeline are
submitted together. That is why commands are not coroutines, which would each submit their own.
"""

from collections.abc import Generator, Sequence
from typing import Any, Final, NamedTuple

from raftcache.cache.databases import database_of
from raftcache.cache.engine.reply_limit import MAX_ENTRY_REPLY_BYTES
from raftcache.cache.memory_errors import MEMORY_ERRORS, describe_memory_error
from raftcache.cache.ops import (
    INT64_MAX,
    POOL_FULL,
    POOL_FULL_REASON,
    REVOKED,
    REVOKED_REASON,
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
    Rewrite,
    Set,
    Status,
    Write,
)
from raftcache.compat.memcached.parser import TOO_LARGE

Reply = Sequence[bytes]
"""A reply as a sequence of chunks, so that large values are not copied."""
Operations = Sequence[Read | Write]
Steps = Generator[Operations, Sequence[Result], Reply]
SubSteps = Generator[Operations, Sequence[Result], Result]
"""Steps that a handler delegates to with ``yield from``."""

EXCLUSIVE: Final[Operations] = ()
"""A command that may need several steps yields this first, to run alone on its connection."""
MAX_KEY_BYTES: Final = 250
BAD_LINE: Final = "CLIENT_ERROR bad command line format"
NOT_A_NUMBER: Final = "CLIENT_ERROR cannot increment or decrement non-numeric value"
UNAVAILABLE: Final = "SERVER_ERROR cluster unavailable; the command was not applied"
REVOKED_ERROR: Final = f"{UNAVAILABLE}: {REVOKED_REASON}"
FORBIDDEN: Final = "CLIENT_ERROR NOPERM"
"""Prefix of permission errors."""
OUT_OF_MEMORY: Final = "SERVER_ERROR out of memory storing object"
_MONTH_S: Final = 30 * 24 * 3600
_INTERNAL_ERROR: Final = "SERVER_ERROR internal error: the node rejected the operation as invalid"
FLAGS_TOO_LARGE: Final = "CLIENT_ERROR a value with flags above 65534 cannot be marked as stale"
_ERRORS: Final = {
    Status.UNAVAILABLE: UNAVAILABLE,
    Status.UNKNOWN: (
        "SERVER_ERROR outcome unknown: the command may have been applied, or may be applied later"
    ),
    Status.STORAGE_FULL: "SERVER_ERROR the disks of the key's group are full or failing; the"
    " command was not applied",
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
REQUEST_FAULTS: Final = (
    _ERRORS[Status.OVERFLOW],
    _ERRORS[Status.TOO_LARGE],
    _ERRORS[Status.RESPONSE_TOO_LARGE],
    _ERRORS[Status.WRONG_TYPE],
    _ERRORS[Status.LIMIT_EXCEEDED],
)
"""The server errors that a request causes. Metrics do not count them as failures."""


class MemcachedError(Exception):
    """An error that aborts a command. Its message is sent to the client as the error reply."""


class Probe(list[Read | Write]):
    """The batched first read of a multi-step command.

    To preserve the order, the connection's later writes to the key wait for the command. If it
    ``may_store`` a value, later reads wait too.
    """

    def __init__(self, op: Read | Write, may_store: bool) -> None:
        super().__init__((op,))
        self.may_store = may_store


def key_of(op: Any) -> bytes:
    name: bytes = (op.ops[0] if type(op) is Atomic else op).key
    return name


class Expiry(NamedTuple):
    """The expiration of an entry, as a TTL or an absolute time. If both are 0, it never expires."""

    ttl_ms: int = 0
    at_ms: int = 0
    """Absolute expiration in cluster time."""


def checked(result: Result) -> Result:
    """Return ``result``, or raise ``MemcachedError`` if its status is an error."""
    if result.status in _ERRORS:
        error = TOO_LARGE if result == VALUE_TOO_LONG else _ERRORS[result.status]
        if result.status in MEMORY_ERRORS:
            error = f"{error}: {describe_memory_error(result)}"
        elif result == POOL_FULL:
            error = f"{UNAVAILABLE}: {POOL_FULL_REASON}"
        elif result == REVOKED:
            error = REVOKED_ERROR
        raise MemcachedError(error)
    return result


def parse_number(arg: bytes, error: str, minimum: int = 0, maximum: int = 2**64 - 1) -> int:
    if len(arg) <= 20 and arg.removeprefix(b"-").isdigit() and minimum <= int(arg) <= maximum:
        return int(arg)
    raise MemcachedError(error)


def parse_expiry(arg: bytes, error: str = BAD_LINE) -> Expiry:
    """Parse an ``exptime``: seconds up to 30 days, or else a Unix time.

    0 never expires, and a negative value expires immediately.
    """
    seconds = parse_number(arg, error, -(2**63), 2**40)
    if seconds < 0:
        return Expiry(at_ms=1)
    return Expiry(seconds * 1000) if seconds <= _MONTH_S else Expiry(at_ms=seconds * 1000)


def validate_key(arg: bytes) -> bytes:
    """Return ``arg`` unless it is empty, is too long or has a database prefix."""
    if not 0 < len(arg) <= MAX_KEY_BYTES or database_of(arg):
        raise MemcachedError(BAD_LINE)
    return arg


def read_operation(name: bytes, expiration: Expiry | None = None) -> Read | Write:
    """Return a read that also sets any ``expiration``. Pass its result to ``read_entry``."""
    if expiration is None:
        return Get(name)
    touch = Expire(name, expiration.ttl_ms, at_ms=expiration.at_ms)
    # A single value is always returned. Setting the limit makes it count toward the log entry's
    # reply limit.
    return Atomic((Get(name), touch), max_reply_bytes=MAX_ENTRY_REPLY_BYTES)


def read_entry(result: Result) -> Result:
    """Return the entry from ``read_operation``, with any new TTL and version."""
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


def _existing(cas: int | None) -> Condition:
    return Condition(Match.EXISTS) if cas is None else Condition(Match.VERSION_IN, (cas,))


def _with_expiration(op: Incr | Rewrite, expiration: Expiry | None) -> Operations:
    if expiration is None:
        return (op,)
    return (Atomic((op, Expire(op.key, expiration.ttl_ms, at_ms=expiration.at_ms))),)


def store(
    name: bytes,
    value: bytes,
    mode: bytes,
    flags: int,
    expiration: Expiry,
    cas: int | None,
    max_bytes: int,
) -> Generator[Operations, Sequence[Result], tuple[bytes, Result]]:
    """Store a value, and return the text protocol's outcome and the result.

    ``mode`` is set (S), add (E), replace (R), append (A) or prepend (P), as in ``ms``.
    ``max_bytes`` limits the result of an append or prepend.
    """
    if mode == b"A":
        (result,) = yield (Append(name, value, max_bytes, _existing(cas)),)
    elif mode == b"P":
        (result,) = yield (Rewrite(name, _existing(cas), value, max_bytes),)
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


def discard(name: bytes) -> Generator[Operations, Sequence[Result]]:
    """Delete a key whose new value was too large, as memcached does, to hide the old one."""
    (result,) = yield (Delete(name),)
    checked(result)


def increment(
    name: bytes, delta: int, cas: int | None = None, expiration: Expiry | None = None
) -> SubSteps:
    """Add ``delta`` to an existing counter, stopping at 0. The result has the new value."""
    if delta > INT64_MAX:
        checked(Result(Status.OVERFLOW))
    op: Incr | Rewrite = Incr(name, delta, _existing(cas))
    if delta < 0:
        op = Rewrite(name, _existing(cas), subtract=min(-delta, INT64_MAX))
    (result,) = yield _with_expiration(op, expiration)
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
    yield EXCLUSIVE
    while True:
        entry = yield from increment(name, delta, cas, expiration)
        if entry.value is not None or entry.version:
            return entry
        value = b"%d" % initial
        ttl_ms, at_ms = initial_expiration
        (written,) = yield (Set(name, value, ttl_ms, condition=ABSENT, at_ms=at_ms),)
        if checked(written).status is not Status.PRECONDITION_FAILED:
            return Result(Status.OK, written.version, value, written.ttl_ms)


def mark_stale(name: bytes, cas: int | None, expiration: Expiry | None) -> SubSteps:
    """Mark a value as stale. Like a deletion, this ends the refresh lease of a missing key."""
    op = Rewrite(name, None if cas is None else _existing(cas), stale=True)
    (result,) = yield _with_expiration(op, expiration)
    if result.status is Status.OVERFLOW:
        raise MemcachedError(FLAGS_TOO_LARGE)
    return (checked(result).parts or (result,))[0]
