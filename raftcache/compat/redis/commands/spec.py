"""The registry of Redis commands.

A ``CommandSpec`` declares all properties of a command and is the decorator that registers its
handler. Dispatch, ACL checks, ``COMMAND`` and the command reference are all derived from these
declarations.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field, replace
from typing import Any, Final, Literal, TypeVar

from raftcache.cache.databases import PREFIXES
from raftcache.cache.errors import LimitError, RedisError
from raftcache.cache.keyspace.glob import MAX_PATTERN_BYTES
from raftcache.cache.ops import Execute, ExecuteMany, Get, Query, Result
from raftcache.cache.types.integers import parse_integer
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

MAX_OPTIONS: Final = 32
"""Default limit on the number of arguments of a variadic command (``CommandSpec.max_args``)."""
MAX_ELEMENT_ARGS: Final = 4 * 1024 * 1024
"""Limit on the number of arguments of a command that takes a list of elements, such as ``HSET``."""
MAX_NAMES: Final = 1024
"""Maximum number of arguments of a command that takes a list of names, such as ``SUBSCRIBE`` or
``SCRIPT EXISTS``.
"""
MAX_KEYS: Final = MAX_TRANSACTION_KEYS
"""Maximum number of keys for a command that can be split into independent chunks of keys, such as
``MGET`` or ``DEL``.
"""
MAX_ATOMIC_KEYS: Final = MAX_ATOMIC_OPERATIONS
"""Maximum number of keys for a command that processes all of its keys atomically."""
MAX_OPTION_BYTES: Final = MAX_PATTERN_BYTES
"""Base limit on the total size of a command's options (the arguments other than keys and values).

The full limit adds ``NAME_BYTES`` per option. That leaves room for one long glob pattern, or for
any number of short options.
"""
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
"""A function that extracts the keys from the arguments after the command name. It may raise
``RedisError``.
"""

_Function = TypeVar("_Function", bound=Callable[..., Any])


def _no_handler(*_: object) -> Any:
    raise NotImplementedError


@dataclass(slots=True, eq=False)
class CommandSpec:
    """The declaration of a Redis command, and a decorator that registers the command's handler.

    The docstring of ``compat.redis.commands`` describes the handlers.
    """

    group: str
    """The command group, as in the Redis documentation."""
    name: str
    arity: int
    """Number of arguments, including the command name. A negative value is a minimum: -3 means 3 or
    more.
    """
    flags: str
    """Space-separated Redis command flags, as reported by ``COMMAND INFO``."""
    kind: type[Any] | None = None
    """The type of the data that the handler operates on: ``bytes``, a ``Collection`` or ``Keys``.

    None means that the handler accesses no data itself, but returns a plan.
    """
    _: KW_ONLY
    summary: str
    """A one-sentence description for ``COMMAND DOCS`` and the command reference."""
    handler: Callable[..., Any] = _no_handler
    keys_at: tuple[int, int, int] = NO_KEYS
    """Index of the first key, index of the last key, and the step between keys.

    A negative last index counts from the end. The first index is 0 if the command has no keys.
    For a command on one string or collection, the default is ``ONE_KEY``.
    """
    numkeys_at: int = 0
    """Index of the ``numkeys`` argument that precedes the keys, or 0 if there is none."""
    max_args: int = 0
    """Maximum number of arguments, excluding the command name.

    This limit applies only to commands that take a variable number of arguments. It defaults to
    ``MAX_ELEMENT_ARGS`` for a command on collections or ``Keys``, and otherwise to ``MAX_OPTIONS``.
    """
    values: int = NO_INDEX
    """Index of the first argument that can hold user data, such as the value of ``SET``.

    From this index on, arguments may be large. Earlier arguments are keys, options, numbers, names
    or patterns, which must be short. For a command on collections or ``Keys``, the default is the
    first argument that the handler receives.
    """
    serialized: bool = False
    """Whether the command takes a whole serialized value as one argument, as ``RESTORE`` does.

    ``max_value_bytes`` does not apply to that argument. The handler checks the decoded elements.
    """
    secret_at: int = NO_INDEX
    """Index of the first argument that may be a password. ``MONITOR`` and ``SLOWLOG`` redact it and
    all later arguments.
    """
    join: Callable[[Sequence[bytes]], bytes] | None = None
    """Function that merges the partial replies when a command with many keys is run in chunks.

    It is set only for commands whose arguments are all keys, such as ``MGET``.
    """
    edits: bool = False
    """Whether the command computes a key's new value from its old value, as ``APPEND`` does.

    Such commands are expensive for large values or long numbers, so a batch may contain only a
    limited number of them.
    """
    queued: bool = True
    """Whether the command is queued after ``MULTI`` instead of running immediately."""
    subcommands: Mapping[str, int] = field(default_factory=dict)
    """The arity of each subcommand, counting both the command and the subcommand name."""
    key_flags: str = ""
    """Redis key flags (``COMMAND GETKEYSANDFLAGS``) for the first key and, after a comma, for the
    other keys.

    If empty, the keys are read-only for a read command and read-write otherwise.
    """
    options: str = ""
    """The supported options, for the command reference in the documentation."""
    cluster_version: int = 0
    """Minimum cluster version (of the peer protocol and log format) that the command requires, or 0
    for no requirement.

    If it is nonzero, a node that has just started delays the command until the node has learned the
    cluster version from the membership list. See ``runtime.cluster_version``.
    """
    find_keys: FindKeys | None = None
    """Function that extracts the keys if ``kind`` is ``Keys``. By default, it uses ``keys_at``."""
    reads_other_keys: Callable[[Sequence[bytes]], bool] | None = None
    """Function that returns whether a call reads undeclared keys, given the arguments after the
    command name (see ``Keys.lookup``). It may raise ``RedisError``.

    Such a call requires permission to read all keys, and is evaluated like a write.
    """
    parse: Callable[[Args], Any] | None = None
    """Function that validates the arguments before the key's type is checked. Its return value is
    passed to the handler as the third parameter.
    """
    random: bool = False
    """Whether the handler uses ``Args.random``."""
    admin: str = ""
    """Space-separated names of the subcommands that are in the ``@admin`` ACL category.

    If that applies to all subcommands, put ``admin`` in ``flags`` instead.
    """
    channels: slice | None = None
    """The slice of the arguments that are channel names."""

    acl: str = ""
    """ACL categories to add (``+name``) or remove (``-name``), separated by spaces.

    The categories are otherwise derived from ``group`` and ``flags``.
    """
    subcommand_acl: Mapping[str, str] = field(default_factory=dict)
    """Changes to the ACL categories of individual subcommands, in the format of ``acl``. They
    override ``acl`` for those subcommands.
    """
    key_flags_for: Callable[[Sequence[bytes]], str | None] | None = None
    """Function that returns the key flags if the arguments change them, as ``SET ... GET`` does,
    and otherwise None.
    """
    reveals: bool | Callable[[Sequence[bytes]], bool] = False
    """Whether the command both reads and modifies its first key, although ``key_flags`` declares
    only one of the two.

    The command then requires read and write permission.

    If this depends on the arguments, the value is a function of them.
    """
    any_key: Mapping[str, Literal["write", "any"]] = field(default_factory=dict)
    """The permission that the user must have on all keys, by subcommand name. The name ``""``
    stands for the command itself.

    This applies to commands that have no key arguments but can access any key. Redis allows them
    regardless of the user's key patterns.
    """
    current_acls: bool | str = False
    """Whether a connection or server command requires this node's ACLs to be up to date.

    A string limits the requirement to the listed subcommands, separated by spaces. Commands of
    other categories always require up-to-date ACLs.
    """
    while_subscribed: bool = False
    """Whether a RESP2 client may run the command while it has subscriptions."""
    publishes: bool = False
    """Whether the command publishes a Pub/Sub message."""
    over_http: bool = False
    """Whether the HTTP API accepts the command although it is a connection or server command."""
    cross_group: Literal["", "pop", "move", "smove", "streams"] = ""
    """The implementation to use if the command blocks or its keys are in several groups, or empty
    if it needs none.

    See ``compat.redis.server.commands.keyspace.cross_group``.
    """
    internal: bool = False
    """Whether only the server submits the command. Clients cannot call it."""
    writes: bool = field(init=False)
    """Whether the command may modify a key."""
    reads: bool = field(init=False)
    """Whether the command is read-only."""
    no_auth: bool = field(init=False)
    """Whether the command is allowed before authentication."""

    def __post_init__(self) -> None:
        flags, kind = self.flags.split(), self.kind
        self.writes, self.reads = "write" in flags, "readonly" in flags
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

    def __call__(self, handler: _Function) -> _Function:
        """Register the command with ``handler``, and return ``handler``.

        Raises:
            ValueError: A command with this name is already registered.
        """
        spec = replace(self, handler=handler)
        if COMMANDS_BY_NAME.setdefault(spec.name, spec) is not spec:
            raise ValueError(f"the command {spec.name} is already declared")
        if not spec.internal:
            TABLE[spec.name.upper().encode()] = spec
        return handler

    @property
    def is_cheap(self) -> bool:
        """Whether the command is exempt from the limit on the number of slow commands, such as
        ``INFO``, in a transaction.

        A command is exempt if it has key arguments or the ``fast`` flag.
        """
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
        flags, subcommand = self.flags.split(), name.partition("|")[2]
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
            name = self.full_name(args)
            raise RedisError(f"ERR wrong number of arguments for '{name}' command")

    def check(self, caller: Caller, args: list[bytes]) -> None:
        """Check argument limits, the cluster version and, for a cluster-aware client, the routing.

        Raises:
            RedisError: The command is rejected or redirected.
        """
        caller.admit(self.name, self.cluster_version, self.check_lengths(caller, args), self.reads)

    def check_lengths(self, caller: Caller, args: list[bytes]) -> list[bytes]:
        """Check the sizes of all options, keys and channel names, and return the keys.

        Raises:
            LimitError: An argument exceeds its limit.
        """
        self.check_size(args)
        keys, limit = self.keys(args), caller.limits.max_key_bytes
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
        """Raise ``LimitError`` if the command has too many arguments or its options are too long.

        These limits keep a single command from blocking the event loop for a long time.
        """
        if self.arity < 0 and len(args) > self.max_args + 1:
            raise LimitError(
                f"ERR '{self.name}' takes at most {self.max_args} arguments, got {len(args) - 1};"
                " split it into several commands"
            )
        last = self.keys_at[1]
        options = args[last + 1 : self.values] if last >= 0 else None
        if not options:
            return
        size, limit = sum(map(len, options)), MAX_OPTION_BYTES + NAME_BYTES * len(options)
        if size > limit:
            raise LimitError(
                f"ERR the options of '{self.name}' total {size} bytes; the limit is {limit}"
            )

    def keys(self, args: list[bytes]) -> list[bytes]:
        """Return the key arguments in ``args``."""
        first, last, step = self.keys_at
        if self.find_keys is not None:
            try:
                return [*self.find_keys(args[1:])]
            # The handler reports the error. In a transaction, that happens at ``EXEC``.
            except RedisError:
                return []
        if self.numkeys_at:
            count = parse_integer(args[self.numkeys_at])
            return args[self.numkeys_at + 1 :][: max(0, count or 0)]
        if not first:
            return []
        return args[first : (last if last > 0 else len(args) + last) + 1 : step]

    def plan(self, caller: Caller, args: list[bytes]) -> Any:
        """Return the command's reply to ``args``, or a plan: the work that produces the reply.

        The result is an ``OpsPlan`` unless ``kind`` is None or the subcommand is ``HELP``. See
        ``compat.redis.server.plans.Plan`` for the other possibilities.

        Raises:
            RedisError: The command fails with this error reply.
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

    def operation(self, caller: Caller, args: list[bytes]) -> Execute | ExecuteMany | Query:
        """Return the operation that runs the handler on the stored data. ``kind`` must be set.

        Raises:
            RedisError: A key or a value is invalid.
        """
        arguments = args[1:]
        for name in arguments[:1] if self.find_keys is None else self.find_keys(arguments):
            stored_key(caller.database, name)
        if self.writes and not self.serialized:
            check_value(caller, max(arguments, key=len))
        seed = caller.random_int() if self.random else 0
        return operation_for(self, arguments, caller.database, caller.resp3, seed)

    def operation_type(self, argv: Sequence[bytes]) -> type[Execute | ExecuteMany | Query]:
        """Return the type of the operation for a call with ``argv`` after the command name.

        Raises:
            RedisError: The arguments are invalid.
        """
        if self.writes:
            return Execute if self.find_keys is None else ExecuteMany
        return ExecuteMany if self.reads_other_keys and self.reads_other_keys(argv) else Query

    def _plan_string_read(self, caller: Caller, args: list[bytes]) -> OpsPlan:
        """Plan a ``Get`` whose value is passed to the handler on the client's node.

        The handler runs only when the client is ready to receive, because the reply can be as large
        as the value.
        """
        key, rest, resp3 = stored_key(caller.database, args[1]), Args(args[2:]), caller.resp3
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
"""The commands that clients can call, by uppercase name.

The commands that need a connection or a node are added when ``compat.redis.server.dispatch`` is
imported.
"""


def operation_for(
    spec: CommandSpec,
    argv: Sequence[bytes],
    database: int = 0,
    resp3: bool = True,
    seed: int = 0,
) -> Execute | ExecuteMany | Query:
    """Build the operation for a call of ``spec``, given the arguments after the command
    name.

    Raises:
        RedisError: The keys cannot be determined from the arguments.
        LookupError: The call has no keys.
    """
    if spec.find_keys is None:
        name, args = argv[0], tuple(argv[1:])
    else:
        name, args = spec.find_keys(argv)[0], tuple(argv)
    return spec.operation_type(argv)(spec.name, PREFIXES[database] + name, args, not resp3, seed)
