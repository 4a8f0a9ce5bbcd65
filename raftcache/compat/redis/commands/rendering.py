"""Conversion of operation results to RESP replies and Redis errors."""

from collections.abc import Iterable
from typing import Final

from raftcache.cache.engine.reply_limit import MAX_ENTRY_REPLY_BYTES
from raftcache.cache.engine.transaction import MAX_EDITED_BYTES
from raftcache.cache.errors import NO_MEMORY, LimitError, RedisError, TooLargeError
from raftcache.cache.memory_errors import MEMORY_ERRORS, describe_memory_error
from raftcache.cache.ops import (
    BLOCKED,
    LIMITS,
    POOL_FULL,
    POOL_FULL_REASON,
    REVOKED,
    REVOKED_REASON,
    Cause,
    Result,
    Status,
)
from raftcache.compat.redis.commands.context import WRONG_TYPE
from raftcache.server.net.output_buffer import ZERO_COPY_BYTES

OK: Final = b"+OK\r\n"
NULL: Final = (b"$-1\r\n", b"_\r\n")
"""The null bulk string, indexed by ``Caller.resp3``."""
ZERO: Final = b":0\r\n"
ONE: Final = b":1\r\n"

Rendered = bytes | tuple[bytes, ...]
"""An encoded reply. In a tuple, odd indexes hold large values, which are not copied."""


def simple(text: str) -> bytes:
    return b"+%s\r\n" % text.encode()


def integer(number: int) -> bytes:
    return b":%d\r\n" % number


def bulk(value: bytes) -> bytes:
    return b"$%d\r\n%b\r\n" % (len(value), value)


def value_or_null(value: bytes | None, resp3: bool) -> Rendered:
    """Encode a bulk string or null as a complete reply, without copying a large value."""
    if value is None:
        return NULL[resp3]
    if len(value) > ZERO_COPY_BYTES:
        return b"$%d\r\n" % len(value), value, b"\r\n"
    return b"$%d\r\n%b\r\n" % (len(value), value)


def join_chunks(reply: Rendered) -> bytes:
    """Return the reply as bytes. A single non-empty chunk is not copied."""
    return reply if isinstance(reply, bytes) else b"".join(filter(None, reply))


def array(parts: Iterable[bytes]) -> bytes:
    """Encode an array of encoded replies."""
    parts = list(parts)
    return b"".join([b"*%d\r\n" % len(parts), *parts])


def array_of(parts: Iterable[Rendered]) -> Rendered:
    """Encode an array of encoded replies without copying their large values."""
    parts = list(parts)
    chunks: list[bytes] = []
    buffered = [b"*%d\r\n" % len(parts)]
    for part in parts:
        if isinstance(part, bytes):
            buffered.append(part)
            continue
        for index, chunk in enumerate(part):
            if index % 2:
                chunks += b"".join(buffered), chunk
                buffered = []
            else:
                buffered.append(chunk)
    chunks.append(b"".join(buffered))
    return tuple(chunks) if len(chunks) > 1 else chunks[0]


# -- error results

TOO_LONG: Final = "ERR string exceeds maximum allowed size (proto-max-bulk-len)"
OUT_OF_MEMORY: Final = "OOM command not allowed when used memory > 'maxmemory'."
"""Redis's exact out-of-memory error, which clients match. raftcache appends an explanation."""

UNAVAILABLE: Final = "CLUSTERDOWN No leader accepted the command; it was not applied"
BLOCKED_ERROR: Final = (
    "CLUSTERDOWN Timed out waiting for a locked key, a near cache lease or eviction; the command"
    " was not applied"
)
POOL_FULL_ERROR: Final = f"CLUSTERDOWN {POOL_FULL_REASON}; the command was not applied"
REVOKED_ERROR: Final = f"CLUSTERDOWN {REVOKED_REASON}; the command was not applied"

VALUES_TOO_LARGE: Final = (
    "ERR the total size of the values exceeds max_response_bytes; request fewer keys"
)
ERRORS: Final = {
    Status.UNAVAILABLE: UNAVAILABLE,
    Status.UNKNOWN: "UNCERTAIN The outcome is unknown: the command may have been applied or may"
    " still be applied",
    Status.STORAGE_FULL: "MISCONF The replicas of the key's group cannot write to their disks;"
    " the command was not applied. `raftcache status` shows the cause",
    Status.NOT_AN_INTEGER: "ERR value is not an integer or out of range",
    Status.OVERFLOW: "ERR increment or decrement would overflow",
    Status.TOO_LARGE: OUT_OF_MEMORY,
    Status.OUT_OF_MEMORY: OUT_OF_MEMORY,
    Status.WRONG_TYPE: WRONG_TYPE,
    Status.INVALID: "ERR internal error: the operation was rejected as invalid",
    Status.ABORTED: "ERR aborted",
    Status.RESPONSE_TOO_LARGE: VALUES_TOO_LARGE,
    Status.LIMIT_EXCEEDED: "ERR the command exceeds a limit; nothing was changed",
}
LIMIT_ERRORS: Final[dict[int, str]] = {
    Cause.VALUE_TOO_LONG: TOO_LONG,
    Cause.PIPELINE_FULL: "ERR the earlier replies to the pipeline exceed 3/4 of"
    " max_memory_clients; this command was not applied. Send fewer commands at a time",
    Cause.REPLY_TOO_LARGE: "ERR the total size of the replies exceeds max_response_bytes; nothing"
    " was changed",
    Cause.ENTRY_REPLIES_TOO_LARGE: "TRYAGAIN Replies of concurrent writes exceed"
    f" {MAX_ENTRY_REPLY_BYTES} bytes in total; nothing was changed",
    Cause.EDITS_TOO_LARGE: "ERR commands such as APPEND in this transaction operate on values that"
    f" total more than {MAX_EDITED_BYTES} bytes; nothing was changed. Split the transaction",
    Cause.ENCODED_TOO_LARGE: "ERR the encoded request is larger than max_frame; nothing was"
    " changed",
}


def checked_any_type(result: Result) -> Result:
    """Like ``checked``, but accept ``WRONG_TYPE``."""
    return result if result.status is Status.WRONG_TYPE else checked(result)


def checked(result: Result, **texts: str) -> Result:
    """Return ``result`` or raise ``RedisError``. ``texts`` replaces errors by status name."""
    status = result.status
    if status in ERRORS:
        text = texts.get(status.name, ERRORS[status])
        if status is Status.LIMIT_EXCEEDED:
            text = result.value.decode() if result.value else LIMIT_ERRORS.get(result.number, text)
        elif result == BLOCKED:
            text = BLOCKED_ERROR
        elif result == POOL_FULL:
            text = POOL_FULL_ERROR
        elif result == REVOKED:
            text = REVOKED_ERROR
        elif status in MEMORY_ERRORS:
            error = TooLargeError if status is Status.TOO_LARGE else RedisError
            raise error(f"{text} {describe_memory_error(result)}", NO_MEMORY)
        raise LimitError(text) if status in LIMITS else RedisError(text)
    return result
