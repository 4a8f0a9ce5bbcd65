"""A memcached client connection: turns commands into operations, and results into replies.

When the connection is idle, its buffered commands form one batch. The batch ends before the first
command that must run alone or must wait for an earlier command. The operations of a batch are
submitted together, and its replies are written in order.
"""

import asyncio
from collections import Counter
from collections.abc import Sequence
from functools import partial
from typing import Any, Final

import structlog

from raftcache.cache.ops import Get, Result, Status
from raftcache.cluster.request_context import RequestContext
from raftcache.compat.memcached import binary, meta, text
from raftcache.compat.memcached.backend import MemcachedBackend
from raftcache.compat.memcached.operations import (
    FORBIDDEN,
    REQUEST_FAULTS,
    REVOKED_ERROR,
    UNAVAILABLE,
    MemcachedError,
    Operations,
    Probe,
    Reply,
    Steps,
    key_of,
)
from raftcache.compat.memcached.parser import (
    MAX_LINE_BYTES,
    MAX_UNAUTHENTICATED_BYTES,
    MemcachedCommand,
    MemcachedParser,
    ProtocolError,
)
from raftcache.compat.memcached.permissions import PermissionChecker
from raftcache.native import core
from raftcache.server.acl import LoginFailure, User
from raftcache.server.net import cross_protocol
from raftcache.server.net.connection import ClientConnection, DisconnectReason
from raftcache.server.net.cross_protocol import NEEDS_TLS
from raftcache.server.net.fastpath import MEMCACHED
from raftcache.server.net.listener import Server
from raftcache.server.net.memory_budget import EVICTION_MESSAGE
from raftcache.server.net.output_buffer import Rendered, join_chunks

COMMANDS: Final = text.COMMANDS | meta.COMMANDS
ADMIN_COMMANDS: Final = ([b"stats"], [b"version"])
"""Commands that are allowed in a reserved connection slot."""
MAX_BATCH_COMMANDS: Final = 1024
MAX_BATCH_BYTES: Final = 1024 * 1024
DISCONNECT_MESSAGES: Final = {
    DisconnectReason.TOO_MANY_CLIENTS: b"ERROR Too many open connections\r\n",
    DisconnectReason.MEMORY_LIMIT: f"SERVER_ERROR {EVICTION_MESSAGE}\r\n".encode(),
    DisconnectReason.TLS_REQUIRED: f"CLIENT_ERROR {NEEDS_TLS}\r\n".encode(),
}
ARG_OVERHEAD_BYTES: Final = 56
_KEYLESS_COMMANDS: Final = (*ADMIN_COMMANDS, [b"mn"], [b"verbosity"], [b"quit"])
_UNSUPPORTED_WITH_NOREPLY: Final = ([b"cache_memlimit"], [b"slabs"])
_UNAUTHENTICATED: Final = b"CLIENT_ERROR unauthenticated\r\n"
_AUTH_FAILED: Final = b"CLIENT_ERROR authentication failure\r\n"
_BUSY: Final = "SERVER_ERROR too many pending authentication attempts; try again"
LOGIN_KEY: Final = b"login"
"""Any ``set`` of this key may be a login. Of other keys, only those before the first write may."""

_log: Any = structlog.get_logger("raftcache.compat.memcached")


def acl_commands(args: Sequence[bytes]) -> list[str]:
    """Return the Redis commands as which a text or binary command is authorized."""
    spec = COMMANDS.get(args[0])
    names = "" if spec is None else spec.acl_commands
    return (names if isinstance(names, str) else names(args)).split()


class Call:
    """A command in progress. If ``client`` is given, its user's permissions are checked."""

    def __init__(
        self,
        backend: MemcachedBackend,
        command: MemcachedCommand,
        client: ClientConnection | None = None,
    ) -> None:
        args = command.args
        self.name = args[0] if args and args[0] in COMMANDS else b"unknown"
        self.size = len(command.value) + sum(map(len, args)) + ARG_OVERHEAD_BYTES * len(args)
        self._counters = backend.counters
        self._service = backend.context.service
        self.exclusive = False
        """Whether this command must run alone (see ``operations.EXCLUSIVE``)."""
        self.ops: Operations = ()
        """The operations to submit next."""
        self.reply: Reply | None = None
        self.code = 200
        """HTTP-style status code for metrics."""
        self._noreply = False
        self._frame = command.frame
        self.cas = self.name == b"cas" or (command.frame is not None and command.frame.cas > 0)
        if command.frame is not None:
            self._steps = binary.run(backend, command)
            args = [*args, command.frame.key]
        else:
            spec = COMMANDS.get(self.name)
            if spec is None or not spec.min_args <= len(args) <= (spec.max_args or len(args)):
                self._noreply = args[:1] in _UNSUPPORTED_WITH_NOREPLY and args[-1] == b"noreply"
                self._fail("ERROR")
                return
            # ``noreply`` is the last argument, unless that argument is the key.
            is_key = self.name == b"delete" and len(args) == 2
            self._noreply = spec.max_args is not None and args[-1] == b"noreply" and not is_key
            self._steps = spec.run(backend, command)
        if client is not None:
            self._steps = _with_permission_checks(
                self._steps, PermissionChecker(client, acl_commands(args)), args
            )
        self.advance(None)

    def advance(self, results: Sequence[Result] | None) -> None:
        """Run the command until it sets ``ops`` or ``reply``. Pass None on the first call."""
        try:
            self.ops = self._steps.send(results)  # type: ignore[arg-type]  # None starts it
            while self.exclusive and not self.ops:
                self.ops = self._steps.send(())
            self.exclusive = not self.ops or self.exclusive
        except StopIteration as end:
            self.reply = () if self._noreply else end.value
        except MemcachedError as error:
            self._fail(str(error))
        except Exception:
            _log.exception("command failed")
            self._fail("SERVER_ERROR internal error; see the node's log for details")

    def revoke(self) -> None:
        """Fail the command, which must not have submitted an operation."""
        self.ops = ()
        self.exclusive = False
        self._fail(REVOKED_ERROR)

    def on_results(self, results: Sequence[Result]) -> None:
        self._counters.count_keys(self.name, self.cas, self.ops, results)
        self.advance(results)

    def overtakes(self, probed_keys: dict[bytes, bool]) -> bool:
        """Return whether this command could run between a ``Probe`` and its next step.

        ``probed_keys`` maps the key of each probe in the batch to its ``may_store``.
        """
        for op in self.ops:
            may_store = probed_keys.get(key_of(op))
            if may_store or (may_store is not None and type(op) is not Get):
                return True
        return False

    @property
    def unfinished(self) -> bool:
        """Always False, because a reply is complete when it is queued (see ``LazyReply``)."""
        return False

    def render(self) -> Rendered:
        return join_chunks(self.reply or ())

    @property
    def weight(self) -> int:
        return sum(map(len, self.reply or ()))

    def _fail(self, error: str) -> None:
        if error == UNAVAILABLE and (reason := self._service.reporter.no_cluster_reason()):
            error = f"{error}: {reason}"
        is_failure = error.startswith("SERVER_ERROR") and not error.startswith(REQUEST_FAULTS)
        self.code = 500 if is_failure else 400
        if error.startswith(FORBIDDEN):
            self.code = 403
        if self._frame is not None:
            self.reply = binary.error_reply(self._frame, error)
        else:
            self.reply = () if self._noreply else (f"{error}\r\n".encode(),)


def _with_permission_checks(
    steps: Steps, permissions: PermissionChecker, args: list[bytes]
) -> Steps:
    """Check the permissions on the keys of each step before it is submitted."""
    permissions.check_command(accesses_data=args[:1] not in _KEYLESS_COMMANDS)
    try:
        ops = next(steps)
        while True:
            permissions.check_keys(ops)
            if permissions.withholds_lease(ops):
                ops = steps.send((Result(Status.PRECONDITION_FAILED),))
            else:
                ops = steps.send((yield ops))
    except StopIteration as end:
        reply: Reply = end.value
        return reply


class MemcachedConnection(ClientConnection):
    fastpath_commands = tuple(
        "".join(acl_commands([name.encode()])) for name, _ in core.MEMCACHED_COMMANDS
    )

    def __init__(self, server: Server[MemcachedConnection], backend: MemcachedBackend) -> None:
        super().__init__(server)
        self.protocol = MEMCACHED
        self._backend = backend
        self._counters = backend.counters
        self._parser = MemcachedParser(MAX_UNAUTHENTICATED_BYTES, MAX_UNAUTHENTICATED_BYTES)
        self._deferred: MemcachedCommand | None = None
        """A command that is waiting for the current batch or for the user table."""
        self._calls: list[Call] = []
        """The current batch."""
        self._next: Call | None = None
        """A command that could not join the current batch and will start the next batch."""
        self._started = 0.0
        """Time at which the current batch started, on the monotonic clock."""
        self._not_a_login: MemcachedCommand | None = None
        """The deferred ``set``, if its value has a user's name but not the password."""

    def revoke(self) -> None:
        super().revoke()
        if self._next is not None:
            self._next.revoke()

    def feed(self, data: bytes) -> None:
        self._parser.feed(data)

    @property
    def backlog(self) -> int:
        return len(self._parser) + (self._next is not None) + (self._deferred is not None)

    @property
    def mid_request(self) -> bool:
        return self._parser.mid_request

    @property
    def input_bytes(self) -> int:
        held = len(self._parser) + (0 if self._deferred is None else len(self._deferred.value))
        return held + sum(call.size for call in (*self._calls, self._next) if call)

    @property
    def request_bytes(self) -> int:
        parsed_bytes = self.input_bytes - len(self._parser)
        return parsed_bytes + max(self._parser.request_bytes, self.unread_backlog)

    @property
    def announced_bytes(self) -> int:
        return max(0, self._parser.request_bytes - len(self._parser))

    def discard_input(self) -> None:
        self._parser = MemcachedParser(0, 0)
        self._next = None
        self._deferred = None

    def disconnect_message(self, reason: DisconnectReason) -> bytes:
        return DISCONNECT_MESSAGES[reason]

    def begin(self) -> None:
        """Start the next batch from the buffered commands."""
        self._started = self.now()
        if self.identity.authenticated:
            self._parser.max_line_bytes = MAX_LINE_BYTES
            self._parser.max_value_bytes = self._backend.limits.max_value_bytes
        try:
            self._plan()
        except ProtocolError as error:
            if not self._calls:
                self._backend.context.clients.log_protocol_error(
                    "memcached", str(error), self.host, self._started
                )
                self.close_with(f"CLIENT_ERROR {error}\r\n".encode())
        if self._calls:
            self.busy = True
            since = self.arrival.begin(self._started)
            self._submit(self.begin_request(since, self._backend.limits.default_timeout))

    def _resembles_login(self, command: MemcachedCommand) -> bool:
        """Return whether a command of an authenticated client may be a text login."""
        if command.args[:1] != [b"set"] or command.frame or not self.access.current:
            return False
        key = b"".join(command.args[1:2])
        if command is self._not_a_login or not self.may_be_login(key, command.value):
            return False
        user = self.access.users.get(command.value.partition(b" ")[0])
        # For a user that takes any password, a value such as "default theme" would be lost.
        if user is not None and (key == LOGIN_KEY or not user.no_password):
            return True
        self.has_stored = True
        return False

    def _login(self, command: MemcachedCommand) -> None:
        """Handle a possible login, or any command from an unauthenticated client.

        A text client authenticates with a ``set`` whose value is the user name and password.
        """
        frame = command.frame
        self.busy = True
        if frame is not None:
            credentials = binary.credentials(command, frame)
        elif command.args[:1] == [b"set"] and not command.error:
            user, _, password = command.value.partition(b" ")
            credentials = user, password
        else:
            credentials = None
        if credentials is not None:
            finish = partial(self._finish_login, command, *credentials)
            self.access.log_in(*credentials, self, finish)
        else:
            self._send_reply(binary.auth_reply(frame, False) if frame else (_UNAUTHENTICATED,))

    def _finish_login(
        self, command: MemcachedCommand, name: bytes, password: bytes, outcome: User | LoginFailure
    ) -> None:
        frame = command.frame
        if isinstance(outcome, User):
            self.log_in(outcome, password)
            self._backend.context.audit.login(self, name)
            self._send_reply(binary.auth_reply(frame, True) if frame else (b"STORED\r\n",))
        elif outcome is LoginFailure.INVALID_CREDENTIALS:
            self.record_auth_failure(name)
            if frame is None and self.identity.authenticated and command.args[1] != LOGIN_KEY:
                self.has_stored = True
                self._deferred = self._not_a_login = command
                self._send_reply(())
            else:
                self._send_reply(binary.auth_reply(frame, False) if frame else (_AUTH_FAILED,))
        else:
            error = _BUSY if outcome is LoginFailure.BUSY else UNAVAILABLE
            self._send_reply(
                binary.error_reply(frame, error) if frame else (f"{error}\r\n".encode(),)
            )

    def _send_reply(self, reply: Reply) -> None:
        self.arrival.reset()
        asyncio.get_running_loop().call_soon(self.reply, (b"".join(reply),))

    def _defer_for_acls(self, accesses_data: bool) -> bool:
        """Return True if the connection must now wait for a current user table."""
        timeout_s = self._backend.limits.default_timeout

        def on_ready() -> None:
            if self.disconnected:  # it may have retried elsewhere, so expire its commands
                self.arrival.since -= timeout_s
            self.busy = False
            self.resume_processing()

        deadline = self.arrival.begin(self._started) + timeout_s
        self.busy = self.access.wait_until_current(accesses_data, deadline, on_ready)
        return self.busy

    def _next_command(self) -> MemcachedCommand | None:
        """Return the next command, or None if it is incomplete or the connection is closing."""
        command = self._parser.next()
        if command is None:
            return None
        args = command.args
        # A web page can make a browser send HTTP to this port; never execute the body.
        is_http = len(args) == 3 and args[2].startswith(b"HTTP/")
        is_http = (is_http and args[0] not in COMMANDS) or cross_protocol.is_http(args)
        if args[:1] == [b"quit"] or is_http:
            self.stop_input()
            return command if command.frame is not None else None
        return command

    def _plan(self) -> None:
        """Collect the buffered commands that will be submitted together as the next batch."""
        size = 0
        reads = 0
        max_reads = self._budget.pipeline_reads(self._backend.context.service.pending_operations())
        probed_keys: dict[bytes, bool] = {}
        while not self._calls or (
            len(self._calls) < MAX_BATCH_COMMANDS
            and size < MAX_BATCH_BYTES
            and reads < max_reads
            and not self._tick.exhausted
        ):
            call, self._next = self._next, None
            if call is None:
                command = self._deferred or self._next_command()
                self._deferred = None
                if command is None or not self._may_begin(command):
                    return
                allowed = not self.reserved or command.args[:1] in ADMIN_COMMANDS
                if not allowed and not self.claim_regular_slot():
                    self.reject_over_limit()
                    return
                self.has_sent_request = True
                user = self.identity.user
                unchecked = user and user.unrestricted and self.access.current
                call = Call(self._backend, command, None if unchecked else self)
            if (call.exclusive and self._calls) or (probed_keys and call.overtakes(probed_keys)):
                self._next = call
                return
            self._calls.append(call)
            size += call.size
            reads += 0 if call.name == b"set" else len(call.ops)
            if call.exclusive:
                if call.name == b"flush_all":
                    self._backend.flush_login = self.identity.logins[-1]
                call.advance(())
                return
            if type(call.ops) is Probe:
                probed_keys[key_of(call.ops[0])] = call.ops.may_store

    def _may_begin(self, command: MemcachedCommand) -> bool:
        """Return False if ``command`` was deferred or handled as a login attempt."""
        access = self.access
        is_login = not self.identity.authenticated or binary.is_sasl(command.frame)
        is_login = is_login or self._resembles_login(command)
        if access.current and not is_login:
            self._not_a_login = None
            return True
        accesses_data = not is_login and command.args[:1] not in _KEYLESS_COMMANDS
        if self._calls or (not access.current and self._defer_for_acls(accesses_data)):
            self._deferred = command
            return False
        if is_login:
            self._login(command)
        return not is_login

    def _submit(self, context: RequestContext) -> None:
        """Submit the batch's next operations, or queue the replies if there are none."""
        if self.transport is None:
            return
        waiting = [call for call in self._calls if call.reply is None]
        if waiting:
            ops = [op for call in waiting for op in call.ops]
            self._backend.submit(context, ops, partial(self._on_results, context, waiting))
            return
        now = self.now()
        calls = self._calls
        if not context.reached_deadline(now, ()):
            self.arrival.reset()
        for (name, code), count in Counter((call.name, call.code) for call in calls).items():
            self._counters.observe(name.decode(), code, now - self._started, count)
            if name == b"flush_all" and code not in (400, 403) and self.identity.user is not None:
                self._backend.context.audit.change(self, self.identity.user.name, "flushall")
        self._calls = []
        self.reply(calls)

    def _on_results(
        self, context: RequestContext, waiting: Sequence[Call], results: Sequence[Result]
    ) -> None:
        if self._tick.exhausted:
            self._tick.defer(partial(self._process_results, context, waiting, results))
        else:
            self._process_results(context, waiting, results)

    def _process_results(
        self, context: RequestContext, waiting: Sequence[Call], results: Sequence[Result]
    ) -> None:
        """Continue the batch. Abort on an error, so that the client does not wait forever."""
        may_have_written = any(type(call.ops) is not Probe for call in waiting)
        try:
            offset = 0
            for call in waiting:
                start, offset = offset, offset + len(call.ops)
                call.on_results(results[start:offset])
        except Exception:
            _log.exception("failed to build memcached replies")
            self.abort()
        if all(call.reply is not None for call in waiting):
            self._submit(context)
        else:
            context = context.shielded() if may_have_written else context
            self._tick.defer(partial(self._submit, context))  # yield to other clients
