"""Redis Functions: ``FUNCTION``, ``FCALL`` and ``FCALL_RO``.

A function runs like an ``EVAL`` script. Its library is evaluated again before every call, so no
state carries over between calls.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

import msgspec

from raftcache.cache.keyspace.glob import MAX_PATTERN_BYTES, matches
from raftcache.cache.ops import Status
from raftcache.cache.types.integers import parse_integer
from raftcache.compat.redis.commands.arguments import check_flush
from raftcache.compat.redis.commands.rdb.payload import PayloadReader, check_footer, footer, string
from raftcache.compat.redis.commands.replies import Members, encode_reply
from raftcache.compat.redis.commands.spec import CommandSpec
from raftcache.compat.redis.scripting.libraries import (
    GROUP,
    MAX_BYTES,
    Function,
    FunctionTable,
    Library,
    LibraryCache,
    make_write,
)
from raftcache.compat.redis.scripting.scripts import (
    call_command,
    check_numkeys,
    check_read_only,
    check_size,
    compile_script,
    library_script,
    plan_eval,
)
from raftcache.compat.redis.server.backend import Backend
from raftcache.compat.redis.server.plans import (
    DeferredPlan,
    OpsPlan,
    PendingPlan,
    Plan,
    Steps,
    Waiting,
)
from raftcache.compat.redis.server.replies import OK, RedisError, bulk, checked
from raftcache.compat.redis.server.session import Session

_command = partial(CommandSpec, "scripting")
_LIBRARY_OPCODE: Final = b"\xf5"
"""The opcode that precedes each library in a ``FUNCTION DUMP`` payload."""
_DUMP_VERSION: Final = 10
"""The RDB version of Redis 7.0, which introduced functions."""
_decode: Final = msgspec.msgpack.Decoder(list[Function]).decode


@call_command("fcall", "Calls a function.")
@call_command("fcall_ro", "Calls a read-only function.")
def fcall(session: Session, args: list[bytes]) -> Plan:
    count = parse_integer(args[2])
    if count is None:
        raise RedisError("ERR Bad number of keys provided")
    check_numkeys(count, args)
    if session.functions is None:
        return PendingPlan(_read_and_plan(session, args, count))
    return _plan_call(session, session.functions, args, count)


def _read_and_plan(session: Session, args: list[bytes], count: int) -> Waiting[OpsPlan]:
    """Read the current function libraries, and plan an ``FCALL``.

    All calls in the client's batch share one read.
    """
    value, _ = yield from _read_libraries(session.backend)
    session.functions = functions = session.backend.shared(LibraryCache).functions(value)
    return _plan_call(session, functions, args, count)


def _plan_call(
    session: Session, functions: FunctionTable, args: list[bytes], count: int
) -> OpsPlan:
    if (found := functions.get(args[1].lower())) is None:
        raise RedisError("ERR Function not found")
    source, declaration = found
    read_only = b"no-writes" in declaration.flags
    if args[0].lower().endswith(b"_ro"):
        check_read_only(read_only)
    return plan_eval(session, source, args, count, read_only, declaration.name)


@_command(
    "function",
    -2,
    "noscript no_multi",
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
    subcommand_acl=dict.fromkeys(("load", "delete", "flush", "restore"), "+write"),
    summary="Manages libraries of functions.",
)
def function(session: Session, args: list[bytes]) -> Plan:
    backend = session.backend
    match args[1].upper():
        case b"LOAD":
            return _load(session, args[2:-1], args[-1])
        case b"LIST":
            return _list(session, args[2:])
        case b"DUMP":
            return _dump(backend)
        case b"RESTORE":
            return _restore(session, args[2], args[3:])
        case b"STATS":
            return _stats(session)
        case b"DELETE":
            return _update_libraries(backend, partial(_remove_library, args[2]), OK)
        case b"FLUSH":
            check_flush(args[2:], "ERR FUNCTION FLUSH only supports SYNC|ASYNC option")
            return _update_libraries(backend, lambda libraries: (), OK)
    raise RedisError("NOTBUSY No scripts in execution right now.")


def _read_libraries(backend: Backend) -> Waiting[tuple[bytes, Sequence[Library]]]:
    libraries = backend.shared(LibraryCache)
    (result,) = yield DeferredPlan(libraries.read)
    value = checked(result).value or b""
    return value, libraries.parse(value)


def _update_libraries(
    backend: Backend, transform: Callable[[Sequence[Library]], Sequence[Library]], reply: bytes
) -> Steps:
    """Replace the stored function libraries with ``transform(libraries)``, and return ``reply``.

    The update is retried if another client changes the libraries concurrently.
    """
    while True:
        value, libraries = yield from _read_libraries(backend)
        write = make_write(value, transform(libraries))
        if write.value == value:
            return reply
        (result,) = yield DeferredPlan(partial(backend.service.submit, (write,), group=GROUP))
        if checked(result).status is Status.OK:
            return reply


def _remove_library(name: bytes, libraries: Sequence[Library]) -> Sequence[Library]:
    others = [each for each in libraries if each.name != name]
    if len(others) == len(libraries):
        raise RedisError("ERR Library not found")
    return others


# -- loading


def _load(session: Session, options: Sequence[bytes], source: bytes) -> Steps:
    for option in options:
        if option.upper() != b"REPLACE":
            raise RedisError(f"ERR Unknown option given: {_printable(option)}")
    new = yield from _compile_library(session, source)
    return (
        yield from _update_libraries(
            session.backend, partial(_add_library, new, bool(options)), bulk(new.name)
        )
    )


def _compile_library(session: Session, source: bytes) -> Waiting[Library]:
    """Evaluate a function library's source to learn which functions it registers.

    Raises:
        RedisError: The source is invalid or registers no functions.
    """
    name = _parse_library_name(source)
    check_size(session.backend, source)
    output = yield from compile_script(session, library_script(source))
    new = Library(name, source, _decode(output))
    if not new.functions:
        raise RedisError("ERR No functions registered")
    return new


def _restore(session: Session, dump: bytes, options: Sequence[bytes]) -> Steps:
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
    reader = PayloadReader(b"\0" + dump, MAX_BYTES)  # the reader expects a type byte first
    while not reader.at_end:
        if reader.take(1) != _LIBRARY_OPCODE:
            raise RedisError("ERR given type is not a function")
        new.append((yield from _compile_library(session, reader.string())))

    def transform(libraries: Sequence[Library]) -> Sequence[Library]:
        libraries = () if policy == b"FLUSH" else libraries
        for each in new:
            libraries = _add_library(each, policy == b"REPLACE", libraries)
        return libraries

    return (yield from _update_libraries(session.backend, transform, OK))


def _add_library(new: Library, replace: bool, libraries: Sequence[Library]) -> Sequence[Library]:
    others = [each for each in libraries if each.name != new.name]
    if len(others) < len(libraries) and not replace:
        raise RedisError(f"ERR Library '{_printable(new.name)}' already exists")
    taken = {each.name.lower() for library in others for each in library.functions}
    for each in new.functions:
        if each.name.lower() in taken:
            raise RedisError(f"ERR Function {_printable(each.name)} already exists")
    return [*others, new]


def _parse_library_name(source: bytes) -> bytes:
    """Parse and return the library name from the shebang line, ``#!lua name=...``."""
    if not source.startswith(b"#!"):
        raise RedisError("ERR Missing library metadata")
    if b"\n" not in source:
        raise RedisError("ERR Invalid library metadata")
    engine, *options = source.partition(b"\n")[0].split()
    name = None
    for option in options:
        if option[:5].lower() != b"name=":
            raise RedisError(f"ERR Invalid metadata value given: {_printable(option)}")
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
        raise RedisError(f"ERR Engine '{_printable(engine[2:])}' not found")
    return name


def _printable(arg: bytes) -> str:
    return arg[:128].decode(errors="replace")


# -- introspection


def _list(session: Session, options: Sequence[bytes]) -> Steps:
    pattern, with_code, rest = None, False, iter(options)
    for option in rest:
        if option.upper() == b"WITHCODE" and not with_code:
            with_code = True
        elif option.upper() == b"LIBRARYNAME" and pattern is None:
            if (pattern := next(rest, None)) is None:
                raise RedisError("ERR library name argument was not given")
            if len(pattern) > MAX_PATTERN_BYTES:
                raise RedisError(f"ERR pattern is longer than {MAX_PATTERN_BYTES} bytes")
        else:
            raise RedisError(f"ERR Unknown argument {_printable(option)}")
    _, libraries = yield from _read_libraries(session.backend)
    output: Any = [
        {
            b"library_name": library.name,
            b"engine": b"LUA",
            b"functions": [*map(_describe_function, library.functions)],
            **({b"library_code": library.source} if with_code else {}),
        }
        for library in libraries
        if pattern is None or matches(pattern.lower(), library.name.lower())
    ]
    return encode_reply(output, session.resp3) or b""


def _describe_function(function: Function) -> dict[bytes, object]:
    flags = Members(len(function.flags), [flag.decode() for flag in function.flags])
    return {b"name": function.name, b"description": function.description, b"flags": flags}


def _dump(backend: Backend) -> Steps:
    _, libraries = yield from _read_libraries(backend)
    data = b"".join(_LIBRARY_OPCODE + string(library.source) for library in libraries)
    return bulk(data + footer(_DUMP_VERSION, data))


def _stats(session: Session) -> Steps:
    _, libraries = yield from _read_libraries(session.backend)
    functions = sum(len(library.functions) for library in libraries)
    counts = {b"libraries_count": len(libraries), b"functions_count": functions}
    output: Any = {b"running_script": None, b"engines": {b"LUA": counts}}
    return encode_reply(output, session.resp3) or b""
