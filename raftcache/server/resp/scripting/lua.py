"""Lua 5.1 for the scripts of Redis clients: a program that runs one script at a time, and can do
nothing else.

Lua has had holes through which a script ran machine code of its own (CVE-2025-49844 and others). So
a node does not run it, but starts this file as a process, and talks to it over one socket
(``runtime.subprocess_worker``). There is nothing else in its reach: before the first script comes
the kernel takes all other system calls from it.

Scripts find what Redis offers, by the same names and with the same errors
(https://redis.io/docs/latest/develop/interact/programmability/lua-api/), but for ``coroutine`` and
``os``. Nothing that one changes is seen by the next.
"""

# The process imports nothing of raftcache but ``lua_libraries``: what is not there cannot be
# attacked.

from __future__ import annotations

import contextlib
import ctypes
import hashlib
import importlib.util
import math
import os
import platform
import re
import resource
import struct
import sys
from collections.abc import Callable, Iterator, Sequence
from decimal import Decimal
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec
from lupa import lua51

if TYPE_CHECKING:
    from raftcache.server.resp.scripting import lua_libraries as libraries
else:
    _spec = importlib.util.spec_from_file_location("", Path(__file__).with_name("lua_libraries.py"))
    libraries = importlib.util.module_from_spec(_spec)
    _spec.loader.exec_module(libraries)

_WORLD: Final = Path(__file__).with_name("world.lua")
"""What scripts find, in Lua."""
KEPT_BYTES: Final = 1024 * 1024
"""Sources of scripts that are kept compiled."""
_OTHER_BYTES: Final = 512 * 1024 * 1024
"""Address space of Python itself."""
_VALUE_BYTES: Final = 64
"""What a short value takes in Python."""
_TIDY_BYTES: Final = 4 * 1024 * 1024
"""A script that leaves more has its garbage collected at once."""

AskNode = Callable[[bytes], bytes]
"""Has the node do a command: a MessagePack list of the protocol's version (2 or 3) and its words;
of 1 and words, whether the user may call them; or of 0, a level and a text, for the node's log.
Returns the reply; empty when the script is to end, since it will run again or has failed."""


class Request(NamedTuple):
    """A script to run, as a MessagePack list."""

    source: bytes
    name: bytes
    """The script's SHA-1, or the name of a function."""
    keys: list[bytes] | None
    """``None``: the script is only compiled, and the reply is its name. For a library the result is
    a MessagePack list with name, description and flags of each function."""
    arguments: list[bytes]
    resp3: bool
    seed: int
    """For ``math.random``."""
    values: dict[bytes, bytes | None]
    """Values of some keys."""
    library: bool = False
    """The source is a library. It runs before each call of one of its functions."""


class Registered(NamedTuple):
    """A function of a library."""

    name: bytes
    description: bytes | None
    flags: list[bytes]
    callback: Any


class Program:
    """The interpreter. ``max_steps``: instructions that one script may take; ``max_memory``: bytes
    of its values; ``version``: of Redis. All are texts, as a process
    gets them."""

    def __init__(self, max_steps: str, max_memory: str, version: str) -> None:
        self._max_steps, self.max_memory = int(max_steps), int(max_memory)
        self._lua = lua51.LuaRuntime(
            encoding=None,
            attribute_filter=self._no_attributes,
            register_eval=False,
            register_builtins=False,
            unpack_returned_tuples=True,
            max_memory=0,
        )
        self._table = self._lua.table_from
        self._ask: AskNode = lambda words: b""
        self._room = 0
        """Bytes that the script may still put into its next message."""
        self._version = 2
        self._values: dict[bytes, bytes | None] = {}
        """Keys that are as they were when the script began, so that the node need not be asked."""
        self._random = Drand48()
        self._registered: dict[bytes, Registered] = {}
        """The functions of the library that runs, by their names in lower case."""
        null = self._lua.eval("newproxy()")  # a value of Python's would show its metatable
        functions: dict[str, Callable[..., Any]] = {
            "redis.call": self._call,
            "redis.pcall": self._pcall,
            "redis.setresp": self._set_resp,
            "redis.sha1hex": _sha1hex,
            "redis.log": self._log,
            "redis.error_reply": lambda *args: self._status(b"err", args),
            "redis.status_reply": lambda *args: self._status(b"ok", args),
            "redis.replicate_commands": lambda *args: True,
            "redis.set_repl": lambda *args: None,
            "redis.acl_check_cmd": self._may_call,
            "redis.breakpoint": lambda *args: False,
            "redis.debug": lambda *args: None,
            "redis.register_function": self._register,
            "math.random": self._random.between,
            "math.randomseed": self._random.seed,
            **libraries.functions(self._table, null),
        }
        named = {name.encode(): self._function(each) for name, each in functions.items()}
        constants = self._table(_CONSTANTS | _version(version))
        world = self._lua.execute(_WORLD.read_bytes(), self._table(named), constants, null)
        self._compile, self._run = world[b"compile"], world[b"run"]
        self._release = world[b"release"]
        self._complain, self._abandon = world[b"complain"], world[b"abandon"]
        self._compiled: dict[tuple[bytes, bytes], Any] = {}
        self._kept = 0
        self.broken = False
        """The script before ran out of memory: this process should end."""

    def __call__(self, request: bytes, ask: AskNode) -> bytes:
        """Run a ``Request``. Returns the reply. Behind a ``!`` comes an error after which nothing
        of the script may stay: it is no Lua, or took too much; this ``!`` is part of the result.
        Empty: ``ask`` has ended it."""
        asked = Request(*msgspec.msgpack.decode(request))
        self._ask, self._room, self._version = ask, self.max_memory, 2
        self._values = asked.values
        self._random.seed(asked.seed)
        lua = self._lua
        lua.set_max_memory(lua.get_memory_used() + self.max_memory)
        try:
            return self._result(asked)
        except (MemoryError, lua51.LuaMemoryError):
            self.broken = True
            return _exhausted(
                f"the script takes more than {self.max_memory} bytes (max_script_memory)"
            )
        except (lua51.LuaError, RecursionError) as error:  # by a metamethod of what it returned
            return _line(b"-", f"ERR {error}".encode())
        finally:
            lua.set_max_memory(0)
            # lupa frees a Lua value through the coroutine that passed it to Python, so the
            # coroutine must outlive the callbacks (https://github.com/scoder/lupa/issues/84).
            self._registered = {}
            self._release()
            if lua.get_memory_used() > _TIDY_BYTES + 8 * self._kept:
                lua.gccollect()

    def _result(self, asked: Request) -> bytes:
        place = b"@user_function" if asked.library else b"@user_script"
        chunk = self._chunk(asked.source, place)
        if isinstance(chunk, bytes):
            what = b"function" if asked.library else b"script (new function)"
            return b"!" + _line(b"-", b"ERR Error compiling %b: %b" % (what, chunk))
        if asked.keys is None and not asked.library:
            return _bulk(asked.name)
        lists = self._table(asked.keys or ()), self._table(asked.arguments)

        def function() -> Any:
            if asked.keys is None:  # loading a library calls none of its functions
                return None
            called = self._registered.get(asked.name.lower())
            return called and called.callback

        ended, value, line = self._run(
            chunk, place, *lists, self._max_steps, function if asked.library else None
        )
        if ended == b"abandoned":
            return b""
        if ended == b"steps":
            limit = f"{self._max_steps} steps (max_script_steps)"
            return _exhausted(f"the script takes more than {limit}")
        if ended == b"memory":
            raise MemoryError
        if asked.keys is None:
            if ended == b"failed":
                return b"!" + _line(b"-", b"ERR Error registering functions: " + _told(value))
            return msgspec.msgpack.encode([each[:-1] for each in self._registered.values()])
        if ended == b"failed":
            where = b" script: %b, on %b:%d." % (asked.name, place, line)
            return _line(b"-", _told(value) + where)
        return self._reply(value, asked.resp3, 0)

    def _chunk(self, source: bytes, place: bytes) -> Any:
        """The compiled script, or what is wrong with it. ``place``: its name in errors."""
        chunk = self._compiled.get((source, place))
        if chunk is None:
            chunk, fault = self._compile(source, place)
            if chunk is None:
                return fault
            if self._kept + len(source) > KEPT_BYTES:
                self._compiled.clear()
                self._kept = 0
            self._compiled[source, place] = chunk
            self._kept += len(source)
        return chunk

    def _function(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """What scripts call for ``function``: its complaints are errors of Lua."""

        def call(*arguments: Any) -> Any:
            try:
                return function(*arguments)
            except libraries.ComplaintError as complaint:
                value, placed = complaint.value, complaint.placed
            except (TypeError, ValueError, OverflowError):
                value, placed = b"bad argument", True
            except MemoryError:
                self._abandon(b"memory")
                value, placed = b"", False
            self._complain(self._table(value) if isinstance(value, dict) else value, placed)
            # Lua's collector frees the exception with this frame, and lupa crashes when that frees
            # a value of Lua's in turn.
            del arguments, value
            raise _FAILURE.with_traceback(None)

        return call

    def _no_attributes(self, *names: object) -> None:
        """Lua may call functions of Python, but see nothing behind them."""
        del names
        self._complain(b"attempt to index a userdata value", True)
        raise _FAILURE.with_traceback(None)

    def _take(self, size: int) -> None:
        """``MemoryError`` unless the script may send so many bytes more."""
        self._room -= size
        if self._room < 0:
            raise MemoryError

    # -- the table redis

    def _asked(self, words: Sequence[Any], only_rights: bool = False) -> bytes:
        """The reply to a command, or to the question whether it may be called."""
        if not words:
            return b"-ERR Please specify at least one argument for this redis lib call\r\n"
        texts: list[Any] = [1 if only_rights else self._version]
        for word in words:
            if isinstance(word, int | float) and not isinstance(word, bool):
                word = _digits(word)
            elif not isinstance(word, bytes):
                return b"-ERR Lua redis lib command arguments must be strings or integers\r\n"
            self._take(len(word))
            texts.append(word)
        gets = len(texts) == 3 and texts[1].upper() == b"GET" and not only_rights
        if gets and texts[2] in self._values:
            value, self._room = self._values[texts[2]], self.max_memory
            return b"_\r\n" if value is None and self._version == 3 else _bulk_or_null(value)
        self._values = {}  # the command may change them
        reply = self._ask(msgspec.msgpack.encode(texts))
        self._room = self.max_memory
        if not reply:
            self._abandon(b"abandoned")
        return reply or b"_\r\n"

    def _call(self, *words: Any) -> Any:
        reply = self._asked(words)
        if reply[:1] == b"-":
            raise libraries.ComplaintError({b"err": reply[1:-2]})
        return self._value(reply, 0)[0]

    def _may_call(self, *words: Any) -> bool:
        reply = self._asked(words, only_rights=True)
        if reply[:1] == b"-":
            raise libraries.ComplaintError({b"err": reply[1:-2]})
        return reply == b":1\r\n"

    def _pcall(self, *words: Any) -> Any:
        return self._value(self._asked(words), 0)[0]

    def _value(self, reply: bytes, at: int) -> tuple[Any, int]:
        """A part of a reply as scripts see it, and where it ends."""
        end = reply.index(b"\r\n", at)
        kind, head, at = reply[at : at + 1], reply[at + 1 : end], end + 2
        if head == b"-1" and kind in b"$*":
            return False, at
        if kind in b"$=":
            end = at + int(head)
            text, at = reply[at:end], end + 2
            if kind == b"$":
                return text, at
            typed = self._table({b"format": text[:3], b"string": text[4:]})
            return self._table({b"verbatim_string": typed}), at
        if kind == b":":
            return float(head), at
        if kind in b"*~%":
            values = []
            for _ in range(int(head) * (1 + (kind == b"%"))):
                value, at = self._value(reply, at)
                values.append(value)
            if kind == b"*":
                return self._table(values), at
            if kind == b"~":
                return self._table({b"set": self._table(dict.fromkeys(values, True))}), at
            pairs = dict(zip(values[::2], values[1::2], strict=True))
            return self._table({b"map": self._table(pairs)}), at
        if kind in _FIELDS:
            return self._table({_FIELDS[kind]: float(head) if kind == b"," else head}), at
        return head == b"t" if kind == b"#" else None, at

    def _set_resp(self, *args: Any) -> None:
        if len(args) != 1:
            raise libraries.ComplaintError(b"redis.setresp() requires one argument.")
        if args[0] not in (2, 3):
            raise libraries.ComplaintError(b"RESP version must be 2 or 3.")
        self._version = int(args[0])

    def _status(self, name: bytes, args: Sequence[Any]) -> Any:
        """``redis.status_reply`` and ``redis.error_reply``."""
        if len(args) != 1 or not isinstance(args[0], bytes):
            return self._table({b"err": b"ERR wrong number or type of arguments"})
        text = args[0]
        if name == b"err":
            text = text.removeprefix(b"-")
            text = text if b" " in text else b"ERR " + text
        return self._table({name: text})

    def _log(self, *args: Any) -> None:
        if len(args) < 2:
            raise libraries.ComplaintError(b"redis.log() requires two arguments or more.")
        if not isinstance(args[0], int | float):
            raise libraries.ComplaintError(b"First argument must be a number (log level).")
        if not 0 <= args[0] <= 3:
            raise libraries.ComplaintError(b"Invalid debug level.")
        words = [libraries.text("log", args, place) for place in range(2, len(args) + 1)]
        self._ask(msgspec.msgpack.encode([0, b"%d" % args[0], b" ".join(words)[:1024]]))

    def _register(self, *args: Any) -> None:
        """``redis.register_function``, with a name and a function, or with a table."""
        new = _named(args[0]) if len(args) == 1 else _positional(args)
        if not re.fullmatch(rb"\w+", new.name):
            raise _refused(
                "Library names can only contain letters, numbers, or underscores(_) and must be at"
                " least one character long"
            )
        if new.name.lower() in self._registered:
            raise _refused("Function already exists in the library")
        self._registered[new.name.lower()] = new

    # -- replies

    def _reply(self, value: Any, resp3: bool, depth: int) -> bytes:
        """The reply of a script that returns ``value``."""
        reply = self._of_table(value, resp3, depth) if libraries.is_table(value) else b""
        if isinstance(value, bytes):
            reply = _bulk(value)
        elif isinstance(value, bool) and resp3 and self._version == 3:
            reply = b"#t\r\n" if value else b"#f\r\n"
        elif value is True:
            reply = b":1\r\n"
        elif isinstance(value, int | float) and value is not False:
            reply = b":%d\r\n" % _whole(value)
        reply = reply or (b"_\r\n" if resp3 else b"$-1\r\n")
        self._take(len(reply) + _VALUE_BYTES)
        return reply

    def _of_table(self, table: Any, resp3: bool, depth: int) -> bytes:
        """The reply for a table. One field may name another type, such as ``double``."""
        if depth == libraries.MAX_DEPTH:
            return b"-ERR reached lua stack limit\r\n"
        for name, mark in ((b"err", b"-"), (b"ok", b"+")):
            if isinstance(text := table[name], bytes):
                return _line(mark, text)
        if isinstance(number := table[b"double"], int | float):
            digits = _digits(number)
            return b",%b\r\n" % digits if resp3 else _bulk(digits)
        if isinstance(big := table[b"big_number"], bytes):
            return _line(b"(", big) if resp3 else _bulk(big)
        if libraries.is_table(verbatim := table[b"verbatim_string"]):
            kind, text = verbatim[b"format"], verbatim[b"string"]
            if isinstance(kind, bytes) and isinstance(text, bytes):
                typed = b"%b:%b" % (kind[:3].ljust(3), text)
                return b"=%d\r\n%b\r\n" % (len(typed), typed) if resp3 else _bulk(text)
        mark, each = b"*", _sequence(table)
        if libraries.is_table(pairs := table[b"map"]):
            mark, each = b"%", (part for pair in pairs.items() for part in pair)
        elif libraries.is_table(members := table[b"set"]):
            mark, each = b"~", iter(members.keys())
        parts = [self._reply(value, resp3, depth + 1) for value in each]
        count = len(parts) // 2 if mark == b"%" and resp3 else len(parts)
        return b"%b%d\r\n%b" % (mark if resp3 else b"*", count, b"".join(parts))


_FAILURE: Final = Exception()
"""What Lua gets to see of an error; the script is given ``world.lua``'s ``complaint`` instead."""


class Drand48:
    """The random numbers of C's ``lrand48``, as in Redis: the same after the same seed."""

    def __init__(self) -> None:
        self.seed(0)

    def seed(self, number: float) -> None:
        """``math.randomseed``."""
        self._state = ((int(number) & 0xFFFFFFFF) << 16) + 0x330E

    def between(self, *limits: float) -> float:
        """``math.random``: of [0, 1), or a whole number from 1 or the first limit to the last."""
        self._state = (self._state * 0x5DEECE66D + 0xB) & (2**48 - 1)
        drawn = (self._state >> 17) % (2**31 - 1) / (2**31 - 1)
        if not limits:
            return drawn
        low, high = (int(each) for each in (1, *limits)[-2:])
        if low > high:
            raise libraries.placed(f"bad argument #{len(limits)} to 'random' (interval is empty)")
        return float(math.floor(drawn * (high - low + 1)) + low)


def _version(version: str) -> dict[bytes, object]:
    number = 0
    for part in version.split("."):
        number = number << 8 | int(part)
    return {b"REDIS_VERSION": version.encode(), b"REDIS_VERSION_NUM": number}


def _refused(why: str) -> Exception:
    return libraries.ComplaintError({b"err": b"ERR " + why.encode()})


def _positional(args: Sequence[Any]) -> Registered:
    if len(args) != 2:
        raise _refused("wrong number of arguments to redis.register_function")
    if not isinstance(args[0], bytes):
        raise _refused("first argument to redis.register_function must be a string")
    if lua51.lua_type(args[1]) != "function":
        raise _refused("second argument to redis.register_function must be a function")
    return Registered(args[0], None, [], args[1])


def _named(table: Any) -> Registered:
    if not libraries.is_table(table):
        raise _refused(
            "calling redis.register_function with a single argument is only applicable to Lua table"
            " (representing named arguments)."
        )
    given: dict[str, Any] = {}
    for key, value in table.items():
        name = key.lower().decode("latin-1") if isinstance(key, bytes) else ""
        if name not in _NAMED:
            raise _refused("unknown argument given to redis.register_function")
        if libraries.type_of(value) != _NAMED[name]:
            wanted = f"redis.register_function must be a {_NAMED[name]}"
            if name == "flags":
                raise _refused(f"flags argument to {wanted} representing function flags")
            raise _refused(f"{name} argument given to {wanted}")
        given[name] = value
    flags = [*_sequence(given["flags"])] if "flags" in given else []
    if not all(isinstance(flag, bytes) and flag.lower() in FLAGS for flag in flags):
        raise _refused("unknown flag given")
    for name in ("function_name", "callback"):
        if name not in given:
            raise _refused(f"redis.register_function must get a {name.replace('_', ' ')} argument")
    flags = [flag for flag in FLAGS if flag in map(bytes.lower, flags)]
    return Registered(given["function_name"], given.get("description"), flags, given["callback"])


def _digits(number: float) -> bytes:
    """A number as Redis 7.2 writes it: the fewest digits that mean the same."""
    if not math.isfinite(number):
        return b"%g" % number
    if abs(number) <= 2**62 and number == int(number):
        return b"%d" % number
    exact = Decimal(repr(float(number))).normalize()
    _, digits, power = exact.as_tuple()
    assert isinstance(power, int)
    plain = power < 8 if power >= 0 else power > -7 or abs(power + len(digits) - 1) < 4
    return format(exact, "f" if plain else "e").encode()


def _sha1hex(*args: Any) -> bytes:
    if len(args) != 1:
        raise libraries.ComplaintError(b"wrong number of arguments")
    return hashlib.sha1(libraries.text("sha1hex", args, 1)).hexdigest().encode()


def _sequence(table: Any) -> Iterator[Any]:
    """The values from 1 to the first that is missing."""
    place = 1
    while (value := table[place]) is not None:
        yield value
        place += 1


def _whole(number: float) -> int:
    """A number as a 64-bit integer, converted as C does it on most processors."""
    return int(number) if -(2.0**63) <= number < 2.0**63 else -(2**63)


def _bulk(value: bytes) -> bytes:
    return b"$%d\r\n%b\r\n" % (len(value), value)


def _bulk_or_null(value: bytes | None) -> bytes:
    return b"$-1\r\n" if value is None else _bulk(value)


def _line(mark: bytes, text: bytes) -> bytes:
    """A reply of one line; line breaks in ``text`` would end it early."""
    return mark + text.replace(b"\r", b" ").replace(b"\n", b" ") + b"\r\n"


def _exhausted(why: str) -> bytes:
    return f"!-ERR {why}; it was not applied\r\n".encode()


def _told(value: Any) -> bytes:
    """The text of the error with which a script has ended."""
    text = value[b"err"] if libraries.is_table(value) else value
    if not isinstance(text, bytes):
        text = b"the script's error is no text"
    return text if libraries.is_table(value) else b"ERR " + text


FLAGS: Final = (b"no-writes", b"allow-oom", b"allow-stale", b"no-cluster", b"allow-cross-slot-keys")
_NAMED: Final = {
    "function_name": "string",
    "description": "string",
    "callback": "function",
    "flags": "table",
}
"""The arguments of ``redis.register_function``, and their types."""
_FIELDS: Final = {b"+": b"ok", b"-": b"err", b",": b"double", b"(": b"big_number"}
"""Replies of one line that scripts see as a table with one field."""
_CONSTANTS: Final = {
    b"LOG_DEBUG": 0,
    b"LOG_VERBOSE": 1,
    b"LOG_NOTICE": 2,
    b"LOG_WARNING": 3,
    b"REPL_NONE": 0,
    b"REPL_AOF": 1,
    b"REPL_SLAVE": 2,
    b"REPL_REPLICA": 2,
    b"REPL_ALL": 3,
}


# -- the process


def _system_calls() -> tuple[int, dict[str, int]] | None:
    """The machine's number for seccomp, and those of the system calls that Python needs to run
    scripts; ``None``: not known here."""
    if sys.platform != "linux":
        return None
    names = "read write mmap mprotect munmap brk rt_sigreturn mremap madvise futex exit exit_group"
    numbers = {
        "x86_64": (0xC000003E, (0, 1, 9, 10, 11, 12, 15, 25, 28, 202, 60, 231)),
        "aarch64": (0xC00000B7, (63, 64, 222, 226, 215, 214, 139, 216, 233, 98, 93, 94)),
    }.get(platform.machine())
    return numbers and (numbers[0], dict(zip(names.split(), numbers[1], strict=True)))


def lock_up() -> None:
    """Have the kernel end this process at any system call but those for memory and for descriptors
    that are open already (seccomp), and when the node dies. ``OSError``: it cannot."""
    known = _system_calls()
    if known is None:
        return
    machine, calls = known
    load, jump_if_equal, end = 0x20, 0x15, 0x06  # instructions of BPF
    kill, allow = 0x80000000, 0x7FFF0000
    rules = [(load, 0, 0, 4), (jump_if_equal, 1, 0, machine), (end, 0, 0, kill), (load, 0, 0, 0)]
    for number in calls.values():
        rules += [(jump_if_equal, 0, 1, number), (end, 0, 0, allow)]
    rules.append((end, 0, 0, kill))
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *rule) for rule in rules))
    program = struct.pack("HxxxxxxP", len(rules), ctypes.addressof(code))
    set_death_signal, set_no_new_privileges, set_seccomp, filtered = 1, 38, 22, 2
    prctl = ctypes.CDLL(None, use_errno=True).prctl
    for call in (
        (set_death_signal, 9, 0, 0, 0),
        (set_no_new_privileges, 1, 0, 0, 0),
        (set_seccomp, filtered, ctypes.create_string_buffer(program), 0, 0),
    ):
        if prctl(*call):
            raise OSError(ctypes.get_errno(), "the kernel does not lock up processes")


def _receive() -> bytes:
    """The next message of the node, which sends one at a time. This process ends with it."""
    data = os.read(0, 65536)
    size = int.from_bytes(data[:4], "little") + 4
    while data and len(data) < size:
        more = os.read(0, max(65536, size - len(data)))
        data = data + more if more else b""
    if not data:
        os._exit(0)
    return data[4:]


def _send(kind: bytes, message: bytes) -> None:
    data = memoryview((len(message) + 1).to_bytes(4, "little") + kind + message)
    while data:
        data = data[os.write(0, data) :]


def _ask(words: bytes) -> bytes:
    _send(b"?", words)
    return _receive()


def main(arguments: Sequence[str]) -> None:
    """Run the scripts of a node, which is at the other end of descriptor 0. ``arguments``: those of
    ``Program``."""
    program, warning = Program(*arguments), ""
    most = _OTHER_BYTES + 6 * program.max_memory
    with contextlib.suppress(ValueError, OSError):  # not everywhere
        resource.setrlimit(resource.RLIMIT_AS, (most, most))
    try:
        lock_up()
    except OSError as error:
        warning = f"scripts run without the protection of seccomp: {error}"
    _send(b"!", warning.encode())
    while not program.broken:
        reply = program(_receive(), _ask)
        _send(b"." if program.broken else b"!", reply)


if __name__ == "__main__":
    main(sys.argv[1:])
