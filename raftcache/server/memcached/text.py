"""The classic commands: ``get``, ``set`` and the like."""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from typing import Final, NamedTuple

from raftcache.cache.ops import Clear, Delete, Expire, Result, Status, with_doubt
from raftcache.server.memcached.backend import Backend
from raftcache.server.memcached.operations import (
    ALONE,
    BAD_LINE,
    NOT_FOUND,
    Expiry,
    MemcachedError,
    Operations,
    Steps,
    add,
    checked,
    discard,
    expiry,
    found,
    key,
    number,
    read,
    store,
)
from raftcache.server.memcached.parser import TOO_LARGE, Command
from raftcache.server.memcached.statistics import STATISTICS, VERSION
from raftcache.server.recaching import MAX_FLAGS, flags_of

PIECE_KEYS: Final = 512
"""Keys of a ``get`` that are read at a time."""
BAD_EXPTIME: Final = "CLIENT_ERROR invalid exptime argument"
_SAID: Final = {
    b"version": f"VERSION {VERSION}\r\n".encode(),
    b"mn": b"MN\r\n",
    b"verbosity": b"OK\r\n",
}
_MODES: Final = {b"add": b"E", b"replace": b"R", b"append": b"A", b"prepend": b"P"}


def _get(backend: Backend, command: Command) -> Steps:
    """``get key*``, ``gets key*``, ``gat exptime key*``, ``gats exptime key*``."""
    verb, *names = command.words
    new = expiry(names.pop(0), BAD_EXPTIME) if verb.startswith(b"gat") else None
    if len(names) > PIECE_KEYS:
        yield ALONE
    reply: list[bytes] = []
    size = 0
    for start in range(0, len(names), PIECE_KEYS):
        piece = names[start : start + PIECE_KEYS]
        results = yield [read(key(name), new) for name in piece]
        if new is not None:
            results = with_doubt(results, begun=start > 0)
        for name, result in zip(piece, results, strict=True):
            entry = found(result)
            if entry.value is None:
                continue
            if size and size + len(entry.value) > backend.limits.max_answer_bytes:
                checked(Result(Status.ANSWER_TOO_LARGE))
            size += len(entry.value)
            cas = b" %d" % entry.version if verb.endswith(b"s") else b""
            head = b"VALUE %b %d %d%b\r\n" % (name, flags_of(entry), len(entry.value), cas)
            reply += head, entry.value, b"\r\n"
    return [*reply, b"END\r\n"]


def _store(backend: Backend, command: Command) -> Steps:
    """``set key flags exptime bytes``, and the like; ``cas`` with the version at the end."""
    verb, name, flags, exptime, size, *rest = command.words
    name, new = key(name), expiry(exptime)
    number(size, BAD_LINE)
    cas = number(rest[0], BAD_LINE) if verb == b"cas" else None
    stored_flags = number(flags, BAD_LINE, most=MAX_FLAGS)
    if command.problem == TOO_LARGE and verb == b"set":
        yield from discard(name)
    if command.problem:
        raise MemcachedError(command.problem)
    mode, most = _MODES.get(verb, b"S"), backend.limits.max_value_bytes
    said, _ = yield from store(name, command.value, mode, stored_flags, new, cas, most)
    return (said, b"\r\n")


def _add(backend: Backend, command: Command) -> Steps:
    """``incr key delta``, ``decr key delta``."""
    verb, name, word = command.words[:3]
    delta = number(word, "CLIENT_ERROR invalid numeric delta argument")
    result = yield from add(key(name), delta if verb == b"incr" else -delta)
    return (result.value or NOT_FOUND, b"\r\n")


def _touch(backend: Backend, command: Command) -> Steps:
    """``touch key exptime``."""
    name, new = key(command.words[1]), expiry(command.words[2], BAD_EXPTIME)
    (result,) = yield (Expire(name, new.ttl_ms, at_ms=new.at_ms),)
    return (b"TOUCHED" if checked(result).status is Status.OK else NOT_FOUND, b"\r\n")


def _delete(backend: Backend, command: Command) -> Steps:
    """``delete key``, and, as old clients send it, ``delete key 0``."""
    _, name, *rest = command.words
    if rest not in ([], [b"0"], [b"noreply"], [b"0", b"noreply"]):
        raise MemcachedError(f"{BAD_LINE}.  Usage: delete <key> [noreply]")
    (result,) = yield (Delete(key(name)),)
    return (b"DELETED" if checked(result).status is Status.OK else NOT_FOUND, b"\r\n")


def _flush_all(backend: Backend, command: Command) -> Steps:
    """``flush_all [delay]``."""
    word = command.words[1] if len(command.words) > 1 else b"noreply"
    new = Expiry() if word == b"noreply" else expiry(word, BAD_EXPTIME)
    yield from clear(backend, new)
    return (b"OK\r\n",)


def clear(backend: Backend, new: Expiry) -> Generator[Operations, Sequence[Result], None]:
    """Delete everything, or have this node do so when ``new`` ends."""
    yield ALONE
    delay_s = new.at_ms / 1000 - backend.service.wall() if new.at_ms else new.ttl_ms / 1000
    if delay_s > 0:
        backend.clear_later(delay_s)
        return
    backend.clear_later(None)
    for result in (yield (Clear(),)):
        checked(result)


def _say(backend: Backend, command: Command) -> Steps:
    """``version``; ``mn``, which marks the end of a pipeline of quiet commands; ``verbosity``,
    which has no effect."""
    if command.words[0] == b"verbosity":
        number(command.words[1], BAD_LINE)
    return (_SAID[command.words[0]],)
    yield


def _stats(backend: Backend, command: Command) -> Steps:
    """``stats [settings | items | ...]``."""
    words = command.words[1:]
    match words[0] if words else b"":
        case b"reset":
            backend.counters.reset()
            return (b"RESET\r\n",)
        case b"cachedump":
            raise MemcachedError("CLIENT_ERROR stats cachedump not allowed")
        case word if word in STATISTICS:
            shown = STATISTICS[word](backend).items()
            return [f"STAT {name} {value}\r\n".encode() for name, value in shown] + [b"END\r\n"]
    raise MemcachedError("ERROR")
    yield


def _stats_count_as(words: Sequence[bytes]) -> str:
    names = {b"reset": "config|resetstat", b"conns": "client|list"}
    return names.get(b"".join(words[1:2]), "info")


class Kind(NamedTuple):
    """A command, which has ``least`` to ``most`` words, its name included. If ``most`` is given,
    the last of them may be ``noreply``."""

    run: Callable[[Backend, Command], Steps]
    counts_as: str | Callable[[Sequence[bytes]], str]
    """The commands of Redis to which the user needs the right, on every key that it uses, separated
    by spaces; or what finds them by its words."""
    least: int = 1
    most: int | None = None


COMMANDS: Final = {
    **dict.fromkeys((b"get", b"gets"), Kind(_get, "get", 2)),
    **dict.fromkeys((b"gat", b"gats"), Kind(_get, "getex", 2)),
    **dict.fromkeys((b"set", b"add", b"replace"), Kind(_store, "set", 5, 6)),
    **dict.fromkeys((b"append", b"prepend"), Kind(_store, "append", 5, 6)),
    b"cas": Kind(_store, "set", 6, 7),
    b"incr": Kind(_add, "incrby", 3, 4),
    b"decr": Kind(_add, "decrby", 3, 4),
    b"touch": Kind(_touch, "expire", 3, 4),
    b"delete": Kind(_delete, "del", 2, 4),
    b"flush_all": Kind(_flush_all, "flushall", 1, 3),
    b"verbosity": Kind(_say, "", 2, 3),
    **dict.fromkeys((b"version", b"mn"), Kind(_say, "")),
    b"stats": Kind(_stats, _stats_count_as),
}
