"""``FUNCTION``, ``FCALL`` and ``FCALL_RO``: scripts with names, in libraries.

A call runs as one of ``EVAL`` does. Its library runs before it each time, so that nothing passes
from one call to the next.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Generator, Sequence
from functools import partial
from typing import Any, Final

import msgspec

from raftcache.cache.commands.arguments import check_flush
from raftcache.cache.commands.replies import Members, encoded
from raftcache.cache.engine.draft import Draft
from raftcache.cache.keyspace.glob import MAX_PATTERN_BYTES, matches
from raftcache.cache.ops import Result, Status
from raftcache.cache.types.integers import parse_integer
from raftcache.cluster.batches import Finish
from raftcache.server.resp.backend import Backend
from raftcache.server.resp.plans import Budget, Later, Plan, Steps
from raftcache.server.resp.rdb.payload import Reader, check_footer, footer, string
from raftcache.server.resp.replies import OK, RedisError, bulk, checked
from raftcache.server.resp.scripting.libraries import (
    GROUP,
    MAX_BYTES,
    Function,
    Libraries,
    Library,
    change,
)
from raftcache.server.resp.scripting.scripts import (
    EVAL_FLAGS,
    Call,
    Script,
    Scripts,
    number_of_keys,
)
from raftcache.server.resp.session import Session
from raftcache.server.resp.table import MAX_KEYS_AT_ONCE, declare

_command = partial(declare, "scripting")
_CALL: Final[dict[str, Any]] = {"counted": 2, "most": 2 * MAX_KEYS_AT_ONCE, "values": 1}
_LIBRARY: Final = b"\xf5"
"""Stands before each source in a dump."""
_DUMP_VERSION: Final = 10
"""That of Redis 7.0, the first with functions."""
_decode: Final = msgspec.msgpack.Decoder(list[Function]).decode


class FunctionCall(Call):
    """The call of a function."""

    def __init__(self, session: Session, args: list[bytes], count: int) -> None:
        super().__init__(session, args, count)
        self.has_functions = True
        self._libraries = session.backend.shared(Libraries)

    async def _reply(self, scripts: Scripts, state: Draft, budget: Budget) -> bytes:
        for library in self._libraries.parse(state.libraries):
            for each in library.functions:
                if each.name.lower() != self._text.lower():
                    continue
                read_only = b"no-writes" in each.flags
                if self.read_only and not read_only:
                    raise RedisError(
                        "ERR Can not execute a script with write flag using *_ro command."
                    )
                script = Script(_code(library.source), each.name, read_only, library=True)
                return (await scripts.run(script, self, state, budget)).removeprefix(b"!")
        raise RedisError("ERR Function not found")


@_command("fcall", -3, EVAL_FLAGS, **_CALL)
@_command("fcall_ro", -3, f"readonly {EVAL_FLAGS}", **_CALL)
def fcall(session: Session, args: list[bytes]) -> Plan:
    count = parse_integer(args[2])
    if count is None:
        raise RedisError("ERR Bad number of keys provided")
    return FunctionCall(session, args, number_of_keys(count, args))


@_command(
    "function",
    -2,
    "noscript",
    values=2,
    subcommands={
        "delete": 3,
        "dump": 2,
        "flush": -2,
        "kill": 2,
        "list": -2,
        "load": -3,
        "restore": -3,
        "stats": 2,
    },
    options="LOAD LIST DELETE FLUSH DUMP RESTORE STATS KILL",
)
def function(session: Session, args: list[bytes]) -> Plan:
    backend = session.backend
    match args[1].upper():
        case b"LOAD":
            return _load(backend, args[2:-1], args[-1])
        case b"LIST":
            return _list(session, args[2:])
        case b"DUMP":
            return _dump(backend)
        case b"RESTORE":
            return _restore(backend, args[2], args[3:])
        case b"STATS":
            return _stats(session)
        case b"DELETE":
            return _change(backend, partial(_without, args[2]), OK)
        case b"FLUSH":
            check_flush(args[2:], "ERR FUNCTION FLUSH only supports SYNC|ASYNC option")
            return _change(backend, lambda libraries: (), OK)
    raise RedisError("NOTBUSY No scripts in execution right now.")


def _read(backend: Backend) -> Generator[Later, Sequence[Result], tuple[bytes, Sequence[Library]]]:
    libraries = backend.shared(Libraries)
    (result,) = yield Later(libraries.read)
    value = checked(result).value or b""
    return value, libraries.parse(value)


def _change(
    backend: Backend, changed: Callable[[Sequence[Library]], Sequence[Library]], reply: bytes
) -> Steps:
    """Replace the libraries by the ``changed`` ones, again if another client was faster."""
    while True:
        value, libraries = yield from _read(backend)
        write = change(value, changed(libraries))
        if write.value == value:
            return reply
        (result,) = yield Later(partial(backend.service.submit, (write,), group=GROUP))
        if checked(result).status is Status.OK:
            return reply


def _without(name: bytes, libraries: Sequence[Library]) -> Sequence[Library]:
    others = [each for each in libraries if each.name != name]
    if len(others) == len(libraries):
        raise RedisError("ERR Library not found")
    return others


# -- loading


def _load(backend: Backend, options: Sequence[bytes], source: bytes) -> Steps:
    for option in options:
        if option.upper() != b"REPLACE":
            raise RedisError(f"ERR Unknown option given: {_text(option)}")
    new = yield from _library(backend, source)
    return (yield from _change(backend, partial(_with, new, bool(options)), bulk(new.name)))


def _library(backend: Backend, source: bytes) -> Generator[Later, Sequence[Result], Library]:
    """Let a library register its functions."""
    scripts, name = backend.shared(Scripts), _name_of(source)
    scripts.check_size(source)

    async def register(finish: Finish) -> None:
        told = await scripts.compile(Script(_code(source), b"", True, library=True))
        finish((Result(Status.OK, value=told),))

    spawn = backend.service.runtime.spawn
    (result,) = yield Later(lambda _, finish: spawn(register(finish), "a library is loaded"))
    told = result.value or b""
    if told[:1] in b"!-":
        raise RedisError(told.removeprefix(b"!")[1:-2].decode(errors="replace"))
    new = Library(name, source, _decode(told))
    if not new.functions:
        raise RedisError("ERR No functions registered")
    return new


def _restore(backend: Backend, dump: bytes, options: Sequence[bytes]) -> Steps:
    if len(options) > 1:
        raise RedisError(
            "ERR unknown subcommand or wrong number of arguments for 'RESTORE'. Try FUNCTION HELP."
        )
    policy = options[0].upper() if options else b"APPEND"
    if policy not in (b"APPEND", b"REPLACE", b"FLUSH"):
        raise RedisError(
            "ERR Wrong restore policy given, value should be either FLUSH, APPEND or REPLACE."
        )
    check_footer(dump)
    new: list[Library] = []
    reader = Reader(b"\0" + dump, MAX_BYTES)  # it expects the type of a value first
    while not reader.at_end:
        if reader.take(1) != _LIBRARY:
            raise RedisError("ERR given type is not a function")
        new.append((yield from _library(backend, reader.string())))

    def changed(libraries: Sequence[Library]) -> Sequence[Library]:
        libraries = () if policy == b"FLUSH" else libraries
        for each in new:
            libraries = _with(each, policy == b"REPLACE", libraries)
        return libraries

    return (yield from _change(backend, changed, OK))


def _with(new: Library, replace: bool, libraries: Sequence[Library]) -> Sequence[Library]:
    others = [each for each in libraries if each.name != new.name]
    if len(others) < len(libraries) and not replace:
        raise RedisError(f"ERR Library '{_text(new.name)}' already exists")
    taken = {each.name.lower() for library in others for each in library.functions}
    for each in new.functions:
        if each.name.lower() in taken:
            raise RedisError(f"ERR Function {_text(each.name)} already exists")
    return [*others, new]


def _name_of(source: bytes) -> bytes:
    """The name in a library's first line, ``#!lua name=...``."""
    if not source.startswith(b"#!"):
        raise RedisError("ERR Missing library metadata")
    if b"\n" not in source:
        raise RedisError("ERR Invalid library metadata")
    engine, *options = source.partition(b"\n")[0].split()
    name = None
    for option in options:
        if option[:5].lower() != b"name=":
            raise RedisError(f"ERR Invalid metadata value given: {_text(option)}")
        if name is not None:
            raise RedisError("ERR Invalid metadata value, name argument was given multiple times")
        name = option[5:]
    if name is None:
        raise RedisError("ERR Library name was not given")
    if not re.fullmatch(rb"\w+", name):
        raise RedisError(
            "ERR Library names can only contain letters, numbers, or underscores(_) and must be at"
            " least one character long"
        )
    if engine.lower() != b"#!lua":
        raise RedisError(f"ERR Engine '{_text(engine[2:])}' not found")
    return name


def _code(source: bytes) -> bytes:
    return source[source.index(b"\n") :]


def _text(word: bytes) -> str:
    return word[:128].decode(errors="replace")


# -- telling


def _list(session: Session, options: Sequence[bytes]) -> Steps:
    pattern, with_code, rest = None, False, iter(options)
    for option in rest:
        if option.upper() == b"WITHCODE" and not with_code:
            with_code = True
        elif option.upper() == b"LIBRARYNAME" and pattern is None:
            if (pattern := next(rest, None)) is None:
                raise RedisError("ERR library name argument was not given")
            if len(pattern) > MAX_PATTERN_BYTES:
                raise RedisError(f"ERR a pattern has at most {MAX_PATTERN_BYTES} bytes")
        else:
            raise RedisError(f"ERR Unknown argument {_text(option)}")
    _, libraries = yield from _read(session.backend)
    told: Any = [
        {
            b"library_name": library.name,
            b"engine": b"LUA",
            b"functions": [*map(_described, library.functions)],
            **({b"library_code": library.source} if with_code else {}),
        }
        for library in libraries
        if pattern is None or matches(pattern.lower(), library.name.lower())
    ]
    return encoded(told, session.resp3) or b""


def _described(function: Function) -> dict[bytes, object]:
    flags = Members(len(function.flags), [flag.decode() for flag in function.flags])
    return {b"name": function.name, b"description": function.description, b"flags": flags}


def _dump(backend: Backend) -> Steps:
    _, libraries = yield from _read(backend)
    data = b"".join(_LIBRARY + string(library.source) for library in libraries)
    return bulk(data + footer(_DUMP_VERSION, data))


def _stats(session: Session) -> Steps:
    _, libraries = yield from _read(session.backend)
    functions = sum(len(library.functions) for library in libraries)
    counts = {b"libraries_count": len(libraries), b"functions_count": functions}
    told: Any = {b"running_script": None, b"engines": {b"LUA": counts}}
    return encoded(told, session.resp3) or b""
