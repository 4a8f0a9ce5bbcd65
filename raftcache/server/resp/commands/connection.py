"""Commands about the client's connection, and about those of others (``CLIENT``)."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from itertools import islice
from typing import Final

from raftcache.cache.commands.arguments import SYNTAX, database_argument, integer_argument, options
from raftcache.cache.types.integers import parse_integer
from raftcache.cluster.batches import Finish
from raftcache.cluster.messages import Topic
from raftcache.server.acl import LoginFailure, User
from raftcache.server.acl.user import DEFAULT
from raftcache.server.resp.commands.admin.monitor import Monitors
from raftcache.server.resp.commands.admin.pause import LONGEST_PAUSE_MS, Pause
from raftcache.server.resp.commands.admin.sentinel import role
from raftcache.server.resp.commands.tracking import caching, redirect_of, tracking, tracking_info
from raftcache.server.resp.plans import Later, Plan, Steps
from raftcache.server.resp.replies import (
    NULL,
    OK,
    REDIS_VERSION,
    ZERO,
    LateError,
    RedisError,
    array,
    bulk,
    integer,
    mapping,
    simple,
    verbatim,
)
from raftcache.server.resp.session import Session
from raftcache.server.resp.table import CONNECTION, MAX_NAMES, MAX_OPTION_BYTES, SERVER, declare

_command = partial(declare, "connection")

_NO_PASSWORD: Final = (
    "ERR AUTH <password> called without any password configured for the default user. Are you sure"
    " your configuration is correct?"
)
_HELLO_FIRST: Final = (
    "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO AUTH"
    " <user> <pass> option can be used to authenticate the client and select the RESP protocol"
    " version at the same time"
)
_WRONG: Final = "WRONGPASS invalid username-password pair or user is disabled."
_BUSY: Final = "TRYAGAIN Too many logins wait for their passwords to be checked"
_USERS_UNKNOWN: Final = "CLUSTERDOWN This node has not heard from its cluster who the users are"
_BAD_PROTOCOL: Final = "NOPROTO unsupported protocol version"

DESCRIBED_AT_ONCE: Final = 256
"""Clients that ``CLIENT LIST`` describes in one turn of the event loop."""

_TYPES: Final = (b"normal", b"master", b"replica", b"slave", b"pubsub")
_BAD_ID: Final = "ERR client-id should be greater than 0"

Chosen = Callable[[Session], bool]
"""Whether a filter of ``CLIENT LIST`` or ``KILL`` matches a client."""


@_command("ping", -1, "fast", values=1)
def ping(session: Session, args: list[bytes]) -> Plan:
    if len(args) > 2:
        raise RedisError("ERR wrong number of arguments for 'ping' command")
    if session.subscriber and not session.resp3:
        return array([bulk(b"pong"), bulk(args[1] if len(args) == 2 else b"")])
    return bulk(args[1]) if len(args) == 2 else b"+PONG\r\n"


@_command("echo", 2, "fast", values=1)
def echo(session: Session, args: list[bytes]) -> Plan:
    return bulk(args[1])


@_command("select", 2, CONNECTION)
def select(session: Session, args: list[bytes]) -> Plan:
    session.database = database_argument(args[1])
    return OK


@_command("quit", -1, f"{CONNECTION} no_auth", queued=False)
def quit_(session: Session, args: list[bytes]) -> Plan:
    session.closing = True
    return OK


@_command("reset", 1, f"{CONNECTION} no_auth", queued=False)
def reset(session: Session, args: list[bytes]) -> Plan:
    session.reset()
    session.name = b""
    session.backend.shared(Monitors).remove(session)
    return simple("RESET")


@_command("auth", -2, f"{CONNECTION} no_auth", values=1, secret_at=1)
def auth(session: Session, args: list[bytes]) -> Plan:
    """``AUTH [user] password``."""
    if len(args) > 3:
        raise RedisError(SYNTAX)
    if len(args) == 2 and session.backend.context.access.users[DEFAULT].no_password:
        raise RedisError(_NO_PASSWORD)
    return _log_in(session, args[1] if len(args) == 3 else DEFAULT, args[-1], lambda: OK)


def _log_in(session: Session, name: bytes, password: bytes, then: Callable[[], bytes]) -> Plan:
    """The plan of a login, after which ``then`` makes the reply."""
    connection, context = session.connection, session.backend.context
    assert connection is not None, "scripts may not"
    access = context.access

    def reply(outcome: User | LoginFailure) -> bytes:
        if isinstance(outcome, User):
            connection.log_in(outcome)
            context.audit.login(connection, name)
            return then()
        if outcome is not LoginFailure.WRONG:
            raise RedisError(_BUSY if outcome is LoginFailure.BUSY else _USERS_UNKNOWN)
        raise LateError(_WRONG, connection.note_wrong_password(name, describe(session)))

    def slowly() -> Steps:
        outcomes: list[User | LoginFailure] = []
        began = connection.now()

        def begin(_deadline: float, finish: Finish) -> None:
            def done(outcome: User | LoginFailure) -> None:
                outcomes.append(outcome)
                finish(())

            access.log_in(name, password, connection, done)

        yield Later(begin)
        session.slept_s += connection.now() - began
        # By the users of this moment: the password may have been replaced since its hash.
        refusal = outcomes[0] if isinstance(outcomes[0], LoginFailure) else LoginFailure.WRONG
        return reply(access.outcome(name, password) or refusal)

    outcome = access.outcome(name, password)
    return slowly() if outcome is None else reply(outcome)


@_command("hello", -1, f"{CONNECTION} no_auth", values=1, secret_at=2)
def hello(session: Session, args: list[bytes]) -> Plan:
    """``HELLO [protover [AUTH user password] [SETNAME name]]``."""
    version, name = 3 if session.resp3 else 2, None
    rest, login = iter(args[2:]), list[bytes]()
    if len(args) > 1:
        asked = parse_integer(args[1])
        if asked is None:
            raise RedisError("ERR Protocol version is not an integer or out of range")
        if asked not in (2, 3):
            raise RedisError(_BAD_PROTOCOL)
        version = asked
    for arg in rest:
        option = arg.upper()
        if option == b"AUTH" and len(credentials := list(islice(rest, 2))) == 2:
            login = credentials
        elif option == b"SETNAME" and (given := next(rest, None)) is not None:
            name = _checked_name(given)
        else:
            raise RedisError(f"ERR Syntax error in HELLO option '{arg.decode(errors='replace')}'")
    greet = partial(_greet, session, version, name)
    if login:
        return _log_in(session, login[0], login[1], greet)
    if not session.admitted:
        raise RedisError(_HELLO_FIRST)
    return greet()


def _greet(session: Session, version: int, name: bytes | None) -> bytes:
    session.resp3 = version == 3
    session.name = session.name if name is None else name
    return mapping(
        {
            "server": bulk(b"redis"),
            "version": bulk(REDIS_VERSION.encode()),
            "proto": integer(version),
            "id": integer(session.number),
            "mode": bulk(b"standalone"),
            "role": bulk(role(session)[0].encode()),
            "modules": b"*0\r\n",
        },
        session.resp3,
    )


def _checked_name(name: bytes) -> bytes:
    if len(name) > MAX_OPTION_BYTES:  # ``HELLO`` takes long arguments, as passwords may be
        raise RedisError(f"ERR Client names have at most {MAX_OPTION_BYTES} bytes.")
    if any(not 33 <= byte <= 126 for byte in name):
        raise RedisError("ERR Client names cannot contain spaces, newlines or special characters.")
    return name


@_command(
    "client",
    -2,
    SERVER,
    most=MAX_NAMES,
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
)
def client(session: Session, args: list[bytes]) -> Plan:
    """``CLIENT``: the subcommands that libraries use on connecting, and a few more."""
    name = args[1].upper()
    if name == b"ID":
        return integer(session.number)
    if name == b"GETNAME":
        return bulk(session.name) if session.name else NULL[session.resp3]
    if name == b"SETNAME":
        session.name = _checked_name(args[2])
        return OK
    if name == b"SETINFO":
        return _set_info(session, args[2], args[3])
    if name == b"INFO":
        return _lines(session, lambda each: each is session)
    if name == b"LIST":
        return _list(session, args)
    if name == b"KILL":
        return _kill(session, args)
    if name == b"REPLY":
        return _reply(session, args[2].upper())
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
    """``CLIENT PAUSE milliseconds [WRITE | ALL]``."""
    mode = args[3].upper() if len(args) == 4 else b"ALL"
    if len(args) > 4 or mode not in (b"WRITE", b"ALL"):
        raise RedisError("ERR CLIENT PAUSE mode must be WRITE or ALL")
    milliseconds = integer_argument(args[2], "ERR timeout is not an integer or out of range")
    if milliseconds < 0:
        raise RedisError("ERR timeout is negative")
    if milliseconds > LONGEST_PAUSE_MS:
        raise RedisError(f"ERR a pause has at most {LONGEST_PAUSE_MS} ms")
    session.backend.shared(Pause).begin(milliseconds / 1000, writes=mode == b"WRITE")
    return OK


def _unblock(session: Session, args: list[bytes]) -> bytes:
    """``CLIENT UNBLOCK id [TIMEOUT | ERROR]``."""
    if len(args) > 4 or (len(args) == 4 and args[3].upper() not in (b"TIMEOUT", b"ERROR")):
        raise RedisError("ERR CLIENT UNBLOCK reason should be TIMEOUT or ERROR")
    number, fails = integer_argument(args[2]), args[-1].upper() == b"ERROR"
    for each in session.backend.sessions():
        if each.number == number and each.blocked is not None:
            each.blocked.unblock(fails=fails)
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


def _reply(session: Session, mode: bytes) -> bytes:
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


@_command("wait", 3, "noscript")
def wait(session: Session, args: list[bytes]) -> Plan:
    """The replicas that have every acknowledged write: it is on a majority of nodes already."""
    integer_argument(args[1])
    if integer_argument(args[2], "ERR timeout is not an integer or out of range") < 0:
        raise RedisError("ERR timeout is negative")
    return integer(session.backend.replicas_of_a_write())


@_command("readonly", 1, CONNECTION)
def readonly(session: Session, args: list[bytes]) -> Plan:
    """Let this node's replicas answer reads, from a state as old as the settings allow."""
    session.read_only, session.cluster_aware = session.tracker is None, True
    return OK


@_command("readwrite", 1, CONNECTION)
def readwrite(session: Session, args: list[bytes]) -> Plan:
    session.read_only = False
    return OK


@_command("asking", 1, "fast")
def asking(session: Session, args: list[bytes]) -> Plan:
    session.cluster_aware = True
    return OK


# -- CLIENT LIST, INFO and KILL.


def _list(session: Session, args: list[bytes]) -> Plan:
    """``CLIENT LIST [TYPE type | USER name | ID id ...]``."""
    option = args[2].upper() if len(args) > 3 else b""
    if option in (b"TYPE", b"USER") and len(args) == 4:
        return _lines(session, _filter(session, option, args[3]))
    if option == b"ID":
        wanted = {integer_argument(text, "ERR Invalid client ID") for text in args[3:]}
        return _lines(session, lambda each: each.number in wanted)
    if len(args) == 2:
        return _lines(session, lambda each: True)
    raise RedisError(SYNTAX)


def _kill(session: Session, args: list[bytes]) -> Plan:
    """``CLIENT KILL address``, or with options, all of which a client has to match."""
    if len(args) == 3:
        if not _end(session, [_by_address(args[2])]):
            raise RedisError("ERR No such client")
        return OK
    chosen: dict[bytes, Chosen] = {}  # of an option that is given twice the last one counts
    spare_me = True
    for option, value in options(args[2:]):
        if option != b"SKIPME":
            chosen[option] = _filter(session, option, value)
        elif value.upper() in (b"YES", b"NO"):
            spare_me = value.upper() == b"YES"
        else:
            raise RedisError(SYNTAX)
    if spare_me:
        chosen[b"SKIPME"] = lambda each: each is not session
    return integer(_end(session, chosen.values()))


def _by_address(address: bytes) -> Chosen:
    return lambda each: each.address.encode() == address


def _filter(session: Session, option: bytes, value: bytes) -> Chosen:
    """The filter for an option of ``CLIENT KILL``."""
    if option == b"ID":
        number = integer_argument(value, _BAD_ID)
        if number < 1:
            raise RedisError(_BAD_ID)
        return lambda each: each.number == number
    if option == b"ADDR":
        return _by_address(value)
    if option == b"LADDR":
        address = value.decode(errors="replace")
        return lambda each: each.connection is not None and each.connection.own_address == address
    if option == b"TYPE":
        return _of_type(value)
    if option == b"MAXAGE":
        seconds = integer_argument(value, "ERR maxage is not an integer or out of range")
        if seconds < 1:
            raise RedisError("ERR maxage should be greater than 0")
        return lambda each: each.backend.now() - each.since >= seconds
    if option == b"USER":
        if value not in session.backend.context.access.users:
            raise RedisError(f"ERR No such user '{value.decode(errors='replace')}'")
        return lambda each: each.user.name == value
    raise RedisError(SYNTAX)


def _of_type(name: bytes) -> Chosen:
    if name.lower() not in _TYPES:
        raise RedisError(f"ERR Unknown client type '{name.decode(errors='replace')}'")
    return lambda each: name.lower() == (b"pubsub" if each.subscriber else b"normal")


def _end(session: Session, filters: Iterable[Chosen]) -> int:
    """Disconnect the clients that pass all filters; how many these were. The client that asks gets
    its reply first."""
    ended = [each for each in session.backend.sessions() if all(passes(each) for passes in filters)]
    for each in ended:
        if each is session:
            session.closing = True
        elif each.connection is not None:
            each.connection.abort()
    return len(ended)


def _lines(session: Session, chosen: Chosen) -> Plan:
    clients = [each for each in session.backend.sessions() if chosen(each)]
    if len(clients) <= DESCRIBED_AT_ONCE:
        return _told(session, [describe(each) + "\n" for each in clients])
    return _in_turns(session, clients)


def _in_turns(session: Session, clients: list[Session]) -> Steps:
    lines: list[str] = []
    for start in range(0, len(clients), DESCRIBED_AT_ONCE):
        lines += [describe(each) + "\n" for each in clients[start : start + DESCRIBED_AT_ONCE]]
        yield None
    return _told(session, lines)


def _told(session: Session, lines: list[str]) -> bytes:
    return verbatim("".join(lines).encode(), session.resp3)


def describe(session: Session) -> str:
    """One line of ``CLIENT LIST``, with those of Redis's fields that mean something here."""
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
        "id": session.number,
        "addr": session.address,
        "name": session.name.decode(),
        "age": int(session.backend.now() - session.since),
        "flags": "".join(flag for flag, has in flags.items() if has) or "N",
        "db": session.database,
        "sub": len(names.get(Topic.CHANNEL, ())),
        "psub": len(names.get(Topic.PATTERN, ())),
        "ssub": len(names.get(Topic.SHARD_CHANNEL, ())),
        "multi": -1 if session.queue is None else len(session.queue),
        "multi-mem": session.kept,
        "watch": len(session.watched),
        "user": session.user.name.decode(errors="replace"),
        "redir": redirect_of(session),
        "resp": 3 if session.resp3 else 2,
        "laddr": connection.own_address,
        "fd": connection.file,
        "idle": int(connection.idle_s),
        "qbuf": connection.backlog + len(connection.kept or b""),
        "argv-mem": session.taken,
        "omem": connection.unsent,
        "cmd": session.last_command or "NULL",
        "lib-name": session.library.decode(),
        "lib-ver": session.library_version.decode(),
    }
    return " ".join(f"{name}={value}" for name, value in fields.items())
