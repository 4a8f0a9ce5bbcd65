"""The memcached binary protocol, which many client libraries use by default.

Requests and replies consist of a 24-byte header followed by extras, a key and a value. A quiet
request gets no reply in the common case: a successful write or a read miss.

Specification: https://github.com/memcached/memcached/wiki/BinaryProtocolRevamped
"""

import struct
from collections.abc import Callable
from typing import Any, Final

from raftcache.cache.ops import Condition, Delete, Match, Status
from raftcache.compat.memcached.backend import MemcachedBackend
from raftcache.compat.memcached.operations import (
    BAD_LINE,
    EXISTS,
    FORBIDDEN,
    NOT_A_NUMBER,
    NOT_STORED,
    OUT_OF_MEMORY,
    STORED,
    UNAVAILABLE,
    Expiry,
    MemcachedError,
    Reply,
    Steps,
    checked,
    discard,
    increment,
    increment_or_create,
    parse_expiry,
    read_entry,
    read_operation,
    store,
    validate_key,
)
from raftcache.compat.memcached.parser import FRAME, TOO_LARGE, Frame, MemcachedCommand
from raftcache.compat.memcached.statistics import STATISTICS, VERSION
from raftcache.compat.memcached.text import flush
from raftcache.server.recaching import MAX_FLAGS, flags_of

_MAGIC: Final = 0x81
_QUIET: Final = frozenset((0x09, 0x0D, *range(0x11, 0x1B), 0x1E, 0x24))
_WITH_KEY: Final = frozenset((0x0C, 0x0D, 0x23, 0x24))
"""Opcodes whose replies include the key."""
_LIST_MECHANISMS: Final = 0x20
_AUTHENTICATE: Final = 0x21
_DO_NOT_CREATE: Final = 0xFFFFFFFF
"""Expiration value that prevents increment and decrement from creating a missing key."""

# Status codes
_NOT_FOUND: Final = 0x01
_EXISTS: Final = 0x02
_NOT_STORED: Final = 0x05
_UNAUTHENTICATED: Final = 0x20
_INVALID: Final = 0x04
_INTERNAL: Final = 0x84
_STATUSES: Final = {
    TOO_LARGE: 0x03,
    NOT_A_NUMBER: 0x06,
    "ERROR": 0x81,
    OUT_OF_MEMORY: 0x82,
    UNAVAILABLE: 0x86,
}
"""Maps error replies of the text protocol to status codes of the binary protocol."""
_TEXTS: Final = {
    _NOT_FOUND: b"Not found",
    _EXISTS: b"Data exists for key.",
    0x03: b"Too large.",
    _INVALID: b"Invalid arguments",
    _NOT_STORED: b"Not stored.",
    0x06: b"Non-numeric server-side value for incr or decr",
    _UNAUTHENTICATED: b"Auth failure.",
    0x81: b"Unknown command",
    0x82: b"Out of memory",
}
"""memcached's message for each status code."""
_MODES: Final = {b"add": b"E", b"replace": b"R", b"append": b"A", b"prepend": b"P"}
_MISSING: Final = {b"add": _EXISTS, b"replace": _NOT_FOUND}


def reply(
    frame: Frame,
    value: bytes = b"",
    status: int = 0,
    extras: bytes = b"",
    name: bytes = b"",
    cas: int = 0,
) -> Reply:
    """Build the reply to ``frame``. ``name`` is the key to include, if any."""
    size = len(extras) + len(name) + len(value)
    kind = (_MAGIC, frame.opcode, len(name), len(extras), 0, status)
    return FRAME.pack(*kind, size, frame.opaque, cas) + extras + name, value


def status_reply(frame: Frame, status: int) -> Reply:
    return reply(frame, _TEXTS[status], status)


def error_reply(frame: Frame, error: str) -> Reply:
    """Build the binary equivalent of a text protocol error."""
    if error.startswith(FORBIDDEN):
        return reply(frame, error.partition(" ")[2].encode(), _UNAUTHENTICATED)
    default_status = _INTERNAL if error.startswith("SERVER_ERROR") else _INVALID
    summary, _, explanation = error.partition(": ")
    status = _STATUSES.get(summary, default_status)
    text = _TEXTS.get(status, error.encode())
    if explanation and summary in (OUT_OF_MEMORY, TOO_LARGE):
        text = b"%b: %b" % (text.removesuffix(b"."), explanation.encode())
    return reply(frame, text, status)


def is_sasl(frame: Frame | None) -> bool:
    return frame is not None and frame.opcode in (_LIST_MECHANISMS, _AUTHENTICATE)


def credentials(command: MemcachedCommand, frame: Frame) -> tuple[bytes, bytes] | None:
    """Return the user name and password of a valid SASL ``PLAIN`` request (RFC 4616)."""
    parts = command.value.split(b"\0", 3)
    if frame.opcode != _AUTHENTICATE or frame.key != b"PLAIN" or len(parts) != 3:
        return None
    return parts[1], parts[2]


def auth_reply(frame: Frame, authenticated: bool) -> Reply:
    """Build the reply to a SASL request, or to any request of an unauthenticated client."""
    if frame.opcode == _LIST_MECHANISMS:
        return reply(frame, b"PLAIN")
    return (
        reply(frame, b"Authenticated") if authenticated else status_reply(frame, _UNAUTHENTICATED)
    )


def run(backend: MemcachedBackend, command: MemcachedCommand) -> Steps:
    frame = command.frame
    assert frame is not None
    handler = _COMMANDS.get(command.args[0])
    if handler is None:
        raise MemcachedError("ERROR")
    if handler is not _store and (command.value or command.error):
        raise MemcachedError(BAD_LINE)
    return (yield from handler(backend, command, frame))


def _extras(frame: Frame, layout: str) -> tuple[Any, ...]:
    if len(frame.extras) != struct.calcsize(layout):
        raise MemcachedError(BAD_LINE)
    return struct.unpack(layout, frame.extras)


def _success_reply(frame: Frame, value: bytes = b"", cas: int = 0) -> Reply:
    return () if frame.opcode in _QUIET else reply(frame, value, cas=cas)


def _get(backend: MemcachedBackend, command: MemcachedCommand, frame: Frame) -> Steps:
    """Handle ``Get``, ``GAT`` and ``Touch``. ``Touch`` returns no value."""
    expiration = None
    if command.args[0] != b"get":
        (exptime,) = _extras(frame, "!I")
        expiration = parse_expiry(b"%d" % exptime)
    (result,) = yield (read_operation(validate_key(frame.key), expiration),)
    entry = read_entry(result)
    name = frame.key if frame.opcode in _WITH_KEY else b""
    if entry.value is None:
        if frame.opcode in _QUIET:
            return ()
        return reply(frame, b"" if name else _TEXTS[_NOT_FOUND], _NOT_FOUND, name=name)
    value = b"" if command.args[0] == b"touch" else entry.value
    extras = struct.pack("!I", flags_of(entry))
    return reply(frame, value, extras=extras, name=name, cas=entry.version)


def _store(backend: MemcachedBackend, command: MemcachedCommand, frame: Frame) -> Steps:
    """Handle ``Set``, ``Add``, ``Replace``, ``Append`` and ``Prepend``."""
    verb = command.args[0]
    name = validate_key(frame.key)
    mode = _MODES.get(verb, b"S")
    flags = 0
    expiration = Expiry()
    if mode not in b"AP":
        flags, exptime = _extras(frame, "!II")
        expiration = parse_expiry(b"%d" % exptime)
        mode = b"S" if frame.cas else mode
    if flags > MAX_FLAGS:
        raise MemcachedError(BAD_LINE)
    if command.error == TOO_LARGE and verb == b"set" and not frame.cas:
        yield from discard(name)
    if command.error:
        raise MemcachedError(command.error)
    max_bytes = backend.limits.max_value_bytes
    cas = frame.cas or None
    outcome, result = yield from store(name, command.value, mode, flags, expiration, cas, max_bytes)
    if outcome == STORED:
        return _success_reply(frame, cas=result.version)
    if outcome == NOT_STORED:
        return status_reply(frame, _MISSING.get(verb, _NOT_STORED))
    return status_reply(frame, _EXISTS if outcome == EXISTS else _NOT_FOUND)


def _incr_decr(backend: MemcachedBackend, command: MemcachedCommand, frame: Frame) -> Steps:
    """Handle ``Increment`` and ``Decrement``, which may create the key."""
    delta, initial, exptime = _extras(frame, "!QQI")
    delta = delta if command.args[0] == b"incr" else -delta
    name = validate_key(frame.key)
    cas = frame.cas or None
    if exptime == _DO_NOT_CREATE:
        entry = yield from increment(name, delta, cas)
    else:
        entry = yield from increment_or_create(
            name, delta, initial, parse_expiry(b"%d" % exptime), cas
        )
    if entry.value is None:
        return status_reply(frame, _EXISTS if entry.version else _NOT_FOUND)
    return _success_reply(frame, struct.pack("!Q", int(entry.value) % 2**64), entry.version)


def _delete(backend: MemcachedBackend, command: MemcachedCommand, frame: Frame) -> Steps:
    if frame.extras:
        raise MemcachedError(BAD_LINE)
    condition = Condition(Match.VERSION_IN, (frame.cas,)) if frame.cas else None
    (result,) = yield (Delete(validate_key(frame.key), condition),)
    if checked(result).status is Status.OK:
        return _success_reply(frame)
    return status_reply(frame, _EXISTS if result.version else _NOT_FOUND)


def _flush(backend: MemcachedBackend, command: MemcachedCommand, frame: Frame) -> Steps:
    if frame.key or frame.cas:
        raise MemcachedError(BAD_LINE)
    (delay,) = _extras(frame, "!I") if frame.extras else (0,)
    yield from flush(backend, parse_expiry(b"%d" % delay))
    return _success_reply(frame)


def _static_reply(backend: MemcachedBackend, command: MemcachedCommand, frame: Frame) -> Steps:
    """Handle ``No-op``, ``Version`` and ``Verbosity``."""
    return reply(frame, VERSION.encode() if command.args[0] == b"version" else b"")
    yield


def _stats(backend: MemcachedBackend, command: MemcachedCommand, frame: Frame) -> Steps:
    """Handle ``Stat``: one reply per statistic, followed by an empty reply."""
    if frame.key == b"reset":
        backend.counters.reset()
        return reply(frame)
    if frame.key not in STATISTICS or frame.key == b"conns":
        return status_reply(frame, _NOT_FOUND)
    replies: list[bytes] = []
    for name, value in STATISTICS[frame.key](backend).items():
        replies += reply(frame, str(value).encode(), name=name.encode())
    return [*replies, *reply(frame)]
    yield


def _quit(backend: MemcachedBackend, command: MemcachedCommand, frame: Frame) -> Steps:
    """Handle ``Quit``. The connection closes after the reply."""
    if frame.extras or frame.key:
        raise MemcachedError(BAD_LINE)
    return _success_reply(frame)
    yield


_COMMANDS: Final[dict[bytes, Callable[[MemcachedBackend, MemcachedCommand, Frame], Steps]]] = {
    **dict.fromkeys((b"get", b"gat", b"touch"), _get),
    **dict.fromkeys((b"set", b"add", b"replace", b"append", b"prepend"), _store),
    **dict.fromkeys((b"incr", b"decr"), _incr_decr),
    b"delete": _delete,
    b"flush_all": _flush,
    **dict.fromkeys((b"mn", b"version", b"verbosity"), _static_reply),
    b"stats": _stats,
    b"quit": _quit,
}
