"""The registry of Redis commands.

A ``CommandSpec`` declares all properties of a command and is the decorator that registers its
handler. Dispatch, ACL checks, ``COMMAND`` and the command reference are all derived from these
declarations.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field, replace
from functools import partial
from typing import Any, Final, Literal

from raftcache.cache.databases import PREFIXES
from raftcache.cache.errors import ArityError, LimitError, RedisError
from raftcache.cache.keyspace.glob import MAX_PATTERN_BYTES
from raftcache.cache.ops import Execute, ExecuteMany, Get, Query, Result
from raftcache.compat.redis.commands.compiled import check_in_c, run_in_c
from raftcache.compat.redis.commands.context import Args, Keys
from raftcache.compat.redis.commands.plans import (
    Caller,
    OpsPlan,
    check_value,
    render_call,
    stored_key,
)
from raftcache.compat.redis.commands.rendering import (
    Rendered,
    array,
    checked,
    simple,
    value_or_null,
)
from raftcache.compat.redis.commands.replies import encode_reply
from raftcache.config.limits import MAX_ATOMIC_OPERATIONS, MAX_TRANSACTION_KEYS
from raftcache.native import core

MAX_OPTIONS: Final = 32
"""Default limit on the number of arguments of a variadic command (``CommandSpec.max_args``)."""
MAX_ELEMENT_ARGS: Final = 256 * 1024
"""Limit on the number of arguments of a command that takes a list of elements, such as ``HSET``.

Copying, freeing and garbage collection each visit all arguments without yielding.
"""
MAX_NAMES: Final = 1024
"""Maximum number of arguments of a command that takes names, such as ``SUBSCRIBE``."""
MAX_KEYS: Final = MAX_TRANSACTION_KEYS
"""Maximum number of keys for a command that can run in chunks, such as ``MGET``."""
MEMBERS_KNOWN: Final = 1
"""The ``cluster_version`` of a command that needs only the membership list. Until then, it is 0."""
MAX_ATOMIC_KEYS: Final = MAX_ATOMIC_OPERATIONS
"""Maximum number of keys for a command that processes all of its keys atomically."""
MAX_DECLARED_KEYS: Final = 16 * 1024
"""Maximum ``numkeys`` of a script."""
MAX_OPTION_BYTES: Final = MAX_PATTERN_BYTES
"""Limits the size of a command's options, together with ``NAME_BYTES`` per option."""
NAME_BYTES: Final = 16
NO_INDEX: Final = 2**31
"""Value of ``CommandSpec.values`` and ``secret_at`` if the command has no such argument."""

# Common values of ``CommandSpec.keys_at``.
NO_KEYS: Final = (0, 0, 0)
ONE_KEY: Final = (1, 1, 1)
TWO_KEYS: Final = (1, 2, 1)
ALL_KEYS: Final = (1, -1, 1)
PAIRS: Final = (1, -1, 2)
KEY_OF_SUBCOMMAND: Final = (2, 2, 1)

# Common combinations of Redis command flags.
READ: Final = "readonly fast"
WRITE: Final = "write denyoom"
FAST_WRITE: Final = "write denyoom fast"
CONNECTION: Final = "noscript loading stale fast"
SERVER: Final = "noscript loading stale"

_CATEGORY_OF_GROUP: Final = {
    "generic": "keyspace",
    "sorted-set": "sortedset",
    "transactions": "transaction",
    "sentinel": "connection",
}
"""ACL categories whose names differ from those of their command groups."""

FindKeys = Callable[[Sequence[bytes]], Sequence[bytes]]
"""Extracts the keys from the arguments after the name, or raises ``RedisError``."""


def _no_handler(*_: object) -> Any:
    raise NotImplementedError


@dataclass(slots=True, eq=False)
class CommandSpec:
    """A command's declaration, which decorates its handler (see ``compat.redis.commands``)."""

    group: str
    """The command group, as in the Redis documentation."""
    name: str
    arity: int
    """Number of arguments, including the name. A negative value is a minimum."""
    flags: str
    """Space-separated Redis command flags, as reported by ``COMMAND INFO``."""
    kind: type[Any] | None = None
    """``bytes``, a ``Collection`` or ``Keys``. None means that the handler returns a plan."""
    _: KW_ONLY
    summary: str
    """A one-sentence description for ``COMMAND DOCS`` and the command reference."""
    handler: Callable[..., Any] = _no_handler
    native: str = ""
    """The shortcuts that usually run instead of the handler (see ``raftcache.native``)."""
    keys_at: tuple[int, int, int] = NO_KEYS
    """The first key, last key and step, as in ``COMMAND INFO``."""
    numkeys_at: int = 0
    """Index of the ``numkeys`` argument that precedes the keys, or 0 if there is none."""
    max_args: int = 0
    """Limit for a variadic command, excluding the name. The default depends on ``kind``."""
    values: int = NO_INDEX
    """Index of the first argument that can hold user data. Earlier ones must be short."""
    serialized: bool = False
    """Whether an argument is a serialized value, whose size only the handler checks."""
    secret_at: int = NO_INDEX
    """Index from which ``MONITOR`` and ``SLOWLOG`` redact the arguments."""
    join: Callable[[Sequence[bytes]], bytes] | None = None
    """Merges the replies of a command that runs in chunks. All its arguments must be keys."""
    edits: bool = False
    """Whether it derives a value from the old one. A batch limits such expensive commands."""
    queued: bool = True
    """Whether the command is queued after ``MULTI`` instead of running immediately."""
    subcommands: Mapping[str, int] = field(default_factory=dict)
    """The arity of each subcommand, counting both the command and the subcommand name."""
    key_flags: str = ""
    """Redis's key flags for the first key and, after a comma, for the others.

    If empty, the keys are read-only for a read command and read-write otherwise.
    """
    options: str = ""
    """The supported options, for the command reference in the documentation."""
    cluster_version: int = 0
    """Minimum cluster version. If set, a starting node waits until it knows the version."""
    find_keys: FindKeys | None = None
    """Function that extracts the keys if ``kind`` is ``Keys``. By default, it uses ``keys_at``."""
    reads_other_keys: Callable[[Sequence[bytes]], bool] | None = None
    """Tests the arguments for reads of undeclared keys, or raises ``RedisError``.

    Such a call requires permission to read all keys, and is evaluated like a write.
    """
    parse: Callable[[Args], Any] | None = None
    """Validates the arguments before the type check. Returns the handler's third argument."""
    random: bool = False
    """Whether the handler uses ``Args.random``."""
    admin: str = ""
    """Space-separated ``@admin`` subcommands. For all of them, use the ``admin`` flag."""
    channels: slice | None = None
    """The slice of the arguments that are channel names."""

    acl: str = ""
    """Changes (``+name -name``) to the ACL categories implied by ``group`` and ``flags``."""
    subcommand_acl: Mapping[str, str] = field(default_factory=dict)
    """Overrides ``acl`` for individual subcommands."""
    key_flags_for: Callable[[Sequence[bytes]], str | None] | None = None
    """Returns the key flags if the arguments change them, as in ``SET ... GET``."""
    reveals: bool | Callable[[Sequence[bytes]], bool] = False
    """Whether the first key needs both read and write permission, despite ``key_flags``."""
    any_key: Mapping[str, Literal["write", "any"]] = field(default_factory=dict)
    """The permission required on all keys, by subcommand (empty for the command itself).

    Redis allows these commands regardless of the user's key patterns.
    """
    current_acls: bool | str = False
    """Whether a connection or server command requires a current user table, as all others do.

    A string limits this to the listed subcommands.
    """
    while_subscribed: bool = False
    """Whether a RESP2 client may run the command while it has subscriptions."""
    publishes: bool = False
    """Whether the command publishes a Pub/Sub message."""
    over_http: bool = False
    """Whether the HTTP API accepts the command although it is a connection or server command."""
    cross_group: Literal["", "pop", "move", "streams"] = ""
    """The implementation in ``keyspace.cross_group`` for blocking or cross-group calls."""
    writes: bool = field(init=False)
    """Whether the command may modify a key."""
    reads: bool = field(init=False)
    """Whether the command is read-only."""
    no_auth: bool = field(init=False)
    """Whether the command is allowed before authentication."""

    def __post_init__(self) -> None:
        flags = self.flags.split()
        kind = self.kind
        self.writes = "write" in flags
        self.reads = "readonly" in flags
        self.no_auth = "no_auth" in flags
        takes_elements = kind is not None and kind is not bytes
        self.max_args = self.max_args or (MAX_ELEMENT_ARGS if takes_elements else MAX_OPTIONS)
        if takes_elements and self.values == NO_INDEX:
            self.values = 1 if kind is Keys else 2
        if kind is Keys and self.find_keys is None:
            first, last, step = self.keys_at
            stop = last if last > 0 else last + 1 or None
            self.find_keys = lambda argv: argv[first - 1 : stop : step]
        elif kind is not None and kind is not Keys:
            self.keys_at = ONE_KEY

    def __call__[Function: Callable[..., Any]](self, handler: Function) -> Function:
        """Register the command with ``handler``, and return ``handler``."""
        spec = replace(self, handler=handler)
        if COMMANDS_BY_NAME.setdefault(spec.name, spec) is not spec:
            raise ValueError(f"the command {spec.name} is already declared")
        TABLE[spec.name.upper().encode()] = spec
        return handler

    def in_c(self) -> None:
        """Register a command on one collection that is written in C."""
        core.bind_command(self.name, self.kind, self.arity, self.writes, "denyoom" in self.flags)
        replace(self, parse=partial(check_in_c, self.name))(partial(run_in_c, self.name))

    @property
    def is_cheap(self) -> bool:
        """Whether the command is exempt from a transaction's limit on slow commands."""
        return bool(self.keys_at[0] or self.numkeys_at or self.kind) or "fast" in self.flags

    @property
    def names(self) -> list[str]:
        """The command name and the full names of its subcommands, such as ``config|get``."""
        parts = [*self.subcommands, "help"] if self.subcommands else []
        return [self.name, *(f"{self.name}|{each}" for each in parts)]

    def full_name(self, args: list[bytes]) -> str:
        """Return the full name of the command or subcommand that ``args`` invokes."""
        if not self.subcommands or len(args) < 2:
            return self.name
        return f"{self.name}|{args[1][:128].lower().decode(errors='replace')}"

    def categories(self, name: str) -> set[str]:
        """Return the Redis ACL categories of ``name``, which is one of ``names``."""
        flags = self.flags.split()
        subcommand = name.partition("|")[2]
        if self.subcommands and not subcommand and not self.accepts(1):
            return {"slow"}  # a container command, callable only through its subcommands
        found = {_CATEGORY_OF_GROUP.get(self.group, self.group), "slow"}
        if "fast" in flags:
            found = found - {"slow"} | {"fast"}
        if subcommand != "help":
            found.update(each for each in ("write", "blocking") if each in flags)
            if self.reads and self.group != "scripting":
                found.add("read")
            if "admin" in flags or subcommand in self.admin.split():
                found |= {"admin", "dangerous"}
        for change in self.subcommand_acl.get(subcommand, self.acl).split():
            found = found | {change[1:]} if change[0] == "+" else found - {change[1:]}
        return found - {"server", "cluster"}  # these groups have no category

    def accepts(self, count: int) -> bool:
        """Return whether ``count`` arguments, including the name, satisfy the arity."""
        return count == self.arity if self.arity > 0 else count >= -self.arity

    def check_subcommand(self, args: list[bytes]) -> None:
        """Raise ``RedisError`` for an unknown subcommand or a wrong number of arguments."""
        if not self.subcommands or len(args) < 2:
            return
        requested = args[1][:128].decode(errors="replace")
        subcommand = self.full_name(args).partition("|")[2]
        arity = 2 if subcommand == "help" else self.subcommands.get(subcommand)
        if arity is None:
            raise RedisError(f"ERR unknown subcommand '{requested}'. Try {self.name.upper()} HELP.")
        if len(args) != arity if arity > 0 else len(args) < -arity:
            raise ArityError(self.full_name(args))

    def check(self, caller: Caller, args: list[bytes]) -> None:
        """Raise ``RedisError`` if a limit, the cluster version or routing forbids the call."""
        caller.admit(self.name, self.cluster_version, self.check_lengths(caller, args), self.reads)

    def check_lengths(self, caller: Caller, args: list[bytes]) -> list[bytes]:
        """Return the keys, or raise ``LimitError`` if an option, key or channel is too long."""
        self.check_size(args)
        keys = self.keys(args)
        limit = caller.limits.max_key_bytes
        if len(keys) > MAX_ATOMIC_KEYS and (self.find_keys or self.numkeys_at):
            max_keys = MAX_ATOMIC_KEYS if self.find_keys else MAX_DECLARED_KEYS
            if len(keys) > max_keys:
                raise LimitError(
                    f"ERR '{self.name}' takes at most {max_keys} keys, got {len(keys)};"
                    " split it into several commands"
                )
        for key in keys:
            if len(key) > limit:
                raise LimitError(f"ERR key of {len(key)} bytes exceeds max_key_bytes ({limit})")
        for name in args[self.channels] if self.channels else ():
            if len(name) > limit:
                raise LimitError(
                    f"ERR channel of {len(name)} bytes exceeds max_key_bytes ({limit})"
                )
        return keys

    def check_size(self, args: list[bytes]) -> None:
        """Limit the arguments and options, so that one command cannot block the event loop."""
        if self.arity < 0 and len(args) > self.max_args + 1:
            raise LimitError(
                f"ERR '{self.name}' takes at most {self.max_args} arguments, got {len(args) - 1};"
                " split it into several commands"
            )
        last = self.keys_at[1]
        options = args[last + 1 : self.values] if last >= 0 else None
        if not options:
            return
        size = sum(map(len, options))
        limit = MAX_OPTION_BYTES + NAME_BYTES * len(options)
        if size > limit:
            raise LimitError(
                f"ERR the options of '{self.name}' total {size} bytes; the limit is {limit}"
            )

    def keys(self, args: list[bytes]) -> list[bytes]:
        first, last, step = self.keys_at
        if self.find_keys is not None:
            try:
                return [*self.find_keys(args[1:])]
            # The handler reports the error. In a transaction, that happens at ``EXEC``.
            except RedisError:
                return []
        if self.numkeys_at:
            count = core.parse_integer(args[self.numkeys_at])
            return args[self.numkeys_at + 1 :][: max(0, count or 0)]
        if not first:
            return []
        return args[first : (last if last > 0 else len(args) + last) + 1 : step]

    def plan(self, caller: Caller, args: list[bytes]) -> Any:
        """Return a reply or a ``server.plans.Plan``, or raise ``RedisError``.

        If ``kind`` is set, the result is an ``OpsPlan``, except for ``HELP``.
        """
        if self.subcommands and len(args) == 2 and args[1].upper() == b"HELP":
            return self._help()
        if self.kind is bytes and not self.writes:
            return self._plan_string_read(caller, args)
        if self.kind is not None:
            op = self.operation(caller, args)
            confined = self.reads_other_keys is not None and self.reads_other_keys(op.args)
            return OpsPlan((op,), render_call, confined=confined)
        first, last, step = self.keys_at
        if first:
            end = len(args) if last < 0 else min(last + 1, len(args))
            # In database 0, only keys that start with a null byte need checking.
            if caller.database or min(args[first:end:step], default=b"") < b"\1":
                args = args[:]
                for index in range(first, end, step):
                    args[index] = stored_key(caller.database, args[index])
        return self.handler(caller, args)

    # native="parse_call_args"
    def operation(self, caller: Caller, args: list[bytes]) -> Execute | ExecuteMany | Query:
        """Validate a call and return the operation that runs it. ``kind`` must be set."""
        arguments = args[1:]
        for name in arguments[:1] if self.find_keys is None else self.find_keys(arguments):
            stored_key(caller.database, name)
        if self.writes and not self.serialized:
            check_value(caller, max(arguments, key=len))
        seed = caller.random_int() if self.random else 0
        return operation_for(self, arguments, caller.database, caller.resp3, seed)

    def operation_type(self, argv: Sequence[bytes]) -> type[Execute | ExecuteMany | Query]:
        """Return the operation type for the arguments after the name."""
        if self.writes:
            return Execute if self.find_keys is None else ExecuteMany
        return ExecuteMany if self.reads_other_keys and self.reads_other_keys(argv) else Query

    def _plan_string_read(self, caller: Caller, args: list[bytes]) -> OpsPlan:
        """Plan a ``Get`` whose value is passed to the handler on this node.

        The reply can be large, so the handler runs only once the client is ready to receive.
        """
        key = stored_key(caller.database, args[1])
        rest = Args(args[2:])
        resp3 = caller.resp3
        rest.name = self.name
        parsed = () if self.parse is None else (self.parse(rest),)

        def render(results: Sequence[Result]) -> Rendered:
            value = checked(results[0]).value
            reply = self.handler(value, rest, *parsed)
            # The stored value can be sent without copying. A substring is a copy, which counts
            # toward the client's memory.
            if reply is value:
                return value_or_null(value, resp3)
            return encode_reply(reply, resp3) or b""

        return OpsPlan((Get(key),), render)

    def _help(self) -> bytes:
        header = f"{self.name.upper()} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"
        names = map(str.upper, self.subcommands)
        return array(map(simple, (header, *names, "HELP", "    Print this help.")))


COMMANDS_BY_NAME: Final[dict[str, CommandSpec]] = {}
"""All commands, by lowercase name. Operations identify their command by this name."""
TABLE: Final[dict[bytes, CommandSpec]] = {}
"""Client commands by uppercase name. Importing ``server.dispatch`` completes the table."""


def operation_for(
    spec: CommandSpec,
    argv: Sequence[bytes],
    database: int = 0,
    resp3: bool = True,
    seed: int = 0,
) -> Execute | ExecuteMany | Query:
    """Build the operation for the arguments after the command name.

    Raises:
        RedisError: The keys cannot be determined from the arguments.
        LookupError: The call has no keys.
    """
    if spec.find_keys is None:
        name = argv[0]
        args = tuple(argv[1:])
    else:
        name = spec.find_keys(argv)[0]
        args = tuple(argv)
    return spec.operation_type(argv)(spec.name, PREFIXES[database] + name, args, not resp3, seed)
