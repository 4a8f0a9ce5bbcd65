"""Connection management commands, including ``CLIENT``."""

from collections.abc import Callable, Iterable
from functools import partial
from itertools import islice
from typing import Final

from raftcache.cluster.batches import FinishCallback
from raftcache.cluster.messages import Topic
from raftcache.compat.redis.commands.arguments import (
    SYNTAX,
    database_argument,
    integer_argument,
    options,
)
from raftcache.compat.redis.commands.spec import (
    CONNECTION,
    MAX_NAMES,
    MAX_OPTION_BYTES,
    SERVER,
    CommandSpec,
)
from raftcache.compat.redis.server.commands.admin.monitor import Monitors
from raftcache.compat.redis.server.commands.admin.pause import MAX_PAUSE_MS, Pause
from raftcache.compat.redis.server.commands.admin.sentinel import role
from raftcache.compat.redis.server.commands.tracking import (
    caching,
    redirect_of,
    tracking,
    tracking_info,
)
from raftcache.compat.redis.server.plans import Plan
from raftcache.compat.redis.server.replies import (
    NULL,
    OK,
    REDIS_VERSION,
    ZERO,
    RedisError,
    array,
    bulk,
    integer,
    mapping,
    simple,
    verbatim,
)
from raftcache.compat.redis.server.session import Session
from raftcache.native import core
from raftcache.server.acl import LoginFailure, User
from raftcache.server.acl.user import DEFAULT

_command = partial(CommandSpec, "connection")

_NO_PASSWORD: Final = (
    "ERR AUTH <password> called without any password configured for the default user. Are you sure"
    " your configuration is correct?"
)
_HELLO_NOAUTH: Final = (
    "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO AUTH"
    " <user> <pass> option can be used to authenticate the client and select the RESP protocol"
    " version at the same time"
)
_WRONG_PASSWORD: Final = "WRONGPASS invalid username-password pair or user is disabled."
_AUTH_BUSY: Final = "TRYAGAIN Too many authentication attempts are pending; retry later"
_ACLS_STALE: Final = "CLUSTERDOWN This node's ACLs are not up to date; try another node"
_BAD_PROTOCOL: Final = "NOPROTO unsupported protocol version"

CLIENTS_PER_TICK: Final = 256
"""Number of clients that ``CLIENT LIST`` formats per event-loop iteration."""

_TYPES: Final = (b"normal", b"master", b"replica", b"slave", b"pubsub")
_BAD_ID: Final = "ERR client-id should be greater than 0"

ClientFilter = Callable[[Session], bool]
"""A predicate that implements one filter of ``CLIENT LIST`` or ``CLIENT KILL``."""


@_command(
    "ping",
    -1,
    "fast",
    values=1,
    while_subscribed=True,
    over_http=True,
    summary="Checks that the connection is alive.",
)
def ping(session: Session, args: list[bytes]) -> Plan:
    if len(args) > 2:
        raise RedisError("ERR wrong number of arguments for 'ping' command")
    if session.subscriber and not session.resp3:
        return array([bulk(b"pong"), bulk(args[1] if len(args) == 2 else b"")])
    return bulk(args[1]) if len(args) == 2 else b"+PONG\r\n"


@_command(
    "echo", 2, "loading stale fast", values=1, over_http=True, summary="Returns its argument."
)
def echo(session: Session, args: list[bytes]) -> Plan:
    return bulk(args[1])


@_command("select", 2, "loading stale fast", summary="Selects a database.")
def select(session: Session, args: list[bytes]) -> Plan:
    session.database = database_argument(args[1])
    return OK


@_command(
    "quit",
    -1,
    f"{CONNECTION} no_auth allow_busy",
    queued=False,
    while_subscribed=True,
    summary="Closes the connection.",
)
def quit_(session: Session, args: list[bytes]) -> Plan:
    session.closing = True
    return OK


@_command(
    "reset",
    1,
    f"{CONNECTION} no_auth allow_busy",
    queued=False,
    while_subscribed=True,
    summary="Resets the state of the connection.",
)
def reset(session: Session, args: list[bytes]) -> Plan:
    session.reset()
    session.name = b""
    session.backend.shared(Monitors).remove(session)
    return simple("RESET")


@_command(
    "auth",
    -2,
    f"{CONNECTION} no_auth allow_busy",
    values=1,
    secret_at=1,
    summary="Authenticates the connection.",
)
def auth(session: Session, args: list[bytes]) -> Plan:
    """Handle ``AUTH [username] password``."""
    if len(args) > 3:
        raise RedisError(SYNTAX)
    if len(args) == 2 and session.backend.context.access.users[DEFAULT].no_password:
        raise RedisError(_NO_PASSWORD)
    return _log_in(session, args[1] if len(args) == 3 else DEFAULT, args[-1], lambda: OK)


def _log_in(
    session: Session, name: bytes, password: bytes, on_success: Callable[[], bytes]
) -> Plan:
    """Authenticate the client as ``name``. ``on_success`` builds the reply."""
    connection = session.connection
    context = session.backend.context
    assert connection is not None, "scripts cannot authenticate"
    access = context.access

    def reply(outcome: User | LoginFailure) -> bytes:
        if isinstance(outcome, User):
            connection.log_in(outcome, password)
            if session.tracker is not None:
                session.tracker.update_user()
            context.audit.login(connection, name)
            return on_success()
        if outcome is not LoginFailure.INVALID_CREDENTIALS:
            raise RedisError(_AUTH_BUSY if outcome is LoginFailure.BUSY else _ACLS_STALE)
        connection.record_auth_failure(name, describe(session))
        raise RedisError(_WRONG_PASSWORD)

    async def verify_password() -> bytes:
        outcomes: list[User | LoginFailure] = []
        started_at = connection.now()

        def begin(_deadline: float, finish: FinishCallback) -> None:
            def done(outcome: User | LoginFailure) -> None:
                outcomes.append(outcome)
                finish(())

            access.log_in(name, password, connection, done)

        await session.wait(begin)
        session.blocked_s += connection.now() - started_at
        # Check again, because the password may have changed while it was being hashed.
        failure = (
            outcomes[0]
            if isinstance(outcomes[0], LoginFailure)
            else LoginFailure.INVALID_CREDENTIALS
        )
        return reply(access.check_credentials(name, password) or failure)

    outcome = access.check_credentials(name, password)
    return verify_password if outcome is None else reply(outcome)


@_command(
    "hello",
    -1,
    f"{CONNECTION} no_auth allow_busy",
    values=1,
    secret_at=2,
    summary="Selects the protocol version, and optionally authenticates.",
)
def hello(session: Session, args: list[bytes]) -> Plan:
    """Handle ``HELLO [protover [AUTH username password] [SETNAME name]]``."""
    version = 3 if session.resp3 else 2
    name = None
    rest = iter(args[2:])
    login = list[bytes]()
    if len(args) > 1:
        requested = core.parse_integer(args[1])
        if requested is None:
            raise RedisError("ERR Protocol version is not an integer or out of range")
        if requested not in (2, 3):
            raise RedisError(_BAD_PROTOCOL)
        version = requested
    for arg in rest:
        option = arg.upper()
        if option == b"AUTH" and len(credentials := list(islice(rest, 2))) == 2:
            login = credentials
        elif option == b"SETNAME" and (value := next(rest, None)) is not None:
            name = _checked_name(value)
        else:
            raise RedisError(f"ERR Syntax error in HELLO option '{arg.decode(errors='replace')}'")
    complete = partial(_complete_hello, session, version, name)
    if login:
        return _log_in(session, login[0], login[1], complete)
    if not session.authenticated:
        raise RedisError(_HELLO_NOAUTH)
    return complete()


def _complete_hello(session: Session, version: int, name: bytes | None) -> bytes:
    session.resp3 = version == 3
    session.name = session.name if name is None else name
    return mapping(
        {
            "server": bulk(b"redis"),
            "version": bulk(REDIS_VERSION.encode()),
            "proto": integer(version),
            "id": integer(session.client_id),
            "mode": bulk(b"standalone"),
            "role": bulk(role(session)[0].encode()),
            "modules": b"*0\r\n",
        },
        session.resp3,
    )


def _checked_name(name: bytes) -> bytes:
    # The general limit on options does not apply to ``HELLO``, because passwords may be long.
    if len(name) > MAX_OPTION_BYTES:
        raise RedisError(f"ERR Client names cannot be longer than {MAX_OPTION_BYTES} bytes.")
    if any(not 33 <= byte <= 126 for byte in name):
        raise RedisError("ERR Client names cannot contain spaces, newlines or special characters.")
    return name


@_command(
    "client",
    -2,
    SERVER,
    max_args=MAX_NAMES,
    subcommands={
        "caching": 3,
        "getname": 2,
        "getredir": 2,
        "id": 2,
        "info": 2,
        "kill": -3,
        "list": -2,
        "no-evict": 3,
        "no-touch": 3,
        "pause": -3,
        "reply": 3,
        "setinfo": 4,
        "setname": 3,
        "tracking": -3,
        "trackinginfo": 2,
        "unblock": -3,
        "unpause": 2,
    },
    admin="kill list no-evict pause unblock unpause",
    current_acls="tracking",
    summary="Inspects and configures client connections.",
)
def client(session: Session, args: list[bytes]) -> Plan:
    name = args[1].upper()
    if name == b"ID":
        return integer(session.client_id)
    if name == b"GETNAME":
        return bulk(session.name) if session.name else NULL[session.resp3]
    if name == b"SETNAME":
        session.name = _checked_name(args[2])
        return OK
    if name == b"SETINFO":
        return _set_info(session, args[2], args[3])
    if name == b"INFO":
        return _list_clients(session, lambda each: each is session)
    if name == b"LIST":
        return _list(session, args)
    if name == b"KILL":
        return _kill(session, args)
    if name == b"REPLY":
        return _set_reply_mode(session, args[2].upper())
    if name in (b"NO-EVICT", b"NO-TOUCH"):
        if args[2].upper() not in (b"ON", b"OFF"):
            raise RedisError(SYNTAX)
        return OK
    if name == b"TRACKINGINFO":
        return tracking_info(session)
    if name == b"GETREDIR":
        return integer(redirect_of(session))
    if name == b"CACHING":
        return caching(session, args[2].upper())
    if name == b"PAUSE":
        return _pause(session, args)
    if name == b"UNPAUSE":
        session.backend.shared(Pause).end()
        return OK
    if name == b"UNBLOCK":
        return _unblock(session, args)
    return tracking(session, args)


def _pause(session: Session, args: list[bytes]) -> bytes:
    """Handle ``CLIENT PAUSE milliseconds [WRITE | ALL]``."""
    mode = args[3].upper() if len(args) == 4 else b"ALL"
    if len(args) > 4 or mode not in (b"WRITE", b"ALL"):
        raise RedisError("ERR CLIENT PAUSE mode must be WRITE or ALL")
    milliseconds = integer_argument(args[2], "ERR timeout is not an integer or out of range")
    if milliseconds < 0:
        raise RedisError("ERR timeout is negative")
    if milliseconds > MAX_PAUSE_MS:
        raise RedisError(f"ERR timeout exceeds the maximum pause of {MAX_PAUSE_MS} ms")
    session.backend.shared(Pause).begin(milliseconds / 1000, writes=mode == b"WRITE")
    return OK


def _unblock(session: Session, args: list[bytes]) -> bytes:
    """Handle ``CLIENT UNBLOCK id [TIMEOUT | ERROR]``."""
    if len(args) > 4 or (len(args) == 4 and args[3].upper() not in (b"TIMEOUT", b"ERROR")):
        raise RedisError("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR")
    client_id = integer_argument(args[2])
    with_error = args[-1].upper() == b"ERROR"
    for each in session.backend.sessions():
        if each.client_id == client_id and each.blocked is not None:
            each.blocked.unblock(with_error=with_error)
            return integer(1)
    return ZERO


def _set_info(session: Session, attribute: bytes, value: bytes) -> bytes:
    name = attribute.lower()
    if any(not 33 <= byte <= 126 for byte in value):
        raise RedisError(
            f"ERR {name.decode(errors='replace')} cannot contain spaces, newlines or special"
            " characters."
        )
    if name == b"lib-name":
        session.library = value
    elif name == b"lib-ver":
        session.library_version = value
    else:
        raise RedisError(f"ERR Unrecognized option '{attribute.decode(errors='replace')}'")
    return OK


def _set_reply_mode(session: Session, mode: bytes) -> bytes:
    if mode == b"ON":
        session.reply_off = session.skip_next = False
        return OK
    if mode == b"OFF":
        session.reply_off = True
        return b""
    if mode == b"SKIP":
        session.skip_next = not session.reply_off
        return b""
    raise RedisError(SYNTAX)


@_command(
    "wait", 3, "noscript", summary="Returns the number of replicas that acknowledge each write."
)
def wait(session: Session, args: list[bytes]) -> Plan:
    """This never blocks, because acknowledged writes are already stored on a majority."""
    integer_argument(args[1])
    if integer_argument(args[2], "ERR timeout is not an integer or out of range") < 0:
        raise RedisError("ERR timeout is negative")
    return integer(session.backend.min_write_replicas())


@_command("readonly", 1, CONNECTION, summary="Allows stale reads from the local replica.")
def readonly(session: Session, args: list[bytes]) -> Plan:
    session.read_only = session.tracker is None
    session.cluster_aware = True
    return OK


@_command("readwrite", 1, CONNECTION, summary="Restores linearizable reads.")
def readwrite(session: Session, args: list[bytes]) -> Plan:
    session.read_only = False
    return OK


@_command("asking", 1, "fast", summary="Does nothing, and is accepted for cluster clients.")
def asking(session: Session, args: list[bytes]) -> Plan:
    session.cluster_aware = True
    return OK


# -- CLIENT LIST, INFO and KILL


def _list(session: Session, args: list[bytes]) -> Plan:
    """Handle ``CLIENT LIST [TYPE type | USER name | ID id ...]``."""
    option = args[2].upper() if len(args) > 3 else b""
    if option in (b"TYPE", b"USER") and len(args) == 4:
        return _list_clients(session, _parse_filter(session, option, args[3]))
    if option == b"ID":
        client_ids = {integer_argument(text, "ERR Invalid client ID") for text in args[3:]}
        return _list_clients(session, lambda each: each.client_id in client_ids)
    if len(args) == 2:
        return _list_clients(session, lambda each: True)
    raise RedisError(SYNTAX)


def _kill(session: Session, args: list[bytes]) -> Plan:
    """Handle ``CLIENT KILL address``, or the form with filters, all of which must match."""
    if len(args) == 3:
        if not _disconnect_matching(session, [_by_address(args[2])]):
            raise RedisError("ERR No such client")
        return reply_when_drained(session, OK)
    filters: dict[bytes, ClientFilter] = {}  # if an option is repeated, the last one wins
    skip_self = True
    for option, value in options(args[2:]):
        if option != b"SKIPME":
            filters[option] = _parse_filter(session, option, value)
        elif value.upper() in (b"YES", b"NO"):
            skip_self = value.upper() == b"YES"
        else:
            raise RedisError(SYNTAX)
    if skip_self:
        filters[b"SKIPME"] = lambda each: each is not session
    return reply_when_drained(session, integer(_disconnect_matching(session, filters.values())))


def reply_when_drained(session: Session, reply: Plan) -> Plan:
    """Return ``reply`` once the node's revoked requests have ended."""
    revocations = session.backend.service.revocations

    async def wait() -> Plan:
        await session.wait(lambda _, finish: revocations.when_drained(partial(finish, ())))
        return reply

    return wait if revocations.draining else reply


def _by_address(address: bytes) -> ClientFilter:
    return lambda each: each.address.encode() == address


def _parse_filter(session: Session, option: bytes, value: bytes) -> ClientFilter:
    """Return the predicate for one filter option of ``CLIENT KILL`` or ``CLIENT LIST``."""
    if option == b"ID":
        client_id = integer_argument(value, _BAD_ID)
        if client_id < 1:
            raise RedisError(_BAD_ID)
        return lambda each: each.client_id == client_id
    if option == b"ADDR":
        return _by_address(value)
    if option == b"LADDR":
        address = value.decode(errors="replace")
        return lambda each: each.connection is not None and each.connection.local_address == address
    if option == b"TYPE":
        return _by_type(value)
    if option == b"MAXAGE":
        seconds = integer_argument(value, "ERR maxage is not an integer or out of range")
        if seconds < 1:
            raise RedisError("ERR maxage should be greater than 0")
        return lambda each: each.backend.now() - each.created_at >= seconds
    if option == b"USER":
        if value not in session.backend.context.access.users:
            raise RedisError(f"ERR No such user '{value.decode(errors='replace')}'")
        return lambda each: each.user.name == value
    raise RedisError(SYNTAX)


def _by_type(name: bytes) -> ClientFilter:
    if name.lower() not in _TYPES:
        raise RedisError(f"ERR Unknown client type '{name.decode(errors='replace')}'")
    return lambda each: name.lower() == (b"pubsub" if each.subscriber else b"normal")


def _disconnect_matching(session: Session, filters: Iterable[ClientFilter]) -> int:
    """Disconnect and count the matching clients. If the caller matches, it gets its reply first."""
    assert session.connection is not None
    server = session.connection.server
    count = 0
    for each in [*server.connections, *server.departed]:
        if all(predicate(each.session) for predicate in filters):
            count += each in server.connections
            if each.session is session:
                session.closing = True
            else:
                each.kill()
    return count


def _list_clients(session: Session, matches: ClientFilter) -> Plan:
    clients = [each for each in session.backend.sessions() if matches(each)]
    if len(clients) <= CLIENTS_PER_TICK:
        return _list_reply(session, [describe(each) + "\n" for each in clients])
    return partial(_list_in_chunks, session, clients)


async def _list_in_chunks(session: Session, clients: list[Session]) -> bytes:
    lines: list[str] = []
    for start in range(0, len(clients), CLIENTS_PER_TICK):
        chunk = clients[start : start + CLIENTS_PER_TICK]
        lines.append("".join([describe(x) + "\n" for x in chunk if x.connection is not None]))
        session.charge(len(lines[-1]))
        await session.next_tick()
        if session.connection is None or session.connection.transport is None:
            return b""
    return _list_reply(session, lines)


def _list_reply(session: Session, lines: list[str]) -> bytes:
    return verbatim("".join(lines).encode(), session.resp3)


def describe(session: Session) -> str:
    """Return a client's line for ``CLIENT LIST``, omitting Redis fields that do not apply."""
    connection = session.connection
    assert connection is not None
    names = session.subscriber.names if session.subscriber else {}
    flags = {
        "P": session.subscriber,
        "x": session.queue is not None,
        "b": session.blocked,
        "t": session.tracker,
    }
    fields = {
        "id": session.client_id,
        "addr": session.address,
        "name": session.name.decode(),
        "age": int(session.backend.now() - session.created_at),
        "flags": "".join(flag for flag, is_set in flags.items() if is_set) or "N",
        "db": session.database,
        "sub": len(names.get(Topic.CHANNEL, ())),
        "psub": len(names.get(Topic.PATTERN, ())),
        "ssub": len(names.get(Topic.SHARD_CHANNEL, ())),
        "multi": -1 if session.queue is None else len(session.queue),
        "multi-mem": session.transaction_bytes,
        "watch": len(session.watched),
        "user": session.user.name.decode(errors="replace"),
        "redir": redirect_of(session),
        "resp": 3 if session.resp3 else 2,
        "laddr": connection.local_address,
        "fd": connection.fileno,
        "idle": int(connection.idle_s),
        "qbuf": connection.backlog + len(connection.unparsed or b""),
        "argv-mem": session.argv_bytes,
        "omem": connection.unsent,
        "cmd": session.last_command or "NULL",
        "lib-name": session.library.decode(),
        "lib-ver": session.library_version.decode(),
    }
    return " ".join(f"{name}={value}" for name, value in fields.items())
