"""Declarations of commands, sessions of clients, and plans: what has to be done for a command.

Each family of commands has a file. A command is declared there, beside the function that makes its
plan: a reply known at once, or what has to be done for one. All of them are in ``TABLE``.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Generator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from raftcache.cache.databases import PREFIXES, database_of
from raftcache.cache.engine.draft import Draft, Pattern
from raftcache.cache.keyspace.glob import MAX_PATTERN_BYTES
from raftcache.cache.ops import Atomic, Read, Result, Write
from raftcache.cache.types.integers import parse_integer
from raftcache.cluster.batches import Finish
from raftcache.cluster.messages import Publication
from raftcache.config.limits import MAX_ATOMIC_OPERATIONS, MAX_TRANSACTION_KEYS
from raftcache.server.acl import Denial, User
from raftcache.server.acl.categories import CATEGORIES, register
from raftcache.server.acl.user import DEFAULT_USER
from raftcache.server.net.connection import ClientConnection
from raftcache.server.resp.backend import Backend
from raftcache.server.resp.parser import ARGUMENT_BYTES
from raftcache.server.resp.replies import RedisError, Rendered, array, simple, whole

if TYPE_CHECKING:
    from raftcache.server.resp.commands.keyspace.blocking import Blocked
    from raftcache.server.resp.commands.pubsub import Subscriber
    from raftcache.server.resp.commands.tracking import Tracker

# -- plans

PIECE_KEYS: Final = 512
"""Keys of a long command that are done together; then other clients are served."""

Render = Callable[[Sequence[Result]], Rendered]
"""Makes a reply of the results of a command's operations. ``RedisError``: that is the reply."""


class Ask:
    """The plan of most commands: operations, and what makes the reply of their results. Those of a
    whole pipeline are submitted together."""

    __slots__ = ("ops", "render")

    def __init__(self, ops: tuple[Read | Write, ...], render: Render) -> None:
        self.ops = ops
        self.render = render

    def reply(self, results: Sequence[Result]) -> bytes:
        """The reply in one piece."""
        return whole(self.render(results))

    def known(self, results: Sequence[Result]) -> Ask:
        """The plan that has these results already. Its reply is made when the client takes it."""
        return Ask((), lambda _: self.render(results))


class InGroups(NamedTuple):
    """One operation that has no key, for each of these groups."""

    op: Read | Write
    groups: Sequence[int]


class AcrossGroups(NamedTuple):
    """Operations on keys of several groups, done at one moment."""

    op: Atomic


class Later(NamedTuple):
    """Something else that has results: ``begin`` gets a deadline, and what to call with them."""

    begin: Callable[[float, Finish], object]


Steps = Generator[
    Sequence[Read | Write] | InGroups | AcrossGroups | Later | float | None,
    Sequence[Result],
    "Plan",
]
"""The plan of a command that takes several steps; it returns the reply, or a plan for the rest. It
yields operations, and gets their results; or seconds to wait; or ``None``, so that other clients
have their turn."""


MAX_JOB_BYTES: Final = 80 * 1024 * 1024
"""Bytes of values that the commands of one job may go through: 10 to 30 ms, in which the node does
nothing else."""


class Budget:
    """What is left to a job of ``MAX_JOB_BYTES``."""

    def __init__(self, left: int | None = None) -> None:
        self._left = MAX_JOB_BYTES if left is None else left

    def spend(self, size: int) -> None:
        """To be called before a command goes through so many bytes. ``RedisError``: it may not."""
        if size > self._left:
            raise RedisError(
                f"ERR the command goes through {size} bytes of values; of {MAX_JOB_BYTES} for one"
                f" command or transaction {self._left} are left"
            )
        self._left -= size


class Words(NamedTuple):
    """A client's command, and the settings of its connection that its plan depends on."""

    database: int
    resp3: bool
    args: list[bytes]


class Job:
    """A plan that runs on copies of entries that are read for it: of a script, or of what makes one
    group depend on the keys of another. ``keys``: the keys that it declares."""

    def __init__(self, keys: Sequence[bytes]) -> None:
        self.keys = keys
        self.has_scripts = False
        """It has scripts, which run in another process."""
        self.has_functions = False
        """Some of them are called by name, from libraries."""
        self.calls: list[Words | bytes] = []
        """With scripts, what another node makes the same job of: commands, and known replies."""
        self.watched: Sequence[tuple[bytes, int]] | None = None
        """The keys that a transaction has watched; ``None``: it is a single command."""
        self.resp3 = False
        self.listed: dict[Pattern, Sequence[bytes]] = {}
        """The keys that match the patterns which it has asked for."""
        self.strayed = False
        """It has run, and used keys that were not at hand; they are in ``keys`` now."""
        self.runs = 0
        """How often that was so on this node."""
        self.pending_finish: Finish | None = None
        """Gets the answer while the job is on its way to another node."""
        self.deadline = 0.0
        self.finish: Callable[[bytes], None] = lambda reply: None
        """Called with the reply. ``Jobs.begin`` sets this and the deadline."""
        self.messages: Sequence[Publication] = ()
        """Those of its scripts, once it is committed. They are published before the reply."""
        self.user = _STRANGER
        """The user whose rights its scripts have; nobody's until it is set."""
        self.denials: list[Denial] = []
        """What its scripts were denied when it ran last."""
        self.given_up = False
        """The client has hung up while there was no leader to ask."""

    def end(self, reply: bytes) -> None:
        """Nothing more is to be done but to tell the reply."""
        self.ended(reply)
        self.finish(reply)

    def ended(self, reply: bytes) -> None:
        """Called before ``finish``."""

    def run(self, state: Draft, budget: Budget) -> bytes | Awaitable[bytes]:
        """The reply; it has to be awaited where there are scripts. A job may be run several
        times."""
        raise NotImplementedError


class Then(NamedTuple):
    """A plan, and what is done with its reply."""

    plan: Plan
    then: Callable[[bytes], Plan]


Plan = bytes | Ask | Steps | Job | Then | Publication
"""A reply known at once, or what has to be done for it. ``Steps``, a ``Job`` and ``Then`` go alone:
nothing else of the connection is under way meanwhile. A ``Publication`` goes with others only."""


# -- sessions


class Session:
    """The settings of a client's connection. Scripts have a session, too, and no connection."""

    __slots__ = (
        "acts_for",
        "address",
        "backend",
        "blocked",
        "closing",
        "cluster_aware",
        "connection",
        "database",
        "dirty",
        "kept",
        "last_command",
        "library",
        "library_version",
        "name",
        "number",
        "queue",
        "queued_as",
        "queued_bytes",
        "queued_calculating",
        "queued_database",
        "queued_keys",
        "queued_slow",
        "read_only",
        "reply_off",
        "resp3",
        "since",
        "skip_next",
        "slept_s",
        "subscriber",
        "taken",
        "tracker",
        "watched",
    )

    def __init__(self, backend: Backend, connection: ClientConnection | None = None) -> None:
        self.backend, self.connection = backend, connection
        self.acts_for = DEFAULT_USER
        """The user of a session without a connection."""
        self.number = 0
        """``CLIENT ID``."""
        self.address = ""
        self.since = backend.now()
        self.name = b""
        self.library = b""
        self.library_version = b""
        self.closing = False
        """Close after the replies so far."""
        self.last_command = ""
        self.blocked: Blocked | None = None
        """Its command, while that waits for elements."""
        self.slept_s = 0.0
        """Time for which the command under way has waited so: it does not make it a slow one."""
        self.taken = 0
        """Bytes that the commands under way take."""
        self.subscriber: Subscriber | None = None
        """Its subscriptions, while it has any."""
        self.tracker: Tracker | None = None
        """After ``CLIENT TRACKING ON``."""
        self.reset()

    def reset(self) -> None:
        """Set everything as on a new connection, except the name (``RESET`` does that itself)."""
        if self.connection is not None:
            self.connection.log_out()
        self.database = 0
        """The one that ``SELECT`` has chosen (``cache.databases``)."""
        self.resp3 = False
        self.queue: list[tuple[Command, list[bytes]]] | None = None
        """Commands after ``MULTI``; ``None`` outside."""
        self.queued_bytes = self.queued_keys = self.queued_calculating = self.queued_slow = 0
        """Bytes, keys, calculating commands and slow ones in ``queue``, which are limited
        (``dispatch``)."""
        self.queued_database = 0
        """The database after the commands in ``queue``."""
        self.queued_as: User | None = None
        """The user by whose rights they were checked."""
        self.dirty = False
        """A queued command was refused: ``EXEC`` will be."""
        self.watched: dict[bytes, int] = {}
        """Versions of the keys after ``WATCH``."""
        self.kept = 0
        """Bytes that ``queue`` and ``watched`` take."""
        self.cluster_aware = False
        """The client routes by itself: it has asked for the cluster's layout."""
        self.read_only = False
        """Replicas may answer (``READONLY``)."""
        self.reply_off = False
        self.skip_next = False
        """``CLIENT REPLY OFF`` and ``SKIP``."""
        self.stop_listening()

    def stop_listening(self) -> None:
        """Have nothing more sent to the client but replies."""
        if self.subscriber is not None:
            self.subscriber.close()
        if self.tracker is not None:
            self.tracker.close()

    @property
    def tls(self) -> bool:
        """Whether the client speaks TLS, and so has to be told addresses that do."""
        return self.connection is not None and self.connection.tls

    @property
    def admitted(self) -> bool:
        """Whether the client has said the password, if there is one."""
        return self.connection is None or self.connection.admitted

    @property
    def user(self) -> User:
        """Who asks; before a login, somebody without rights."""
        return self.acts_for if self.connection is None else self.connection.user or _STRANGER

    def describe(self) -> str:
        """The client's line of ``CLIENT LIST``."""
        return self.backend.describe(self)

    @property
    def front_may_serve(self) -> bool:
        """Whether the front may take the client's usual commands: nothing that was set up concerns
        them."""
        return (
            self.queue is None
            and not self.watched
            and self.backend.monitors is None
            and self.backend.pause is None
            and self.subscriber is None
            and self.tracker is None
            and not (self.reply_off or self.skip_next or self.read_only or self.closing)
        )

    @property
    def settings(self) -> tuple[object, ...]:
        """Settings of the connection that commands of a transaction may change."""
        return tuple(getattr(self, name) for name in _SETTINGS)

    @settings.setter
    def settings(self, values: tuple[object, ...]) -> None:
        for name, value in zip(_SETTINGS, values, strict=True):
            setattr(self, name, value)

    def mutes(self, plan: Plan) -> bool:
        """Whether the client wants no reply to the command with this plan (``CLIENT REPLY``)."""
        muted = self.reply_off or self.skip_next
        # ``SKIP``, which itself has no reply, is about the command after it.
        self.skip_next = self.skip_next and plan == b""
        return muted

    def groups(self, *, recently: bool = False) -> Sequence[int]:
        """The groups that a command about all keys is about.

        They are this node's own for a client that asks every node and adds up what they say, or
        every key would count several times. Such a client has asked for the layout and has not
        named its library, as ``redis-cli --cluster``. Libraries ask with one of many connections,
        and the answer must not depend on which one they use next. ``recently``: with the groups
        that were this node's until some minutes ago.
        """
        if self.adds_up:
            return self.backend.service.advertised_groups(recently=recently)
        return range(self.backend.groups)

    @property
    def adds_up(self) -> bool:
        """Whether the client adds up what all nodes say (``groups``)."""
        return self.cluster_aware and not self.library

    def end_transaction(self) -> None:
        """End the transaction, after ``EXEC`` or ``DISCARD``."""
        self.queue, self.dirty = None, False
        self.queued_bytes = self.queued_keys = self.queued_calculating = self.queued_slow = 0
        self.forget_watched()

    def keep(self, arguments: Sequence[bytes]) -> int:
        """Count what stays until the transaction ends. Returns its length."""
        length = sum(map(len, arguments))
        self.kept += length + ARGUMENT_BYTES * (len(arguments) + 1)
        return length

    def forget_watched(self) -> None:
        """Forget the watched keys, after ``UNWATCH`` or the end of a transaction."""
        self.watched, self.kept = {}, 0


_STRANGER: Final = User(b"default")
_SETTINGS: Final = (
    "cluster_aware",
    "database",
    "library",
    "library_version",
    "name",
    "read_only",
    "reply_off",
    "resp3",
    "skip_next",
)

# -- declarations

MAX_OPTIONS: Final = 32
"""Arguments of a command whose declaration gives no ``most``."""
MAX_NAMES: Final = 1024
"""Names that a command looks up in tables of the node: of commands, scripts or clients."""
MAX_KEYS: Final = MAX_TRANSACTION_KEYS
"""Keys of a command that does the same to each of them, in pieces."""
MAX_KEYS_AT_ONCE: Final = MAX_ATOMIC_OPERATIONS
"""Keys of a command that does something to all of them at once."""
MAX_OPTION_BYTES: Final = MAX_PATTERN_BYTES
"""All arguments of a command that are neither keys nor values have so many bytes together, and
``NAME_BYTES`` more for each of them: one long pattern, or many names."""
NAME_BYTES: Final = 16
NOWHERE: Final = 2**31
"""Value of ``Command.values`` and ``secret_at`` when no argument is one."""

# For ``Command.keys_at``
ONE_KEY: Final = (1, 1, 1)
TWO_KEYS: Final = (1, 2, 1)
ALL_KEYS: Final = (1, -1, 1)
PAIRS: Final = (1, -1, 2)
KEY_OF_SUBCOMMAND: Final = (2, 2, 1)

# Redis's flags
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
"""Categories that are not called like the group of commands."""
_OTHER_CATEGORIES: Final = {
    name: changes
    for changes, names in {
        "+dangerous": "flushall flushdb keys info restore",
        "+admin +dangerous": "role lastsave",
        "-keyspace +set +sortedset +list +dangerous": "sort sort_ro",
        "+connection": "command",
        "-keyspace -read": "memory",
        "-keyspace": "memory|usage",
        "-pubsub": "pubsub|help",
        "+write": "function|load function|delete function|flush function|restore",
    }.items()
    for name in names.split()
}
"""Where Redis's categories do not follow from a command's group and flags."""

Handler = Callable[[Session, list[bytes]], Plan]
"""Makes the plan of a call (``Command.plan``). Keys have the prefix of the client's database, but
not those of scripts, whose commands add it."""


class Command(NamedTuple):
    """The declaration of a command."""

    group: str
    """The group in Redis's documentation."""
    name: str
    arity: int
    """Number of arguments, the name included; -3 means 3 or more."""
    flags: str
    """Redis's flags, as ``COMMAND INFO`` shows them."""
    handler: Handler
    keys_at: tuple[int, int, int] = (0, 0, 0)
    """Places of the first key and the last one (negative: from the end), and the step between
    keys; the first is 0 when there are none."""
    counted: int = 0
    """The place of an argument that says how many keys follow it; 0: there is none."""
    most: int = MAX_OPTIONS
    """Most arguments after the name, when the arity is negative."""
    values: int = NOWHERE
    """Place of the first argument that may be as long as a value. Those before it are keys, or
    options, numbers, names and patterns, which are short."""
    secret_at: int = NOWHERE
    """Place of the first argument that may be a password, or stand behind one: ``MONITOR`` and
    ``SLOWLOG`` tell none from there on."""
    join: Callable[[Sequence[bytes]], bytes] | None = None
    """Joins the replies to the pieces of a command with very many keys, all of whose arguments are
    keys."""
    edits: bool = False
    """The command makes a new value of the old one, perhaps of megabytes or thousands of digits."""
    queued: bool = True
    """The command waits for ``EXEC`` after ``MULTI``."""
    subcommands: Mapping[str, int] = {}
    """Subcommands and their arities, which count both names."""
    key_flags: str = ""
    """Effects on the keys, in Redis's words (``COMMAND GETKEYSANDFLAGS``): to the first one, and
    behind a comma to the others. Empty: it reads them, or reads and changes them."""
    options: str = ""
    """Supported options, for docs/redis.md."""
    level: int = 0
    """The level (``runtime.cluster_version``) that the cluster must have reached; 0: no
    requirement. With any other value, a node that has just started first waits for the membership
    list."""
    find_keys: Callable[[Sequence[bytes]], Sequence[bytes]] | None = None
    """Finds the keys among the words behind the name, instead of ``keys_at``."""
    adds_prefix: bool = False
    """The handler gets the keys as the client names them."""
    admin: str = ""
    """Its subcommands that are for administrators, if not all are (the flag ``admin``)."""
    channels: slice | None = None
    """The arguments that are channels."""

    @property
    def names(self) -> list[str]:
        """Its name, and those of its subcommands, such as ``config|get``."""
        parts = [*self.subcommands, "help"] if self.subcommands else []
        return [self.name, *(f"{self.name}|{each}" for each in parts)]

    def full_name(self, args: list[bytes]) -> str:
        """The one of ``names`` that is called."""
        if not self.subcommands or len(args) < 2:
            return self.name
        return f"{self.name}|{args[1][:128].lower().decode(errors='replace')}"

    def categories(self, name: str) -> set[str]:
        """The categories of one of its ``names``, as Redis has them."""
        flags, part = self.flags.split(), name.partition("|")[2]
        if self.subcommands and not part and not self.accepts(1):
            return {"slow"}  # only its subcommands are called
        found = {_CATEGORY_OF_GROUP.get(self.group, self.group), "slow"}
        if "fast" in flags:
            found = found - {"slow"} | {"fast"}
        if part != "help":
            found.update(each for each in ("write", "blocking") if each in flags)
            if self.reads and self.group != "scripting":
                found.add("read")
            if "admin" in flags or part in self.admin.split():
                found |= {"admin", "dangerous"}
        for change in _OTHER_CATEGORIES.get(name, _OTHER_CATEGORIES.get(self.name, "")).split():
            found = found | {change[1:]} if change[0] == "+" else found - {change[1:]}
        return found & {*CATEGORIES}

    def accepts(self, count: int) -> bool:
        """Whether it takes so many arguments, its name included."""
        return _accepts(self.arity, count)

    def check_subcommand(self, args: list[bytes]) -> None:
        """``RedisError`` unless the subcommand is known and takes so many arguments."""
        if not self.subcommands or len(args) < 2:
            return
        given = args[1][:128].decode(errors="replace")
        part = self.full_name(args).partition("|")[2]
        arity = 2 if part == "help" else self.subcommands.get(part)
        if arity is None:
            raise RedisError(f"ERR unknown subcommand '{given}'. Try {self.name.upper()} HELP.")
        if not _accepts(arity, len(args)):
            name = self.full_name(args)
            raise RedisError(f"ERR wrong number of arguments for '{name}' command")

    def check(self, session: Session, args: list[bytes]) -> None:
        """``RedisError`` unless the arguments are within the limits and, for a client that routes
        by itself, this is the node to ask."""
        keys, backend = self.check_lengths(session, args), session.backend
        if self.level:
            backend.require_level(self.level, self.name)
        if session.cluster_aware and keys:
            backend.counters.routed += len(keys)
            if not (session.read_only and self.reads):
                backend.check_route(keys, session.tls)

    def check_lengths(self, session: Session, args: list[bytes]) -> list[bytes]:
        """The keys. ``RedisError`` unless the arguments are within the limits."""
        self.check_size(args)
        keys, limit = self.keys(args), session.backend.longest_key
        for key in keys:
            if len(key) > limit:
                raise RedisError(f"ERR key has {len(key)} bytes, max_key_bytes is {limit}")
        for name in args[self.channels] if self.channels else ():
            if len(name) > limit:
                raise RedisError(f"ERR channel has {len(name)} bytes, max_key_bytes is {limit}")
        return keys

    def check_size(self, args: list[bytes]) -> None:
        """``RedisError`` when there are more arguments than one command may have, or the options
        are too long: the time that it takes the node grows with both."""
        if self.arity < 0 and len(args) > self.most + 1:
            raise RedisError(
                f"ERR '{self.name}' takes at most {self.most} arguments, not {len(args) - 1}; send"
                " several commands"
            )
        last = self.keys_at[1]
        options = args[last + 1 : self.values] if last >= 0 else None
        if not options:
            return
        size, most = sum(map(len, options)), MAX_OPTION_BYTES + NAME_BYTES * len(options)
        if size > most:
            raise RedisError(
                f"ERR what '{self.name}' is told beside keys and values has {size} bytes, not at"
                f" most {most}"
            )

    def keys(self, args: list[bytes]) -> list[bytes]:
        """The keys that a call names."""
        first, last, step = self.keys_at
        if self.find_keys is not None:
            try:
                return [*self.find_keys(args[1:])]
            except RedisError:  # its plan says so, which in a transaction is at ``EXEC``
                return []
        if self.counted:
            count = parse_integer(args[self.counted])
            return args[self.counted + 1 :][: max(0, count or 0)]
        if not first:
            return []
        return args[first : (last if last > 0 else len(args) + last) + 1 : step]

    def plan(self, session: Session, args: list[bytes]) -> Plan:
        """The plan of a call. ``RedisError``: that is the reply."""
        first, last, step = self.keys_at
        if first and not self.adds_prefix:
            end = len(args) if last < 0 else min(last + 1, len(args))
            # In database 0 only a key that begins with a null byte is looked at.
            if session.database or min(args[first:end:step], default=b"") < b"\1":
                args = args[:]
                for place in range(first, end, step):
                    args[place] = stored_key(session.database, args[place])
        return self.handler(session, args)

    @property
    def reads(self) -> bool:
        """Whether it changes nothing."""
        return "readonly" in self.flags

    @property
    def quick(self) -> bool:
        """Whether it takes little time: it names its keys, or has the flag ``fast``."""
        return self.keys_at[0] > 0 or self.counted > 0 or self.adds_prefix or "fast" in self.flags

    @property
    def no_auth(self) -> bool:
        """Whether clients may call it before ``AUTH``."""
        return "no_auth" in self.flags


def stored_key(database: int, key: bytes) -> bytes:
    """A client's key as it is stored (``cache.databases``). ``RedisError``: it is one of database 0
    that would be another one's."""
    if database:
        return PREFIXES[database] + key
    if other := database_of(key):
        raise RedisError(
            f"ERR keys that begin with \\x00db{other:x}: are those of database {other}"
        )
    return key


def _accepts(arity: int, count: int) -> bool:
    return count == arity if arity > 0 else count >= -arity


TABLE: Final[dict[bytes, Command]] = {}
"""All commands, by name in capitals."""


def declare(
    group: str,
    name: str,
    arity: int,
    flags: str,
    keys_at: tuple[int, int, int] = (0, 0, 0),
    **more: Any,
) -> Callable[[Handler], Handler]:
    """Declare that the decorated function handles a command. ``more``: other fields of
    ``Command``."""

    def add(handler: Handler) -> Handler:
        subcommands = more.get("subcommands")
        answer = _with_help(name, subcommands, handler) if subcommands else handler
        command = Command(group, name, arity, flags, answer, keys_at, **more)
        TABLE[name.upper().encode()] = command
        for each in command.names:
            register(each, " ".join(command.categories(each)))
        return handler

    return add


def _with_help(command: str, subcommands: Mapping[str, int], handler: Handler) -> Handler:
    """A handler that also answers the subcommand ``HELP``."""
    head = f"{command.upper()} <subcommand> [<arg> [value] [opt] ...]. Subcommands are:"
    names = [*(name.upper() for name in subcommands), "HELP", "    Print this help."]

    def answer(session: Session, args: list[bytes]) -> Plan:
        if len(args) == 2 and args[1].upper() == b"HELP":
            return array(simple(line) for line in (head, *names))
        return handler(session, args)

    return answer
