"""Per-client state of the RESP server."""

import weakref
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final

from msgspec.msgpack import decode

from raftcache.cache.keyspace.ring import Arc
from raftcache.cache.ops import Atomic, Packed, Read, Result, Write
from raftcache.cluster.batches import FinishCallback
from raftcache.cluster.request_context import RequestContext
from raftcache.compat.redis.commands.spec import TABLE, CommandSpec
from raftcache.compat.redis.server.backend import Backend
from raftcache.compat.redis.server.parser import ARGUMENT_BYTES
from raftcache.compat.redis.server.plans import ANONYMOUS_USER, Plan
from raftcache.runtime.coroutines import Reply
from raftcache.server.acl import User
from raftcache.server.acl.user import DEFAULT_USER
from raftcache.server.net.memory_budget import ACCOUNTING_BYTES

if TYPE_CHECKING:
    from raftcache.compat.redis.scripting.outcomes import Outcome
    from raftcache.compat.redis.server.commands.keyspace.blocking import BlockedCommand
    from raftcache.compat.redis.server.commands.pubsub import Subscriber
    from raftcache.compat.redis.server.commands.tracking import Tracker
    from raftcache.compat.redis.server.connection import Connection

QUEUED_COMMAND_BYTES: Final = 128
"""Memory overhead of a queued command, excluding its arguments."""
VERSION_POLL_S: Final = 0.02

type QueuedCommand = tuple[CommandSpec, list[bytes]] | bytes
"""A command with its arguments or, to save memory, only the arguments as MessagePack."""


def commands_in(queue: Iterable[QueuedCommand]) -> Iterator[tuple[CommandSpec, list[bytes]]]:
    """Yield each command of a transaction with its arguments."""
    for each in queue:
        if isinstance(each, bytes):
            args = decode(each)
            yield TABLE[args[0].upper()], args
        else:
            yield each


class Session:
    """The state and settings of one client. A script also has a session, without a connection."""

    __slots__ = (
        "_connection",
        "address",
        "argv_bytes",
        "backend",
        "blocked",
        "blocked_s",
        "client_id",
        "closing",
        "cluster_aware",
        "created_at",
        "database",
        "dirty",
        "effective_user",
        "exec_overhead",
        "has_applied_script",
        "in_transaction",
        "last_command",
        "library",
        "library_version",
        "limits",
        "name",
        "queue",
        "queued_bytes",
        "queued_database",
        "queued_keys",
        "queued_server_commands",
        "queued_user",
        "read_only",
        "reply_off",
        "resp3",
        "script_outcomes",
        "skip_next",
        "subscriber",
        "timeout_s",
        "tracker",
        "transaction_bytes",
        "watched",
        "working_bytes",
    )

    def __init__(self, backend: Backend, connection: Connection | None = None) -> None:
        self.backend = backend
        self.limits = backend.limits
        self._connection = None if connection is None else weakref.ref(connection)
        self.effective_user = DEFAULT_USER if connection is None else ANONYMOUS_USER
        """The user if there is no connection: a script's user, or one without permissions."""
        self.in_transaction = False
        """Whether the command whose handler is running is part of a transaction."""
        self.timeout_s = self.limits.default_timeout
        """The timeout of each command. Only an HTTP client can change it."""
        self.client_id = 0
        self.address = ""
        self.created_at = backend.now()
        self.name = b""
        self.library = b""
        self.library_version = b""
        self.closing = False
        """Whether to close the connection after sending the pending replies."""
        self.last_command = ""
        self.blocked: BlockedCommand | None = None
        """The client's blocking command, while it is blocked."""
        self.blocked_s = 0.0
        """Seconds that the current command has spent blocked, which the slow log excludes."""
        self.argv_bytes = 0
        """Memory used by the arguments of the commands in progress."""
        self.working_bytes = 0
        """Memory used by the command in progress, excluding its arguments (see ``charge``)."""
        self.subscriber: Subscriber | None = None
        """The client's subscriptions, or None if it has none."""
        self.tracker: Tracker | None = None
        """The client's tracking state, or None if ``CLIENT TRACKING`` is off."""
        self.script_outcomes: list[tuple[object, Outcome]] = []
        """The client's committed scripts whose Pub/Sub messages have yet to be published."""
        self.has_applied_script = False
        """Whether any script of the client was applied, even if its reply is an error."""
        self.reset()

    def reset(self) -> None:
        """Restore the state of a new connection, except for the client name."""
        if self.connection is not None:
            self.connection.log_out()
        self.database = 0
        """The database chosen with ``SELECT`` (see ``cache.databases``)."""
        self.resp3 = False
        self.queue: list[QueuedCommand] | None = None
        """The commands queued since ``MULTI``, or None outside a transaction."""
        self.queued_bytes = self.queued_keys = self.queued_server_commands = 0
        """Running totals that ``dispatch`` checks against the transaction limits."""
        self.exec_overhead = 0
        """Estimated memory that ``EXEC`` will need beyond the copies of the arguments."""
        self.queued_database = 0
        """The database that will be selected after the queued commands have run."""
        self.queued_user: User | None = None
        """The user at ``MULTI``. If it has changed, ``EXEC`` authorizes the commands again."""
        self.dirty = False
        """Whether a command was rejected while queuing, so that ``EXEC`` will fail."""
        self.watched: dict[bytes, int] = {}
        """The version of each watched key at the time of ``WATCH``."""
        self.transaction_bytes = 0
        """Memory used by ``queue`` and ``watched``."""
        self.cluster_aware = False
        """Whether the client has requested the cluster topology and routes commands itself."""
        self.read_only = False
        """Whether the local replica may serve stale reads (``READONLY``)."""
        self.reply_off = False
        self.skip_next = False
        """Set by ``CLIENT REPLY SKIP``."""
        self.stop_push_messages()

    def stop_push_messages(self) -> None:
        """End all subscriptions and key tracking."""
        if self.subscriber is not None:
            self.subscriber.close()
        if self.tracker is not None:
            self.tracker.close()

    @property
    def connection(self) -> Connection | None:
        """The client's connection, or None for a script or if the connection has been freed.

        The reference is weak to avoid a cycle. A command in progress keeps its own connection
        alive, but not the connections of other clients.
        """
        return None if self._connection is None else self._connection()

    @property
    def tls(self) -> bool:
        """Whether the client uses TLS, and must therefore be redirected to TLS addresses."""
        return self.connection is not None and self.connection.tls

    @property
    def authenticated(self) -> bool:
        """Whether the client has authenticated, or does not need to."""
        connection = self.connection
        return self._connection is None if connection is None else connection.identity.authenticated

    @property
    def user(self) -> User:
        """The client's user. Before authentication, this is a user without permissions."""
        connection = self.connection
        if connection is None:
            return self.effective_user
        return connection.identity.user or ANONYMOUS_USER

    @property
    def revoked(self) -> bool:
        return self.connection is not None and self.connection.revoked

    def deadline(self, since: float | None = None) -> float:
        return self.backend.deadline(since, self.timeout_s)

    def begin_request(self, since: float) -> RequestContext:
        return self._client.begin_request(since, self.timeout_s)

    def wall(self) -> float:
        return self.backend.service.wall()

    def random_int(self) -> int:
        return self.backend.service.random_int()

    def admit(self, name: str, cluster_version: int, keys: Sequence[bytes], reads: bool) -> None:
        """Implement ``Caller.admit``."""
        backend = self.backend
        if cluster_version:
            backend.require_cluster_version(cluster_version, name)
        if self.cluster_aware and keys:
            backend.counters.routed += len(keys)
            if not (self.read_only and reads):
                backend.check_route(keys, self.tls)

    def describe(self) -> str:
        """Return the client's line for ``CLIENT LIST``."""
        return self.backend.describe(self)

    @property
    def fastpath_eligible(self) -> bool:
        """Whether the client's current state allows the fast path to serve it."""
        return (
            self.queue is None
            and not self.watched
            and self.backend.monitors is None
            and self.backend.pause is None
            and self.subscriber is None
            and self.tracker is None
            and not (self.reply_off or self.skip_next or self.closing)
        )

    @property
    def settings(self) -> tuple[object, ...]:
        """The connection settings that commands in a transaction can change."""
        return tuple(getattr(self, name) for name in _SETTINGS)

    @settings.setter
    def settings(self, values: tuple[object, ...]) -> None:
        for name, value in zip(_SETTINGS, values, strict=True):
            setattr(self, name, value)

    def suppresses_reply(self, plan: Plan) -> bool:
        """Return whether ``CLIENT REPLY`` mutes this command, and clear a pending ``SKIP``."""
        muted = self.reply_off or self.skip_next
        # ``SKIP`` has no reply itself and applies to the next command.
        self.skip_next = self.skip_next and plan == b""
        return muted

    def groups(self, *, recently: bool = False) -> Sequence[int]:
        """Return the groups that a keyspace-wide command, such as ``DBSIZE``, covers.

        If the client ``aggregates_nodes``, these are only the groups that this node leads, so that
        no key is counted twice. ``recently`` adds those that it led within the last few minutes.
        """
        if self.aggregates_nodes:
            return self.backend.service.balancer.advertised_groups(recently=recently)
        return range(self.backend.groups)

    def arcs(self, *, recently: bool = False) -> list[Arc]:
        return [self.backend.topology.slots.arcs[x] for x in self.groups(recently=recently)]

    @property
    def aggregates_nodes(self) -> bool:
        """Whether the client appears to query every node, as ``redis-cli --cluster`` does.

        Client libraries are excluded because they pool connections, and a reply must not depend on
        which connection happened to request the topology.
        """
        return self.cluster_aware and not self.library

    def end_transaction(self) -> None:
        """Clear the transaction state after ``EXEC`` or ``DISCARD``."""
        self.queue = None
        self.dirty = False
        self.queued_bytes = self.queued_keys = self.queued_server_commands = 0
        self.exec_overhead = 0
        self.unwatch_all()

    @property
    def memory_bytes(self) -> int:
        """Memory of the client's state, excluding the arguments of commands in progress."""
        size = self.transaction_bytes + self.working_bytes + len(self.name) + len(self.library)
        size += len(self.library_version) + (self.subscriber.bytes if self.subscriber else 0)
        return size + (self.tracker.memory_bytes if self.tracker else 0)

    def charge(self, size: int) -> None:
        """Charge ``size`` bytes until the command completes. This may evict the client."""
        self.working_bytes += size
        if self.connection is not None and self.working_bytes >= ACCOUNTING_BYTES:
            self.connection.account.report()

    async def reserve_reply(self, size: int, on_wait: Callable[[], object] | None = None) -> None:
        """Wait until the command may copy ``size`` more bytes into its reply.

        ``on_wait`` is called first if they do not fit at once.
        """
        if self.connection is not None and size >= ACCOUNTING_BYTES:
            turn: Reply[None] = Reply()
            client = self.connection.http_client or self.connection
            client.account.request_turn(size, partial(self.backend.call_soon, turn))
            if on_wait is not None and client in client.account.budget.responses.waiting:
                on_wait()
            await turn
            await self.restart_timeout()

    def retain(self, arguments: Sequence[bytes], overhead: int = ARGUMENT_BYTES) -> int:
        """Charge for ``arguments`` until the transaction ends, and return their total length."""
        length = sum(map(len, arguments))
        self.transaction_bytes += length + overhead * len(arguments) + QUEUED_COMMAND_BYTES
        return length

    def unwatch_all(self) -> None:
        """Clear the watched keys after ``UNWATCH`` or at the end of a transaction."""
        self.watched = {}
        self.transaction_bytes = 0

    # -- the steps of a multi-step command (see ``plans.Steps``)

    @property
    def _client(self) -> Connection:
        connection = self.connection
        assert connection is not None, "a command in progress keeps its connection alive"
        return connection

    def submit(self, ops: Sequence[Read | Write]) -> Awaitable[Sequence[Result]]:
        """Submit either reads or writes. ``Connection._run_step`` describes a disconnect."""
        return self._client.submit(ops)

    def submit_to_arcs(
        self, op: Read | Write, arcs: Sequence[Arc], halve: bool = True
    ) -> Awaitable[Sequence[Result]]:
        """Submit the keyless ``op`` to each arc (see ``service.submit_to_arcs``)."""
        return self._client.submit_to_arcs(op, arcs, halve)

    def submit_across_groups(
        self, op: Atomic | Packed, fall_back: bool = True
    ) -> Awaitable[Sequence[Result]]:
        """Apply ``op`` atomically to keys of any groups (see ``Service.atomically``)."""
        return self._client.submit_across_groups(op, fall_back)

    def wait(self, begin: Callable[[float, FinishCallback], object]) -> Awaitable[Sequence[Result]]:
        """Call ``begin(deadline, finish)`` and wait for ``finish``, even after a disconnect."""
        return self._client.wait(begin)

    def sleep(self, seconds: float) -> Awaitable[None]:
        return self._client.sleep(seconds)

    @property
    def should_yield(self) -> bool:
        """Whether planning must pause. Without a connection, it cannot, and must be short."""
        return self._connection is not None and self.backend.tick.exhausted

    def next_tick(self) -> Awaitable[None]:
        """Let other clients run."""
        resume: Reply[None] = Reply()
        self.backend.tick.defer(resume)
        return resume

    async def restart_timeout(self) -> None:
        """Restart the timeout after slow planning, and let other clients run."""
        self._client.extend_deadline()
        await self.next_tick()

    async def wait_for_cluster_version(self) -> None:
        """Wait until the cluster version is known or the command times out."""
        backend = self.backend
        deadline = self.backend.deadline()
        while not backend.cluster_version and backend.now() < deadline:
            await self.sleep(VERSION_POLL_S)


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
