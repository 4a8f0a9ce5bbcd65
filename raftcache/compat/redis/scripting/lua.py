"""The Lua 5.1 interpreter for scripts, and the main program of the worker process.

Scripts see the Redis Lua API, with the same names and errors
(https://redis.io/docs/latest/develop/interact/programmability/lua-api/). No state carries over from
one script to the next.

An ``Interpreter`` runs in one of two places (see ``runner``):

- In the node's process, a watchdog (``native/compat/lua_watchdog.h``) and ``guards.lua`` keep each
  uninterruptible step short. A script that exceeds these limits raises ``IsolationRequiredError``.
- A worker process runs this file, and communicates with its node over a single socket (see
  ``runtime.subprocess_worker``). Before the first script arrives, a seccomp filter blocks access to
  everything else. This limits the damage from a vulnerability in Lua, such as CVE-2025-49844.

No script may crash the node's process or keep its event loop busy for more than 200 ms. Extend the
following argument whenever you add a function that scripts can call.

Mechanism
---------

Lua calls a hook at every function call and after every 8 instructions, or after every instruction
while the script has a string or a table's hash part of 128 KB or more. The hook suspends the script
if its time slice has ended. The event loop is therefore blocked for at most one *step* beyond the
time slice: up to 8 instructions, or one call of a function that is not written in Lua.

The watchdog (``raftcache/native/compat/lua_watchdog.h``) is the memory allocator of the Lua
interpreter. It limits every data structure that a step can traverse:

- Heap: 32 MB per script. An atomic phase of the garbage collector takes up to about 40 ms.
- String or array: 4 MB. A comparison takes up to about 40 ms, and any other pass less.
- Hash part of a table: 4,096 keys, which may all collide. A *table access* takes up to about 15 µs,
  and a rehash about 25 ms.
- Hash chain of strings: 1,024 strings, or 1 MB. A *string lookup*, which precedes the creation of
  any string, takes up to about 30 µs.
- Arguments of a call: 16,384 values, and 8 MB. Converting all of them takes up to about 40 ms.
- Values that a library function passes to Python: 8 MB, at 64 bytes or more per value. Freeing them
  takes up to about 50 ms.

The watchdog also ends a step that is still allocating memory after 25 ms. A script that reaches any
of these limits is rolled back and runs again in a worker, which the node can kill.

The remaining risk is a step that repeats an operation without allocating memory. Such a step must
be limited to a few passes over a string or array, a few thousand table accesses, and 1,024 string
lookups.

Bounds
------

- Arithmetic, comparison, ``#``, ``for``: At most 3 passes over a string.
- Indexing: One table access for each of at most 100 metatables, and one rehash.
- ``..``: 250 string lookups and one pass.
- Calls, varargs, table constructors: Linear in the arguments.
- Garbage collection: Incremental, except for the atomic phase. It searches the ``__mode`` string of
  every table with a metatable, so ``setmetatable`` is limited to 64 calls.
- Compiler: The hook runs after every 256 bytes of source.
- ``assert``, ``error``, ``getmetatable``, ``ipairs``, ``rawequal``, ``rawget``, ``rawset``,
  ``select``, ``tonumber``, ``tostring``, ``type``, ``math.*``: Linear in the arguments.
- ``next``, ``pairs``, ``table.getn``, ``table.maxn``: One pass over the array, and one table access
  per hash key.
- ``unpack``: 8,000 table accesses, for integers that fall into different chains.
- ``pcall``, ``xpcall``, ``table.foreach``, ``table.foreachi``, ``table.sort``: The hook runs at
  each call. ``table.sort`` always gets a comparison function.
- ``table.insert``, ``table.remove``: 262,144 moved elements.
- ``table.concat``: Runs in steps of 1,024 elements.
- ``string.byte``, ``char``, ``dump``, ``len``, ``lower``, ``reverse``, ``sub``, ``upper``: One
  pass, and one string lookup per 8 KB.
- ``string.rep``: 4 million repetitions.
- ``string.format``: 1,024 arguments.
- ``string.find``, ``match``, ``gmatch``, ``gsub``: 10 million comparisons, which ``guards.lua``
  derives from the pattern and the length of the subject. Patterns have at most 256 bytes, and
  ``gsub`` inserts at most 1,024 captures.
- ``cjson``, ``cmsgpack``, ``struct``, ``bit``, ``redis.*``, ``KEYS``, ``ARGV`` and replies: Each
  loop polls after a fixed number of values, and strings are passed to Lua 32 at a time.
  ``cjson.decode`` parses at most 256 KB. Commands are metered like those of clients.

Scripts cannot reach ``os``, ``io``, ``debug``, ``package`` or any Python object. ``load``,
``loadstring``, ``collectgarbage``, ``gcinfo``, ``newproxy`` and ``coroutine`` exist only in a
worker.

Several scripts
---------------

- If a script is suspended and the event-loop iteration has used up its time budget, no other script
  starts in that iteration. Delays from different scripts, pipelines and groups therefore do not
  accumulate.
- Scripts share only read-only tables and compiled code. If earlier scripts have left more than 4 MB
  of garbage or a long hash chain, it is collected incrementally before the next one starts.
- A message from a worker is no larger than a client's request, and a command in it has at most
  65,536 arguments. The node checks both before it decodes the message.

Crashes
-------

- The watchdog limits nested C calls to 100, which need about 1 MB of the thread's stack. The
  pattern matcher recurses once per item of a pattern, and nested tables are converted to a depth of
  60.
- Lua must not raise an error while Python code is on top of the stack, because its ``longjmp`` must
  not cross that code. The watchdog therefore never fails an allocation while Python code runs. The
  garbage collector may also call a finalizer at such a time. To keep that call from failing, the
  sandbox keeps userdata alive, and the watchdog keeps the call depth well below Lua's own limits.
- ``tests/support/lua/hostile.py`` has a trigger for each published vulnerability of Lua 5.1 and of
  Redis's libraries. They do not work in the node's process, because they need bytecode, finalizers,
  a chosen chunk name, C libraries that raftcache does not use, or arguments that ``sandbox.lua``
  checks. A function that could trigger CVE-2014-5461 runs only in a worker.

The watchdog and the guards do not apply in a worker. A script can crash one, for example with a
deeply recursive pattern. Only that script fails, and the node starts another worker.

``python -m tests.support.lua.stalls`` reports the longest steps, in CPU time, of the known hostile
scripts. With the arguments ``0 30000``, it runs the generated scripts of that range of seeds
instead, which takes about 5 minutes.
"""

# To minimize the attack surface, the worker loads only ``lua_libraries`` and the C extension.

import contextlib
import ctypes
import hashlib
import importlib.util
import io
import math
import os
import platform
import resource
import struct
import sys
import time
from collections.abc import Callable, Generator, Sequence
from decimal import Decimal
from functools import partial
from itertools import chain, islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple, NoReturn

import msgspec
from lupa import lua51


def _load_module(name: str, path: str | Path) -> Any:
    """Load a module from a file, without importing its package."""
    spec = importlib.util.spec_from_file_location(name, path)
    assert spec is not None and spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


if TYPE_CHECKING or __package__:
    from raftcache.compat.redis.scripting import lua_libraries as libraries
else:
    libraries = _load_module("lua_libraries", Path(__file__).with_name("lua_libraries.py"))

_SANDBOX: Final = Path(__file__).with_name("sandbox.lua").read_bytes()
_GUARDS: Final = Path(__file__).with_name("guards.lua").read_bytes()

COMPILED_CACHE_BYTES: Final = 1024 * 1024
"""Maximum total source size of the cached compiled scripts."""
CALL_STEPS: Final = 100
"""Number of steps that one ``redis.call`` counts toward ``max_script_steps``."""
_CALLBACK_STEPS: Final = 20
IN_PROCESS_MEMORY_BYTES: Final = 32 * 1024 * 1024
"""A script that needs more is restarted in a worker, to bound garbage collection pauses."""
GROWTH_BYTES: Final = 8 * 1024 * 1024
"""Memory that an in-process script may allocate beyond what it has reported to its node."""
_IN_PROCESS_STRING_BYTES: Final = 4 * 1024 * 1024
_IN_PROCESS_ELEMENTS: Final = 2**18
"""These repeat the watchdog's limits, which it cannot enforce while Python code runs."""
_IN_PROCESS_RESERVED_BYTES: Final = 8 * 1024 * 1024
"""Limits the memory of one Python callback, because freeing it cannot be interrupted."""
_CHUNK_VALUES: Final = libraries.IN_PROCESS_VALUES
_POLL_STEPS: Final = 10_000
_POLL_INTERVAL_S: Final = 0.002
_REPORT_INTERVAL_S: Final = 0.05
"""Interval at which the node checks the time limit of a running script (see ``POLL``)."""
MAX_COMMAND_ARGUMENTS: Final = 2**16
"""Maximum number of arguments of one ``redis.call``. ``unpack`` returns fewer than 8,000."""
_PYTHON_BYTES: Final = 512 * 1024 * 1024
"""Address space allowed for the Python interpreter itself."""
_GC_THRESHOLD_BYTES: Final = 4 * 1024 * 1024
"""Lua memory usage above which a worker collects garbage as soon as a script has finished."""
_TRIM_THRESHOLD_BYTES: Final = 8 * 1024 * 1024
"""A garbage collection that frees more returns it to the operating system."""
MEMORY_LIMIT: Final = "its memory limit"
"""The start of that ``ScriptLimitError``."""
_MIN_READ_BYTES: Final = 448
"""Size of a worker's first read of a message, which Python's small-object allocator can serve.

``os.read`` shrinks its buffer to fit the data, so a larger one would fragment the ``malloc`` heap.
"""

# Values of a `CallNode`'s `version` that request something other than a command.
POLL = -1
LOG = 0
ACL_CHECK = 1

CallNode = Callable[[int, list[bytes]], bytes]
"""A script's callback to the node, which takes a ``version`` and a command and returns RESP.

Versions 2 and 3 run the command, ``ACL_CHECK`` checks its permissions, and ``POLL`` checks the
limits on time and memory, given the bytes that Lua uses. An exception aborts the script, unless
``Environment.error_reply`` converts it.
"""

_malloc_trim: Final = getattr(ctypes.CDLL(None), "malloc_trim", lambda padding: 0)

# The first byte of a worker's message. The worker exits after `LAST_RESULT`.
QUERY = b"?"
RESULT = b"!"
LAST_RESULT = b"."

# The second byte of a result. The first three types precede a reply or an error text.
REPLY = b"R"
COMPILE_ERROR = b"C"
LIMIT_ERROR = b"L"
TOO_LARGE = b"T"
ABORTED = b"A"


class ScriptCompileError(Exception):
    """A script has a syntax error. The argument is the error text."""


class ScriptLimitError(Exception):
    """A script exceeded a limit. The argument names the limit and its value."""


class IsolationRequiredError(Exception):
    """A script cannot continue in the node's process, and must be run again in a worker."""


class _CallbackError(Exception):
    """The exception with which a failed Python callback unwinds into Lua (see ``_FAILURE``)."""


_FAILURE: Final = _CallbackError()
"""What failed callbacks raise into Lua. ``sandbox.lua`` replaces it with the real error."""


class ScriptLimits(NamedTuple):
    """The values of ``max_script_steps`` and ``max_script_memory``."""

    steps: int
    memory_bytes: int


class Environment(NamedTuple):
    """The services that an interpreter needs from the process in which it runs."""

    clock: Callable[[], float] | None
    """The monotonic clock, or None in the simulator, where only steps are counted."""
    checkpoint: Callable[[], object]
    """Called every few milliseconds. It may suspend the script, or abort it with an exception."""
    seed: Callable[[], int]
    """Returns the seed for a script that calls ``math.random``."""
    log: Callable[[int, bytes], object]
    error_reply: Callable[[BaseException], bytes | None]
    """Converts a command's exception to a RESP error, if scripts may catch it."""
    exit_on_memory_error: Callable[[ScriptLimitError], object] | None = None
    """Reports the error and ends the process.

    If the allocation failed in a callback, the thread still holds the GIL, so Python would abort
    when Lua returns.
    """


class Interpreter:
    """A sandboxed Lua state, which runs one script at a time and reports Redis ``version``.

    ``in_process`` requires the C ``extension``, and raises ``OSError`` if the watchdog does not
    support this build of Lua.
    """

    def __init__(
        self,
        limits: ScriptLimits,
        version: str,
        environment: Environment,
        extension: Any,
        *,
        in_process: bool,
    ) -> None:
        self._limits = limits
        self._environment = environment
        self._clock: Callable[[], float] = environment.clock or float
        self._lua = lua = lua51.LuaRuntime(
            encoding=None,
            attribute_filter=_deny_attribute,
            register_eval=False,
            register_builtins=False,
            unpack_returned_tuples=True,
            max_memory=None if in_process else 0,
        )
        self._table = lua.table_from
        self._watchdog: Any = None
        self._bridge: Any = None
        self.max_memory = limits.memory_bytes
        """The limit for the next script, which the owner may change."""
        text = lua.execute("thread = coroutine.create(function() end) return tostring(thread)")
        state = lua51.__file__, int(text.removeprefix(b"thread: "), 16)
        if in_process:
            self.max_memory = min(limits.memory_bytes, IN_PROCESS_MEMORY_BYTES)
            self._watchdog = extension.LuaWatchdog(*state, environment.clock is not None)
            self._bridge = extension.LuaBridge(*state, self._watchdog)
        if extension is not None:
            with contextlib.suppress(OSError):
                extension.LuaWatchdog.define_dispatch(*state)
        self.retired = False
        """Whether a worker's interpreter must be replaced before another script runs."""
        self._compiled: dict[bytes, Any] = {}
        self._cached_bytes = 0

        self._call_node: CallNode | None = None
        """The executor of the running script's commands, or None if no script is running."""
        self._abort: BaseException | None = None
        """The reason why the running script must stop, if any."""
        self._pending_error: bytes | dict[bytes, bytes] | None = None
        """The real error behind the latest ``_FAILURE``."""
        self._needs_reset = False
        """Whether the script has changed state that the next one must not see."""
        self._resp_version, self._resp3 = 2, False
        """The RESP version of the script's commands, and whether the client uses RESP3."""
        self._steps = 0
        self._poll_at_steps = _POLL_STEPS
        self._poll_at = 0.0
        self._report_at = 0.0
        self._reserved = self._retained = 0
        """Bytes that Python holds until the callback returns, and until the script ends."""
        self._reply: list[bytes] = []
        self._pushed: list[Any] = []
        self._pushed_bytes = 0
        self._random: Drand48 | None = None

        self.null = lua.eval("newproxy()")  # a Python object would expose its metatable
        self._json = [libraries.Json(self)]
        """The settings of ``cjson``, followed by those of each ``cjson.new`` instance."""
        constants = {
            b"redis": self._table(_CONSTANTS | _version_constants(version)),
            b"cjson": self._table(libraries.JSON_CONSTANTS),
            b"cmsgpack": self._table(libraries.MSGPACK_CONSTANTS),
            b"max_depth": libraries.MAX_DEPTH,
        }
        sandbox = lua.execute(
            _SANDBOX,
            self._table({name.encode(): each for name, each in self._callbacks().items()}),
            self._table(constants),
            self.null,
            lua.execute(_GUARDS) if in_process else None,
        )
        self._sandbox: dict[str, Any] = {name.decode(): each for name, each in sandbox.items()}
        self._run_inline = self._sandbox["run_inline"]
        if in_process:
            lua.execute("attach_watchdog()")
        lua.execute("debug = nil")  # otherwise lupa builds a traceback for each error
        lua.gccollect()  # leaves no finalizers to run during a script

    def _callbacks(self) -> dict[str, Callable[..., Any]]:
        """Return the Python functions that Lua calls, by their Lua names."""
        functions: dict[str, Callable[..., Any]] = {
            "redis.call": partial(self._call_command, True, None),
            "redis.pcall": partial(self._call_command, False, None),
            "redis.acl_check_cmd": partial(self._call_command, True, ACL_CHECK),
            "redis.setresp": self._set_resp,
            "redis.sha1hex": self._sha1hex,
            "redis.log": self._log,
            "redis.error_reply": lambda *args: self._status(b"err", args),
            "redis.status_reply": lambda *args: self._status(b"ok", args),
            "redis.replicate_commands": lambda *args: True,
            "redis.set_repl": lambda *args: None,
            "redis.breakpoint": lambda *args: False,
            "redis.debug": lambda *args: None,
            "math.random": lambda *args: self._generator().random(args),
            "math.randomseed": lambda *args: self._generator().reseed(args),
            "node.caught": self._caught,
            "node.push": self._push,
            "node.emit": self._emit,
            "node.isolate": self._isolate,
            "node.out_of_memory": self._out_of_memory,
            "node.retire": partial(setattr, self, "retired", True),
            "node.new_json": self._new_json,
            "node.call_json": lambda index, name, *args: self._call_json(
                index, name.decode(), *args
            ),
            **{f"cjson.{name}": partial(self._call_json, 0, name) for name in libraries.JSON_NAMES},
            **libraries.functions(self),
        }
        callbacks: dict[str, Callable[..., Any]]
        callbacks = {name: self._wrap_callback(each) for name, each in functions.items()} | {
            "node.poll": self._on_hook,
            "node.fail": partial(_finished_generator().throw, _FAILURE),
            "node.call_pushed": lambda name: callbacks[name.decode()](*self._pushed),
        }
        return callbacks

    # -- running

    def run(
        self,
        source: bytes,
        name: bytes,
        keys: Sequence[bytes] | None,
        args: Sequence[bytes],
        resp3: bool,
        call_node: CallNode,
    ) -> bytes:
        """Run a script, and return its RESP reply.

        Args:
            name: The script's SHA-1.
            keys: The script's ``KEYS``, or None to only compile the source and return ``name``.

        Raises:
            ScriptCompileError, ScriptLimitError, IsolationRequiredError: See these classes.
            BaseException: Whatever ``call_node`` or ``Environment.checkpoint`` has raised.
        """
        watchdog = self._watchdog
        if watchdog is None:
            self._lua.set_max_memory(self._lua.get_memory_used() + self.max_memory)
        else:
            self.collect_garbage()  # a canceled script leaves some
            watchdog.arm(self.max_memory)
            self._bridge.begin(call_node, self._on_command_error, resp3)
        self._call_node = call_node
        self._resp3 = resp3
        self._steps = 0
        self._poll_at_steps = _POLL_STEPS
        try:
            try:
                chunk = self._compiled.get(source) or self._compile(source)
                if keys is None:
                    return _bulk(name)
                if watchdog is not None and len(keys) + len(args) <= _CHUNK_VALUES:
                    result = self._run_inline(chunk, len(keys), *keys, *args)
                else:
                    run = self._sandbox["run"]
                    result = run(chunk, self._arguments(keys), self._arguments(args))
                if watchdog is not None and watchdog.exceeded:
                    raise MemoryError
                if self._abort is None:
                    return self._to_resp(result, name)
            except MemoryError, lua51.LuaError, _CallbackError:
                # The sandbox catches the script's errors, so Lua has run out of memory or stack.
                self._abort = self._abort or self._memory_error()
            self._needs_reset = True
            raise self._abort
        finally:
            self._call_node = None
            if watchdog is None:
                self._lua.set_max_memory(0)
            else:
                watchdog.armed = False
                self._bridge.end()
            if self._needs_reset:
                self._reset()

    def _arguments(self, values: Sequence[bytes]) -> Any:
        """Convert ``KEYS`` or ``ARGV`` without the limit: outside a protected call, Lua panics."""
        if self._watchdog is not None:
            return self.array(values)
        limit = self._lua.get_max_memory()
        self._lua.set_max_memory(0)
        table = self.array(values)
        if self._used_bytes() > limit:
            raise MemoryError
        self._lua.set_max_memory(limit)
        return table

    def _reset(self) -> None:
        self._needs_reset = False
        self._abort = self._pending_error = self._random = None
        self._resp_version = 2
        self._retained = 0
        self._reply = []
        self._pushed = []
        self._json = [libraries.Json(self)]
        # The latest traceback refers to the caller's frames. lupa also keeps it, until the
        # sandbox's ``reset`` raises ``_FAILURE`` without any frames.
        _FAILURE.__traceback__ = _FAILURE.__context__ = None
        if not self.retired:
            self._sandbox["reset"]()

    def collect_garbage(self) -> None:
        """Free the memory of finished scripts, if there is much of it."""
        watchdog = self._watchdog
        if watchdog is not None and not watchdog.needs_collection:
            return
        before = self._used_bytes()
        if watchdog is not None:
            for _ in range(2):  # the cycle in progress may have marked objects that have died since
                while not self._sandbox["collect_step"]():
                    self._environment.checkpoint()
            watchdog.note_collection()
        elif before > _GC_THRESHOLD_BYTES + 8 * self._cached_bytes:
            self._lua.gccollect()
        if before - self._used_bytes() > _TRIM_THRESHOLD_BYTES:
            _malloc_trim(0)

    def _used_bytes(self) -> int:
        used: int = self._lua.get_memory_used() if self._watchdog is None else self._watchdog.used
        return used

    def _compile(self, source: bytes) -> Any:
        """Compile a script, and add the result to the cache."""
        chunk, message = self._sandbox["compile"](source)
        if chunk is None:
            raise ScriptCompileError(b"ERR Error compiling script (new function): " + message)
        if self._watchdog is not None and b"..." in source:
            bytecode = self._sandbox["dump"](chunk)[12:]  # without the header
            if _overflows_stack(io.BytesIO(bytecode), self.spend):
                raise IsolationRequiredError
        if self._cached_bytes + len(source) > COMPILED_CACHE_BYTES:
            self._compiled.clear()
            self._cached_bytes = 0
        self._compiled[source] = chunk
        self._cached_bytes += len(source) + 256
        return chunk

    # -- limits

    def spend(self, steps: int) -> None:
        """Count work toward ``max_script_steps``, and let the event loop run periodically."""
        self._steps += steps
        if self._steps > self._poll_at_steps or self._clock() > self._poll_at:
            self._poll()

    def reserve(self, size: int) -> None:
        """Count ``size`` bytes toward the script's memory limit until the callback returns."""
        self._reserved += size
        self.check_size(self._reserved, _IN_PROCESS_RESERVED_BYTES)
        if self._reserved > self.max_memory:
            raise MemoryError

    def _retain(self, size: int) -> None:
        """Count ``size`` bytes toward the script's memory limit until the script ends."""
        self._needs_reset = True
        self._retained += size
        if self._retained > self.max_memory:
            raise MemoryError

    def check_size(self, size: int, limit: int) -> None:
        """Move an in-process script to a worker if ``size`` exceeds ``limit``."""
        if size > limit and self._watchdog is not None:
            raise IsolationRequiredError

    def _poll(self) -> None:
        """Let the event loop run, and check the script's limits."""
        limits = self._limits
        watchdog = self._watchdog
        environment = self._environment
        environment.checkpoint()
        if watchdog is not None and watchdog.exceeded:
            raise MemoryError
        if self._steps + (watchdog.steps if watchdog else 0) > limits.steps:
            raise ScriptLimitError(f"max_script_steps ({limits.steps})")
        if environment.clock is None or self._clock() > self._report_at:
            # The simulator shares workers between runs, so their garbage is not deterministic.
            used = 0 if environment.clock is None else self._used_bytes() + self._retained
            self._call_node(POLL, [b"%d" % used])  # type: ignore[misc]
            self._report_at = self._clock() + _REPORT_INTERVAL_S
            if watchdog is not None:
                self._allow_growth(watchdog)
        self._poll_at_steps = self._steps + _POLL_STEPS
        self._poll_at = self._clock() + _POLL_INTERVAL_S

    def _allow_growth(self, watchdog: Any) -> None:
        """Raise a low ``max_memory``, now that the pool has accepted what the script uses."""
        ceiling = min(self._limits.memory_bytes, IN_PROCESS_MEMORY_BYTES)
        unused = watchdog.limit - watchdog.used - self._retained
        extra = min(GROWTH_BYTES - unused, ceiling - self.max_memory)
        if extra > 0:
            self.max_memory += extra
            watchdog.limit += extra

    def _memory_error(self) -> Exception:
        """Return the exception for a script that is out of memory. A worker process exits."""
        if self._watchdog is not None:
            return IsolationRequiredError()
        self.retired = True  # Lua's longjmp may have crossed Python's frames
        error = ScriptLimitError(
            f"{MEMORY_LIMIT} ({self.max_memory} bytes), which follows max_memory_clients"
        )
        if self._environment.exit_on_memory_error is not None:
            self._environment.exit_on_memory_error(error)
        return error

    def _isolate(self) -> NoReturn:
        raise IsolationRequiredError

    def _out_of_memory(self) -> NoReturn:
        raise MemoryError

    # -- callbacks

    def _wrap_callback(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap ``function`` for use from Lua, converting its exceptions to Lua errors."""

        def call(*args: Any) -> Any:
            try:
                if self._abort is None:
                    self._reserved = 0
                    self.spend(_CALLBACK_STEPS)
                    return function(*args)
            except TypeError, ValueError, OverflowError, RecursionError:
                self._record(libraries.located_error("bad argument"))
            except BaseException as error:
                self._record(error)
            del args  # the traceback outlives the coroutine to which these values belong
            raise _FAILURE.with_traceback(None)

        return call

    def _push(self, position: int, *args: Any) -> None:
        """Collect a chunk of a long argument list, starting at the 1-based ``position``."""
        size = sum(len(arg) for arg in args if type(arg) is bytes)
        self._pushed_bytes = size if position == 1 else self._pushed_bytes + size
        self.reserve(self._pushed_bytes)
        self._pushed[position - 1 :] = args
        self._needs_reset = True
        self.spend(10 * len(args))

    def _on_hook(self, steps: int) -> None:
        """Handle Lua's count hook. ``steps`` excludes those that the watchdog has counted."""
        if self._call_node is None:
            return
        try:
            if self._abort is None:
                self._steps += steps
                self._poll()
                return
        except BaseException as error:
            self._record(error)
        raise _FAILURE.with_traceback(None)

    def _record(self, error: BaseException) -> None:
        """Store a callback's exception, as a Lua error or as the reason to abort the script."""
        self._needs_reset = True
        if isinstance(error, libraries.LuaLibraryError):
            self._pending_error = error.value
            if error.with_location:
                with contextlib.suppress(lua51.LuaError, _CallbackError):
                    self._pending_error = self._sandbox["where"]() + error.value
        elif self._abort is None:
            in_lua = isinstance(error, MemoryError | lua51.LuaError | _CallbackError)
            self._abort = self._memory_error() if in_lua else error

    def _caught(self, from_python: bool) -> Any:
        """Return the real error if Lua has caught ``_FAILURE``."""
        self._needs_reset = True
        if not from_python:
            return None
        error, self._pending_error = self._pending_error, None
        if error is None:  # lupa ran out of memory while converting the arguments
            raise MemoryError
        return self._table(error) if isinstance(error, dict) else error

    def array(self, values: Sequence[Any]) -> Any:
        """Convert a list to a Lua table."""
        if len(values) <= _CHUNK_VALUES or self._watchdog is None:
            self.spend(10 + 10 * len(values))
            return self._table(values)
        self.check_size(len(values), _IN_PROCESS_ELEMENTS)
        table = self._table(())
        append = self._sandbox["append"]
        for start in range(0, len(values), _CHUNK_VALUES):
            append(table, start, *values[start : start + _CHUNK_VALUES])
        return table

    def mapping(self, fields: dict[Any, Any]) -> Any:
        """Convert a dictionary to a Lua table."""
        if len(fields) <= _CHUNK_VALUES or self._watchdog is None:
            self.spend(10 + 20 * len(fields))
            return self._table(fields)
        self.check_size(len(fields), libraries.IN_PROCESS_FIELDS)
        table = self._table(())
        assign = self._sandbox["assign"]
        parts = chain.from_iterable(fields.items())
        while chunk := tuple(islice(parts, _CHUNK_VALUES)):
            assign(table, *chunk)
        return table

    # -- the ``redis`` table

    # native="bridge_call bridge_pcall"
    def _call_command(self, raises: bool, version: int | None, *args: Any) -> Any:
        """Implement ``redis.call``, ``redis.pcall`` and ``redis.acl_check_cmd``."""
        assert self._call_node is not None
        command = [*args]
        reply = _format_arguments(command) if args else _NO_ARGUMENTS
        try:
            reply = reply or self._call_node(version or self._resp_version, command)
        except Exception as error:
            reply = self._on_command_error(error) or b""
            if not reply:
                raise
        self.spend(CALL_STEPS - _CALLBACK_STEPS + len(reply) // 64)
        if raises and reply.startswith(b"-"):
            raise libraries.LuaLibraryError({b"err": reply[1:-2]})
        self.check_size(len(reply), 2 * _IN_PROCESS_STRING_BYTES)
        return reply == b":1\r\n" if version else self._to_lua(reply, 0)[0]

    def _on_command_error(self, error: BaseException) -> bytes | None:
        """Return the error reply for an exception from a ``CallNode``, or abort the script."""
        reply = self._environment.error_reply(error)
        if reply is None:
            self._abort = self._abort or error
            self._needs_reset = True
        return reply

    # native="bridge_push_reply"
    def _to_lua(self, reply: bytes, offset: int) -> tuple[Any, int]:
        """Convert the RESP value at ``offset`` to Lua, and return it with the next offset."""
        end = reply.index(b"\r\n", offset)
        kind = reply[offset : offset + 1]
        head = reply[offset + 1 : end]
        offset = end + 2
        if head == b"-1" and kind in b"$*":
            return False, offset
        if kind in b"$=":
            end = offset + int(head)
            text = reply[offset:end]
            offset = end + 2
            if kind == b"$":
                return text, offset
            typed = self._table({b"format": text[:3], b"string": text[4:]})
            return self._table({b"verbatim_string": typed}), offset
        if kind == b":":
            return float(head), offset
        if kind in b"*~%":
            values: list[Any] = []
            find = reply.index
            count = int(head) * (1 + (kind == b"%"))
            self.check_size(count, _IN_PROCESS_ELEMENTS)
            for index in range(count):
                if index & 255 == 255:
                    self.spend(256)
                if reply[offset] == 36 and reply[offset + 1] != 45:  # "$", and not "$-1"
                    start = find(b"\n", offset) + 1
                    end = start + int(reply[offset + 1 : start])
                    value = reply[start:end]
                    offset = end + 2
                else:
                    value, offset = self._to_lua(reply, offset)
                values.append(value)
            if kind == b"*":
                return self.array(values), offset
            if kind == b"~":
                return self._table({b"set": self.mapping(dict.fromkeys(values, True))}), offset
            pairs = dict(zip(values[::2], values[1::2], strict=True))
            return self._table({b"map": self.mapping(pairs)}), offset
        if kind in _FIELDS:
            return self._table({_FIELDS[kind]: float(head) if kind == b"," else head}), offset
        return head == b"t" if kind == b"#" else None, offset

    def _set_resp(self, *args: Any) -> None:
        if len(args) != 1:
            raise libraries.LuaLibraryError(b"redis.setresp() requires one argument.")
        if args[0] not in (2, 3):
            raise libraries.LuaLibraryError(b"RESP version must be 2 or 3.")
        self._resp_version = int(args[0])
        self._needs_reset = True
        if self._bridge is not None:
            self._bridge.script_resp3 = args[0] == 3

    def _status(self, name: bytes, args: Sequence[Any]) -> Any:
        """Implement ``redis.status_reply`` and ``redis.error_reply``."""
        if len(args) != 1 or not isinstance(args[0], bytes):
            return self._table({b"err": b"ERR wrong number or type of arguments"})
        text = args[0]
        if name == b"err":
            text = text.removeprefix(b"-")
            text = text if b" " in text else b"ERR " + text
        return self._table({name: text})

    def _log(self, *args: Any) -> None:
        if len(args) < 2:
            raise libraries.LuaLibraryError(b"redis.log() requires two arguments or more.")
        if not isinstance(args[0], int | float):
            raise libraries.LuaLibraryError(b"First argument must be a number (log level).")
        if not 0 <= args[0] <= 3:
            raise libraries.LuaLibraryError(b"Invalid debug level.")
        arguments = [
            libraries.string_argument("log", args, position) for position in range(2, len(args) + 1)
        ]
        self.spend(CALL_STEPS + len(args))
        self._environment.log(int(args[0]), b" ".join(arguments)[:1024])

    def _sha1hex(self, *args: Any) -> bytes:
        if len(args) != 1:
            raise libraries.LuaLibraryError(b"wrong number of arguments")
        data = libraries.string_argument("sha1hex", args, 1)
        self.spend(len(data) // 4)
        return hashlib.sha1(data).hexdigest().encode()

    # -- other libraries

    def _generator(self) -> Drand48:
        """Return the script's random number generator, which is seeded on first use."""
        if self._random is None:
            self._random = Drand48(self._environment.seed())
            self._needs_reset = True
        return self._random

    def _new_json(self) -> int:
        """Create the settings for a ``cjson`` instance (``cjson.new``), and return their index."""
        self._retain(1024)
        self._json.append(libraries.Json(self))
        return len(self._json) - 1

    def _call_json(self, index: int, name: str, *args: Any) -> Any:
        json = self._json[index]
        if name == "encode":
            return json.encode(args)
        if name == "decode":
            return json.decode(args)
        self._needs_reset = True
        return json.configure(name, args)

    # -- replies

    def _to_resp(self, result: Any, name: bytes) -> bytes:
        """Convert the result of ``run`` in ``sandbox.lua`` to a RESP reply."""
        if type(result) is int and -(2**63) <= result < 2**63:
            return b":%d\r\n" % result
        if result is None:
            return b"_\r\n" if self._resp3 else b"$-1\r\n"
        if type(result) is not tuple:
            return self._encode_tokens((result,))
        if result[1] == b"=":
            encoded: bytes = result[2]
            return encoded
        if result[1] == b"!":
            return _line(b"-", b"%b script: %b, on @user_script:%d." % (result[2], name, result[3]))
        last = self._encode_tokens(result[2:])
        return b"".join([*self._reply, last]) if self._reply else last

    def _emit(self, *tokens: Any) -> None:
        """Encode the next chunk of a script's long reply, which Lua passes as a list of tokens."""
        data = self._encode_tokens(tokens)
        self._retain(len(data))
        self._reply.append(data)

    # native="bridge_encode_reply"
    def _encode_tokens(self, tokens: Sequence[Any]) -> bytes:
        """Encode a part of a reply. ``sandbox.lua`` describes the tokens."""
        parts = []
        resp3 = self._resp3
        remaining = iter(tokens)
        for token in remaining:
            kind = type(token)
            if kind is bytes:
                parts.append(b"$%d\r\n%b\r\n" % (len(token), token))
            elif token is None:
                parts.append(_encode_typed(next(remaining), next(remaining), resp3))
            elif kind is not bool:
                # Out of range, a C cast gives the lowest integer on most processors.
                parts.append(b":%d\r\n" % (token if -(2**63) <= token < 2**63 else -(2**63)))
            elif resp3 and self._resp_version == 3:
                parts.append(b"#t\r\n" if token else b"#f\r\n")
            else:
                parts.append(b":1\r\n" if token else _encode_typed(b"_", 0, resp3))
        return b"".join(parts)


def _encode_typed(marker: bytes, value: Any, resp3: bool) -> bytes:
    """Encode a value, or the header of an aggregate, of the RESP3 type ``marker``."""
    if marker in b"*~%":
        if resp3:
            return b"%b%d\r\n" % (marker, value)
        return b"*%d\r\n" % (2 * value if marker == b"%" else value)
    if marker == b"_":
        return b"_\r\n" if resp3 else b"$-1\r\n"
    if marker == b"=":
        return b"=%d\r\n%b\r\n" % (len(value), value) if resp3 else _bulk(value[4:])
    if marker == b",":
        value = _format_number(value)
    return _line(marker, value) if resp3 or marker in b"+-" else _bulk(value)


def _deny_attribute(*names: object) -> NoReturn:
    """Deny attribute access. Lua may call Python functions, but must not inspect them."""
    del names
    raise _FAILURE.with_traceback(None)


def _finished_generator() -> Generator[None]:
    """Return a generator whose ``throw`` raises an exception without adding a frame to it."""
    generator = (None for _ in range(0))
    generator.close()
    return generator


def _overflows_stack(bytecode: io.BytesIO, spend: Callable[[int], None]) -> bool:
    """Return whether Lua bytecode contains a variadic function with more than 3 named parameters.

    Lua 5.1 can write past its stack when such a function gets too few arguments (CVE-2014-5461).
    """

    def take(size: int) -> int:
        return int.from_bytes(bytecode.read(size), sys.byteorder)

    spend(100)
    skip = bytecode.read
    skip(take(8) + 9)  # source, first and last line, number of upvalues
    parameters, variadic, _ = skip(3)
    if variadic and parameters > 3:
        return True
    skip(4 * take(4))  # instructions
    for _ in range(take(4)):  # constants: nil, boolean, number or string
        kind = take(1)
        skip(take(8) if kind == 4 else {0: 0, 1: 1, 3: 8}[kind])
    if any(_overflows_stack(bytecode, spend) for _ in range(take(4))):
        return True
    skip(4 * take(4))  # line numbers
    for _ in range(take(4)):  # local variables
        skip(take(8) + 8)
    for _ in range(take(4)):  # upvalues
        skip(take(8))
    return False


class Drand48:
    """The ``lrand48`` generator, which gives the same sequence as Redis for the same seed."""

    def __init__(self, seed: int) -> None:
        self.reseed((seed,))

    def reseed(self, args: Sequence[Any]) -> None:
        """Implement ``math.randomseed``."""
        seed = int(libraries.number_argument("randomseed", args, 1))
        self._state = ((seed & 0xFFFFFFFF) << 16) + 0x330E

    def random(self, args: Sequence[Any]) -> float:
        """Implement ``math.random``: a float in [0, 1), or an integer in [1, m] or [m, n]."""
        self._state = (self._state * 0x5DEECE66D + 0xB) & (2**48 - 1)
        drawn = (self._state >> 17) % (2**31 - 1) / (2**31 - 1)
        if not args:
            return drawn
        if len(args) > 2:
            raise libraries.located_error("wrong number of arguments")
        low = int(libraries.number_argument("random", args, 1)) if len(args) == 2 else 1
        high = int(libraries.number_argument("random", args, len(args)))
        if low > high:
            raise libraries.located_error(
                f"bad argument #{len(args)} to 'random' (interval is empty)"
            )
        return float(math.floor(drawn * (high - low + 1)) + low)


def _version_constants(version: str) -> dict[bytes, object]:
    number = 0
    for part in version.split("."):
        number = number << 8 | int(part)
    return {b"REDIS_VERSION": version.encode(), b"REDIS_VERSION_NUM": number}


def _format_arguments(command: list[Any]) -> bytes:
    """Replace the numbers in ``command`` with strings. Return a RESP error for other values."""
    for index, arg in enumerate(command):
        kind = type(arg)
        if kind is int and abs(arg) <= 2**62:
            command[index] = b"%d" % arg
        elif kind is float or kind is int:
            command[index] = _format_number(arg)
        elif kind is not bytes:
            return b"-ERR Lua redis lib command arguments must be strings or integers\r\n"
    return b""


def _format_number(number: float) -> bytes:
    """Format a number as Redis 7.2 does, with the fewest digits that round-trip."""
    if not math.isfinite(number):
        return b"%g" % number
    if abs(number) <= 2**62 and number == int(number):
        return b"%d" % number
    text = repr(float(number))
    if "e" not in text and "." in text[-7:]:
        return text.encode()
    exact = Decimal(text).normalize()
    _, digits, power = exact.as_tuple()
    assert isinstance(power, int)
    plain = power < 8 if power >= 0 else power > -7 or abs(power + len(digits) - 1) < 4
    return format(exact, "f" if plain else "e").encode()


def _bulk(value: bytes) -> bytes:
    return b"$%d\r\n%b\r\n" % (len(value), value)


def _line(marker: bytes, text: bytes) -> bytes:
    """Encode a one-line reply of type ``marker``, replacing line breaks with spaces."""
    return marker + text.replace(b"\r", b" ").replace(b"\n", b" ") + b"\r\n"


_FIELDS: Final = {b"+": b"ok", b"-": b"err", b",": b"double", b"(": b"big_number"}
"""RESP types that scripts see as a single-field table, and the name of that field."""
_NO_ARGUMENTS: Final = b"-ERR Please specify at least one argument for this redis lib call\r\n"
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


# -- worker process


class _AbortedError(Exception):
    """The node has aborted the script that this worker is running."""


class Program:
    """The worker's side of the script protocol, in which node and worker alternate messages.

    A request is a MessagePack list of the arguments of ``Interpreter.run``, with a random seed in
    place of ``call_node``. A query is a MessagePack list of the arguments of a ``CallNode``. The
    node sends the RESP reply to a query, or an empty message to abort the script.

    Args:
        arguments: The command line: the two ``ScriptLimits``, the maximum size of a command or
            reply, the Redis version, and the path of the C extension.
        real: Whether the worker is a separate process with a clock. False in the simulator.
    """

    def __init__(self, arguments: Sequence[str], *, real: bool = False) -> None:
        steps, memory, max_bytes, version, path = arguments
        self.limits = ScriptLimits(int(steps), int(memory))
        self.max_bytes = int(max_bytes)
        self._seed = 0
        self._exchange: Callable[[bytes], bytes] = bytes
        environment = Environment(
            time.monotonic if real else None,
            lambda: None,
            lambda: self._seed,
            lambda level, text: self._call_node(LOG, [b"%d" % level, text]),
            lambda error: None,
            self._exit if real else None,
        )
        extension = _load_module("_core", path) if real else None
        self.interpreter = Interpreter(
            self.limits, version, environment, extension, in_process=False
        )

    def __call__(self, request: bytes, exchange: Callable[[bytes], bytes]) -> bytes:
        """Return a request's result. ``exchange`` sends a message and returns the next one."""
        *arguments, self._seed = msgspec.msgpack.decode(request)
        self._exchange = exchange
        interpreter = self.interpreter
        try:
            result = REPLY + interpreter.run(*arguments, self._call_node)  # type: ignore[call-arg]
        except ScriptCompileError as error:
            result = COMPILE_ERROR + error.args[0]
        except ScriptLimitError as error:
            result = LIMIT_ERROR + str(error).encode()
        except _AbortedError:
            result = ABORTED
        finally:
            self._exchange = bytes
        if len(result) > 1 + self.max_bytes:
            result = TOO_LARGE
        if interpreter.retired:
            return LAST_RESULT + result
        interpreter.collect_garbage()
        return RESULT + result

    def _exit(self, error: ScriptLimitError) -> None:
        self._exchange(LAST_RESULT + LIMIT_ERROR + str(error).encode())

    def _call_node(self, version: int, args: list[bytes]) -> bytes:
        if len(args) > MAX_COMMAND_ARGUMENTS:
            raise ScriptLimitError(f"the limit of {MAX_COMMAND_ARGUMENTS} arguments per command")
        if sum(map(len, args)) > self.max_bytes:
            raise ScriptLimitError(f"max_batch_bytes ({self.max_bytes} bytes) in one command")
        reply = self._exchange(QUERY + msgspec.msgpack.encode((version, args)))
        if not reply:
            raise _AbortedError
        return reply


def _system_calls() -> tuple[int, dict[str, int]] | None:
    """Return the seccomp architecture and the needed system calls, or None if unsupported."""
    if sys.platform != "linux":
        return None
    names = "read write mmap mprotect munmap brk rt_sigreturn mremap madvise futex exit exit_group"
    names += " clock_gettime"
    numbers = {
        "x86_64": (0xC000003E, (0, 1, 9, 10, 11, 12, 15, 25, 28, 202, 60, 231, 228)),
        "aarch64": (0xC00000B7, (63, 64, 222, 226, 215, 214, 139, 216, 233, 98, 93, 94, 113)),
    }.get(platform.machine())
    return numbers and (numbers[0], dict(zip(names.split(), numbers[1], strict=True)))


def install_sandbox() -> None:
    """Install a seccomp filter, and have this process killed when the node exits.

    Only memory management, futexes, clocks, exit and I/O on open descriptors remain allowed. This
    does nothing on an unsupported platform, and raises ``OSError`` if the kernel rejects it.
    """
    syscalls = _system_calls()
    if syscalls is None:
        return
    machine, calls = syscalls
    # BPF opcodes.
    load = 0x20
    jump_if_equal = 0x15
    end = 0x06
    kill = 0x80000000
    allow = 0x7FFF0000
    rules = [(load, 0, 0, 4), (jump_if_equal, 1, 0, machine), (end, 0, 0, kill), (load, 0, 0, 0)]
    for number in calls.values():
        rules += [(jump_if_equal, 0, 1, number), (end, 0, 0, allow)]
    rules.append((end, 0, 0, kill))
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *rule) for rule in rules))
    program = struct.pack("HxxxxxxP", len(rules), ctypes.addressof(code))
    set_death_signal = 1
    set_no_new_privileges = 38
    set_seccomp = 22
    filtered = 2
    prctl = ctypes.CDLL(None, use_errno=True).prctl
    for call in (
        (set_death_signal, 9, 0, 0, 0),
        (set_no_new_privileges, 1, 0, 0, 0),
        (set_seccomp, filtered, ctypes.create_string_buffer(program), 0, 0),
    ):
        if prctl(*call):
            raise OSError(ctypes.get_errno(), "cannot install the seccomp filter")


def _exchange(message: bytes) -> bytes:
    """Send a message to the node, and return its next message. Exit at the end of the input."""
    unsent = memoryview(len(message).to_bytes(4, "little") + message)
    while unsent:
        unsent = unsent[os.write(0, unsent) :]
    if message.startswith(LAST_RESULT):
        os._exit(0)
    data = bytearray()
    while len(data) < 4 or len(data) < 4 + int.from_bytes(data[:4], "little"):
        missing = 4 + int.from_bytes(data[:4], "little") - len(data)
        more = os.read(0, min(max(missing, _MIN_READ_BYTES), 65536))
        if not more:
            os._exit(0)
        data += more
    return bytes(memoryview(data)[4:])


def main(arguments: Sequence[str]) -> None:
    """Run the scripts that the node sends on file descriptor 0 (see ``Program``)."""
    program = Program(arguments, real=True)
    warning = ""
    address_space = _PYTHON_BYTES + 4 * (program.limits.memory_bytes + program.max_bytes)
    with contextlib.suppress(ValueError, OSError):  # not supported on all platforms
        resource.setrlimit(resource.RLIMIT_AS, (address_space, address_space))
    try:
        install_sandbox()
    except OSError as error:
        warning = f"scripts are running without the seccomp sandbox: {error}"
    message = RESULT + warning.encode()
    while True:
        message = program(_exchange(message), _exchange)


if __name__ == "__main__":
    main(sys.argv[1:])
