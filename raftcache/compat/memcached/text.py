"""The classic memcached text commands, such as ``get`` and ``set``."""

from collections.abc import Callable, Generator, Sequence
from typing import Final, NamedTuple

from raftcache.cache.ops import Clear, Delete, Expire, Result, Status, mark_indeterminate
from raftcache.compat.memcached.backend import MemcachedBackend
from raftcache.compat.memcached.operations import (
    BAD_LINE,
    EXCLUSIVE,
    NOT_FOUND,
    Expiry,
    MemcachedError,
    Operations,
    Steps,
    checked,
    discard,
    increment,
    parse_expiry,
    parse_number,
    read_entry,
    read_operation,
    store,
    validate_key,
)
from raftcache.compat.memcached.parser import TOO_LARGE, MemcachedCommand
from raftcache.compat.memcached.statistics import STATISTICS, VERSION
from raftcache.server.recaching import MAX_FLAGS, flags_of

CHUNK_KEYS: Final = 512
"""Maximum number of keys that a multi-key ``get`` reads at a time."""
BAD_EXPTIME: Final = "CLIENT_ERROR invalid exptime argument"
_STATIC_REPLIES: Final = {
    b"version": f"VERSION {VERSION}\r\n".encode(),
    b"mn": b"MN\r\n",
    b"verbosity": b"OK\r\n",
}
_MODES: Final = {b"add": b"E", b"replace": b"R", b"append": b"A", b"prepend": b"P"}


def _get(backend: MemcachedBackend, command: MemcachedCommand) -> Steps:
    """Handle ``get key*``, ``gets key*``, ``gat exptime key*`` and ``gats exptime key*``."""
    verb, *names = command.args
    expiration = parse_expiry(names.pop(0), BAD_EXPTIME) if verb.startswith(b"gat") else None
    for name in names:  # before any key is touched
        validate_key(name)
    if len(names) > CHUNK_KEYS:
        yield EXCLUSIVE
    reply: list[bytes] = []
    size = 0
    for start in range(0, len(names), CHUNK_KEYS):
        chunk = names[start : start + CHUNK_KEYS]
        results = yield [read_operation(name, expiration) for name in chunk]
        if expiration is not None:
            results = mark_indeterminate(results, partially_applied=start > 0)
        for name, result in zip(chunk, results, strict=True):
            entry = read_entry(result)
            if entry.value is None:
                continue
            if size and size + len(entry.value) > backend.limits.max_response_bytes:
                checked(Result(Status.RESPONSE_TOO_LARGE))
            size += len(entry.value)
            cas = b" %d" % entry.version if verb.endswith(b"s") else b""
            head = b"VALUE %b %d %d%b\r\n" % (name, flags_of(entry), len(entry.value), cas)
            reply += head, entry.value, b"\r\n"
    return [*reply, b"END\r\n"]


def _store(backend: MemcachedBackend, command: MemcachedCommand) -> Steps:
    """Handle ``set key flags exptime bytes`` and the other storage commands."""
    verb, name, flags, exptime, size, *rest = command.args
    name = validate_key(name)
    expiration = parse_expiry(exptime)
    parse_number(size, BAD_LINE)
    cas = parse_number(rest[0], BAD_LINE) if verb == b"cas" else None
    stored_flags = parse_number(flags, BAD_LINE, maximum=MAX_FLAGS)
    if command.error == TOO_LARGE and verb == b"set":
        yield from discard(name)
    if command.error:
        raise MemcachedError(command.error)
    mode = _MODES.get(verb, b"S")
    max_bytes = backend.limits.max_value_bytes
    outcome, _ = yield from store(
        name, command.value, mode, stored_flags, expiration, cas, max_bytes
    )
    return (outcome, b"\r\n")


def _incr_decr(backend: MemcachedBackend, command: MemcachedCommand) -> Steps:
    """Handle ``incr key delta`` and ``decr key delta``."""
    verb, name, arg = command.args[:3]
    delta = parse_number(arg, "CLIENT_ERROR invalid numeric delta argument")
    result = yield from increment(validate_key(name), delta if verb == b"incr" else -delta)
    return (result.value or NOT_FOUND, b"\r\n")


def _touch(backend: MemcachedBackend, command: MemcachedCommand) -> Steps:
    """Handle ``touch key exptime``."""
    name = validate_key(command.args[1])
    expiration = parse_expiry(command.args[2], BAD_EXPTIME)
    (result,) = yield (Expire(name, expiration.ttl_ms, at_ms=expiration.at_ms),)
    return (b"TOUCHED" if checked(result).status is Status.OK else NOT_FOUND, b"\r\n")


def _delete(backend: MemcachedBackend, command: MemcachedCommand) -> Steps:
    """Handle ``delete key`` and the legacy form ``delete key 0``."""
    _, name, *rest = command.args
    if rest not in ([], [b"0"], [b"noreply"], [b"0", b"noreply"]):
        raise MemcachedError(f"{BAD_LINE}.  Usage: delete <key> [noreply]")
    (result,) = yield (Delete(validate_key(name)),)
    return (b"DELETED" if checked(result).status is Status.OK else NOT_FOUND, b"\r\n")


def _flush_all(backend: MemcachedBackend, command: MemcachedCommand) -> Steps:
    """Handle ``flush_all [delay]``."""
    delay = command.args[1 : -1 if command.args[-1] == b"noreply" else None]
    if len(delay) > 1:
        raise MemcachedError(BAD_LINE)
    expiration = parse_expiry(delay[0], BAD_EXPTIME) if delay else Expiry()
    yield from flush(backend, expiration)
    return (b"OK\r\n",)


def flush(backend: MemcachedBackend, expiration: Expiry) -> Generator[Operations, Sequence[Result]]:
    """Delete all keys, now or from a timer on this node."""
    yield EXCLUSIVE
    delay_s = (
        expiration.at_ms / 1000 - backend.service.wall()
        if expiration.at_ms
        else expiration.ttl_ms / 1000
    )
    if delay_s > 0:
        backend.schedule_flush(delay_s)
        return
    backend.schedule_flush(None)
    for result in (yield (Clear(),)):
        checked(result)


def _static_reply(backend: MemcachedBackend, command: MemcachedCommand) -> Steps:
    """Handle ``version``, ``mn`` and ``verbosity``, which has no effect."""
    if command.args[0] == b"verbosity":
        parse_number(command.args[1], BAD_LINE)
    return (_STATIC_REPLIES[command.args[0]],)
    yield


def _stats(backend: MemcachedBackend, command: MemcachedCommand) -> Steps:
    """Handle ``stats [settings | items | ...]``."""
    args = command.args[1:]
    match args[0] if args else b"":
        case b"reset":
            backend.counters.reset()
            return (b"RESET\r\n",)
        case b"cachedump":
            raise MemcachedError("CLIENT_ERROR stats cachedump not allowed")
        case arg if arg in STATISTICS:
            stats = STATISTICS[arg](backend).items()
            return [f"STAT {name} {value}\r\n".encode() for name, value in stats] + [b"END\r\n"]
    raise MemcachedError("ERROR")
    yield


def _stats_acl_commands(args: Sequence[bytes]) -> str:
    names = {b"reset": "config|resetstat", b"conns": "client|list"}
    return names.get(b"".join(args[1:2]), "info")


class MemcachedCommandSpec(NamedTuple):
    """A text command. The arity includes its name, and ``max_args`` enables ``noreply``."""

    run: Callable[[MemcachedBackend, MemcachedCommand], Steps]
    acl_commands: str | Callable[[Sequence[bytes]], str]
    """The equivalent Redis commands, separated by spaces, or a function that derives them."""
    min_args: int = 1
    max_args: int | None = None
    native: str = ""
    """The shortcuts that usually run instead of the handler (see ``raftcache.native``)."""


COMMANDS: Final = {
    **dict.fromkeys(
        (b"get", b"gets"), MemcachedCommandSpec(_get, "get", 2, native="parse_memcached")
    ),
    **dict.fromkeys((b"gat", b"gats"), MemcachedCommandSpec(_get, "getex", 2)),
    **dict.fromkeys(
        (b"set", b"add", b"replace"),
        MemcachedCommandSpec(_store, "set", 5, 6, native="parse_memcached"),
    ),
    **dict.fromkeys((b"append", b"prepend"), MemcachedCommandSpec(_store, "append", 5, 6)),
    b"cas": MemcachedCommandSpec(_store, "set", 6, 7, native="parse_memcached"),
    b"incr": MemcachedCommandSpec(_incr_decr, "incrby", 3, 4, native="parse_memcached"),
    b"decr": MemcachedCommandSpec(_incr_decr, "decrby", 3, 4),
    b"touch": MemcachedCommandSpec(_touch, "expire", 3, 4, native="parse_memcached"),
    b"delete": MemcachedCommandSpec(_delete, "del", 2, 4, native="parse_memcached"),
    b"flush_all": MemcachedCommandSpec(_flush_all, "flushall", 1, 3),
    b"verbosity": MemcachedCommandSpec(_static_reply, "", 2, 3),
    **dict.fromkeys((b"version", b"mn"), MemcachedCommandSpec(_static_reply, "")),
    b"stats": MemcachedCommandSpec(_stats, _stats_acl_commands),
}
