"""Reply encoding for RESP2 and RESP3 (https://redis.io/docs/reference/protocol-spec/).

The encoders that ``compat.redis.commands`` also needs are in its ``rendering`` module.
"""

from collections.abc import Iterable, Mapping
from typing import Final, Self

from raftcache.cache.errors import NO_CLIENT_SLOT
from raftcache.cache.errors import RedisError as RedisError
from raftcache.cache.ops import Status
from raftcache.compat.redis.commands.rendering import ERRORS
from raftcache.compat.redis.commands.rendering import NULL as NULL
from raftcache.compat.redis.commands.rendering import OK as OK
from raftcache.compat.redis.commands.rendering import ONE as ONE
from raftcache.compat.redis.commands.rendering import OUT_OF_MEMORY as OUT_OF_MEMORY
from raftcache.compat.redis.commands.rendering import TOO_LONG as TOO_LONG
from raftcache.compat.redis.commands.rendering import UNAVAILABLE as UNAVAILABLE
from raftcache.compat.redis.commands.rendering import VALUES_TOO_LARGE as VALUES_TOO_LARGE
from raftcache.compat.redis.commands.rendering import ZERO as ZERO
from raftcache.compat.redis.commands.rendering import Rendered as Rendered
from raftcache.compat.redis.commands.rendering import array as array
from raftcache.compat.redis.commands.rendering import array_of as array_of
from raftcache.compat.redis.commands.rendering import bulk as bulk
from raftcache.compat.redis.commands.rendering import checked as checked
from raftcache.compat.redis.commands.rendering import checked_any_type as checked_any_type
from raftcache.compat.redis.commands.rendering import integer as integer
from raftcache.compat.redis.commands.rendering import join_chunks as join_chunks
from raftcache.compat.redis.commands.rendering import simple as simple
from raftcache.compat.redis.commands.rendering import value_or_null as value_or_null

REDIS_VERSION: Final = "7.4.0"
"""The Redis version reported to clients, which use it for feature detection.

For example, redis-py enables client-side caching only from 7.4.
"""

INTERNAL_ERROR: Final = b"-ERR internal error; see the server log for details\r\n"
QUEUED: Final = b"+QUEUED\r\n"
EMPTY: Final = b"*0\r\n"
NULL_ARRAY: Final = (b"*-1\r\n", b"_\r\n")
"""The null array, such as the reply to an aborted ``EXEC``, indexed by ``Session.resp3``."""

Reply = bytes | str | int | None | list["Reply"] | dict[str, "Reply"]
"""A reply as a Python value, for ``encode``: bulk strings, integers, null, arrays and maps."""


class ProtocolError(RedisError):
    """An error that closes the connection, because the remaining input cannot be parsed."""

    def __init__(self, reason: str) -> None:
        super().__init__(f"ERR Protocol error: {reason}")


class TooManyClientsError(RedisError):
    def __init__(self) -> None:
        super().__init__("ERR max number of clients reached", NO_CLIENT_SLOT)


def line(marker: bytes, text: bytes) -> bytes:
    """Encode a one-line reply of type ``marker``, replacing line breaks with spaces."""
    return marker + text.replace(b"\r", b" ").replace(b"\n", b" ") + b"\r\n"


def error(text: str) -> bytes:
    """Encode an error, such as ``ERR syntax error``."""
    return line(b"-", text.encode("utf-8", "replace"))


class ErrorReply(bytes):
    """The encoded form of a ``RedisError``, which keeps its ``kind``."""

    kind: str

    def __new__(cls, exc: RedisError) -> Self:
        reply = super().__new__(cls, error(str(exc)))
        reply.kind = exc.kind
        return reply


def kind_of(reply: bytes) -> str:
    """Return ``RedisError.kind`` for an error reply. One from a replica has only its code."""
    if isinstance(reply, ErrorReply):
        return reply.kind
    return reply[1:].partition(b" ")[0].rstrip().decode(errors="replace")


def verbatim(text: bytes, resp3: bool) -> bytes:
    """Encode a verbatim string, which clients display unchanged. RESP2 uses a bulk string."""
    return b"=%d\r\ntxt:%b\r\n" % (len(text) + 4, text) if resp3 else bulk(text)


class Confirmations(bytes):
    """Confirmations of a command such as ``SUBSCRIBE``, which ``CLIENT REPLY`` cannot mute."""

    __slots__ = ()


def push_message(parts: Iterable[bytes], resp3: bool) -> bytes:
    """Encode a RESP3 push message from its encoded ``parts``, or an array for a RESP2 client."""
    parts = list(parts)
    return (b">%d\r\n" if resp3 else b"*%d\r\n") % len(parts) + b"".join(parts)


def mapping(pairs: Mapping[str, bytes], resp3: bool) -> bytes:
    """Encode a map of encoded replies. RESP2 uses a flat array of keys and values."""
    header = b"%%%d\r\n" % len(pairs) if resp3 else b"*%d\r\n" % (2 * len(pairs))
    return header + b"".join(bulk(key.encode()) + value for key, value in pairs.items())


def encode(value: Reply, resp3: bool) -> bytes:
    """Encode a nested Python value as a reply."""
    if value is None:
        return NULL[resp3]
    if isinstance(value, str):
        return bulk(value.encode())
    if isinstance(value, bytes):
        return bulk(value)
    if isinstance(value, int):
        return integer(value)
    if isinstance(value, list):
        return array(encode(each, resp3) for each in value)
    return mapping({key: encode(each, resp3) for key, each in value.items()}, resp3)


_COMMAND_SPECIFIC: Final = (Status.WRONG_TYPE, Status.LIMIT_EXCEEDED)

FAILURES: Final = tuple(
    error(ERRORS[each]) if each in ERRORS and each not in _COMMAND_SPECIFIC else None
    for each in Status
)
"""The error reply by ``Status``, or None if there is none or it depends on the command."""


def exec_abort_error(reason: object) -> str:
    """Return the ``EXECABORT`` error text for a transaction that was not applied."""
    return f"EXECABORT Transaction discarded because of: {reason}"
