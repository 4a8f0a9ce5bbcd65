"""Redis Functions: ``FUNCTION``, ``FCALL`` and ``FCALL_RO``.

A function runs like an ``EVAL`` script. Its library is evaluated again before every call, so no
state carries over between calls.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Generator, Sequence
from functools import partial
from typing import Any, Final

import msgspec

from raftcache.cache.commands.arguments import check_flush
from raftcache.cache.commands.rdb.payload import PayloadReader, check_footer, footer, string
from raftcache.cache.commands.replies import Members, encode_reply
from raftcache.cache.commands.spec import MAX_ATOMIC_KEYS, CommandSpec
from raftcache.cache.engine.draft import Workspace
from raftcache.cache.keyspace.glob import MAX_PATTERN_BYTES, matches
from raftcache.cache.ops import Result, Status
from raftcache.cache.types.integers import parse_integer
from raftcache.cluster.batches import FinishCallback
from raftcache.server.resp.backend import Backend
from raftcache.server.resp.plans import DeferredPlan, JobBudget, Plan, Steps
from raftcache.server.resp.replies import OK, RedisError, bulk, checked
from raftcache.server.resp.scripting.libraries import (
    GROUP,
    MAX_BYTES,
    Function,
    Library,
    LibraryCache,
    make_write,
)
from raftcache.server.resp.scripting.scripts import (
    EVAL_FLAGS,
    Script,
    ScriptCall,
    ScriptEngine,
    check_numkeys,
)
from raftcache.server.resp.session import Session

_command = partial(CommandSpec, "scripting")
_FCALL_FIELDS: Final[dict[str, Any]] = {
    "numkeys_at": 2,
    "max_args": 2 * MAX_ATOMIC_KEYS,
    "values": 1,
}
_LIBRARY_OPCODE: Final = b"\xf5"
"""The opcode that precedes each library in a ``FUNCTION DUMP`` payload."""
_DUMP_VERSION: Final = 10
"""The RDB version of Redis 7.0, which introduced functions."""
_decode: Final = msgspec.msgpack.Decoder(list[Function]).decode


class FunctionCall(ScriptCall):
    """A call of a Redis Function with ``FCALL`` or ``FCALL_RO``."""

    def __init__(self, session: Session, args: list[bytes], count: int) -> None:
        super().__init__(session, args, count)
        self.has_functions = True
        self._libraries = session.backend.shared(LibraryCache)

    async def _execute(self, scripts: ScriptEngine, state: Workspace, budget: JobBudget) -> bytes:
        for library in self._libraries.parse(state.libraries):
            for each in library.functions:
                if each.name.lower() != self._text.lower():
                    continue
                read_only = b"no-writes" in each.flags
                if self.read_only and not read_only:
                    raise RedisError(
                        "ERR Can not execute a script with write flag using *_ro command."
                    )
                script = Script(_strip_shebang(library.source), each.name, read_only, library=True)
                return (await scripts.run(script, self, state, budget)).removeprefix(b"!")
        raise RedisError("ERR Function not found")


@_command("fcall", -3, EVAL_FLAGS, **_FCALL_FIELDS, summary="Calls a function.")
@_command(
    "fcall_ro", -3, f"readonly {EVAL_FLAGS}", **_FCALL_FIELDS, summary="Calls a read-only function."
)
def fcall(session: Session, args: list[bytes]) -> Plan:
    count = parse_integer(args[2])
    if count is None:
        raise RedisError("ERR Bad number of keys provided")
    return FunctionCall(session, args, check_numkeys(count, args))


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
    subcommand_acl=dict.fromkeys(("load", "delete", "flush", "restore"), "+write"),
    summary="Manages libraries of functions.",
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
            return _update_libraries(backend, partial(_remove_library, args[2]), OK)
        case b"FLUSH":
            check_flush(args[2:], "ERR FUNCTION FLUSH only supports SYNC|ASYNC option")
            return _update_libraries(backend, lambda libraries: (), OK)
    raise RedisError("NOTBUSY No scripts in execution right now.")


def _read_libraries(
    backend: Backend,
) -> Generator[DeferredPlan, Sequence[Result], tuple[bytes, Sequence[Library]]]:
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


def _load(backend: Backend, options: Sequence[bytes], source: bytes) -> Steps:
    for option in options:
        if option.upper() != b"REPLACE":
            raise RedisError(f"ERR Unknown option given: {_printable(option)}")
    new = yield from _compile_library(backend, source)
    return (
        yield from _update_libraries(
            backend, partial(_add_library, new, bool(options)), bulk(new.name)
        )
    )


def _compile_library(
    backend: Backend, source: bytes
) -> Generator[DeferredPlan, Sequence[Result], Library]:
    """Evaluate a function library's source in the Lua worker to learn which functions it registers.

    Raises:
        RedisError: The source is invalid or registers no functions.
    """
    scripts, name = backend.shared(ScriptEngine), _parse_library_name(source)
    scripts.check_size(source)

    async def register(finish: FinishCallback) -> None:
        output = await scripts.compile(Script(_strip_shebang(source), b"", True, library=True))
        finish((Result(Status.OK, value=output),))

    spawn = backend.service.runtime.spawn
    (result,) = yield DeferredPlan(
        lambda _, finish: spawn(register(finish), "function library load")
    )
    output = result.value or b""
    if output[:1] in b"!-":
        raise RedisError(output.removeprefix(b"!")[1:-2].decode(errors="replace"))
    new = Library(name, source, _decode(output))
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
    reader = PayloadReader(b"\0" + dump, MAX_BYTES)  # the reader expects a type byte first
    while not reader.at_end:
        if reader.take(1) != _LIBRARY_OPCODE:
            raise RedisError("ERR given type is not a function")
        new.append((yield from _compile_library(backend, reader.string())))

    def transform(libraries: Sequence[Library]) -> Sequence[Library]:
        libraries = () if policy == b"FLUSH" else libraries
        for each in new:
            libraries = _add_library(each, policy == b"REPLACE", libraries)
        return libraries

    return (yield from _update_libraries(backend, transform, OK))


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


def _strip_shebang(source: bytes) -> bytes:
    return source[source.index(b"\n") :]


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
