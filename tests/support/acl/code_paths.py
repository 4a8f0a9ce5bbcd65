"""The code paths through which a user can send a call, by protocol (``CODE_PATHS``).

A code path is a function that takes an unconnected ``Client`` and returns the replies to the call.
"""

import base64
import json
import re
import shlex
import struct
from collections.abc import Callable, Iterator, Sequence
from itertools import cycle
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import quote

import raftcache
from raftcache.compat.memcached.parser import FRAME, VERBS
from raftcache.compat.redis.commands.spec import TABLE
from raftcache.server.http.endpoint import ENDPOINTS
from tests.support.acl import calls
from tests.support.acl.world import ADMIN_PASSWORD, AREAS, PASSWORD, Key, World, WorldConnection
from tests.support.resp.wire import command
lazy from tests.support.acl.oracle import ModelPermissions

CALLS: Final = {
    "resp": dict.fromkeys(calls.REDIS),
    "http": calls.HTTP,
    "memcached": calls.MEMCACHED,
}
_SLOT: Final = re.compile(r"<([a-z]*)(64|\*)?>")
_FAILED: Final = {
    "resp": re.compile(rb'(?:^|\r\n)-[A-Z]|^HTTP/1.1 4|"error"'),
    "http": re.compile(rb"^HTTP/1.1 4"),
    "memcached": re.compile(rb"ERROR|^\x81.{5}\0[\x04\x20]", re.DOTALL),
}
ALL_PERMISSIONS: Final = ("+@all", "~*", "&*", "alldbs")


class Attempt(NamedTuple):
    """A call sent through a code path. Its keys take their areas from ``areas``, cyclically."""

    port: str
    call: str
    code_path: str
    areas: Sequence[str] = AREAS
    in_database: int = 0
    node: str = "n1"
    variant: int = 0
    """Selects a variation within the code path, such as a header or an opcode."""

    @property
    def is_admin(self) -> bool:
        return self.call.startswith("!")

    @property
    def command(self) -> str:
        """The Redis command under which the call is authorized."""
        acl_command = CALLS[self.port][self.call]
        return self.call.lstrip("!").split()[0] if acl_command is None else acl_command

    @property
    def database(self) -> int:
        """The database in use. Some code paths support only database 0."""
        first_only = self.port == "memcached" or (self.port == "resp" and "http" in self.code_path)
        return 0 if first_only else self.in_database

    def _slots(self) -> Iterator[tuple[re.Match[str], str]]:
        return zip(_SLOT.finditer(self.call), cycle(self.areas), strict=False)

    @property
    def keys(self) -> list[Key]:
        """The keys that the call names."""
        slots = ((slot[1], area) for slot, area in self._slots() if slot[2] != "*")
        return [Key(self.database, area, kind) for kind, area in slots if kind != "c"]

    @property
    def channels(self) -> list[str]:
        """The areas of the channels that the call names."""
        return [area for slot, area in self._slots() if slot[1] == "c"]

    def text(self, encode_key: Callable[[bytes], str] = bytes.decode) -> str:
        """Return the call with its placeholders filled in. ``encode_key`` formats each key name."""
        areas = cycle(self.areas)

        def fill(slot: re.Match[str]) -> str:
            key = Key(self.database, next(areas), "*" if slot[2] == "*" else slot[1])
            name = key.stored if self.port == "http" else key.name.encode()
            return base64.b64encode(name).decode() if slot[2] == "64" else encode_key(name)

        return _SLOT.sub(fill, self.call.lstrip("!")).replace("OTHER", str(1 - self.database))


class Outcome(NamedTuple):
    """The observed effects of an attempt."""

    reply: bytes
    failed: bool
    """Whether the reply is an error or missing."""
    changed: dict[Key, bytes]
    """The changed keys, with their new contents."""
    published: list[str]


class Client:
    """A client that knows the password of ``user`` and makes one attempt."""

    def __init__(self, world: World, permissions: ModelPermissions, attempt: Attempt) -> None:
        self.world = world
        self.permissions = permissions
        self.attempt = attempt
        self.connections: list[WorldConnection] = []

    def connect(self, port: str) -> WorldConnection:
        self.connections.append(WorldConnection(self.world, port, self.attempt.node))
        return self.connections[-1]

    def grant_all(self) -> None:
        """Grant the user all permissions until ``revoke`` is called."""
        self.world.set_user("user", ALL_PERMISSIONS)

    def revoke(self) -> None:
        self.world.set_user("user", self.permissions.rules)


CodePath = Callable[[Client], bytes]
CODE_PATHS: Final[dict[str, dict[str, CodePath]]] = {port: {} for port in CALLS}


def register_code_path(port: str) -> Callable[[CodePath], CodePath]:
    def add(function: CodePath) -> CodePath:
        CODE_PATHS[port][function.__name__.removeprefix(f"_{port}_")] = function
        return function

    return add


def run_attempt(world: World, permissions: ModelPermissions, attempt: Attempt) -> Outcome:
    """Run an attempt, restore the world to its previous state, and return the outcome."""
    client = Client(world, permissions, attempt)
    client.revoke()
    reply = CODE_PATHS[attempt.port][attempt.code_path](client)
    failed = not reply or _FAILED[attempt.port].search(reply) is not None
    if attempt.call == "flush_all 1":
        world.stage.wait(1.1)
    published = world.published_areas()
    changed = {key: world.contents([key]) for key in world.changed()}
    if "subscribe" in attempt.call:
        world.publish()
        reply += client.connections[-1].data
    for connection in client.connections:
        connection.disconnect()
    if changed:
        world.restore([*changed])
    return Outcome(reply, failed, changed, published)


# -- Redis

_OWN_KEY_COMMANDS: Final = command("SET", "own:1", "v") + command("GET", "own:1")


def _args(client: Client) -> list[bytes]:
    args = shlex.split(client.attempt.text())
    return [client.world.dump_payload if arg == "DUMPED" else arg.encode() for arg in args]


def _redis(client: Client, *, first: bytes = b"") -> WorldConnection:
    """Return a connection of the user in the attempt's database, even if that database is
    forbidden.
    """
    connection = client.connect("resp")
    database = client.attempt.database
    if database:
        first = command("AUTH", ADMIN_PASSWORD) + command("SELECT", database) + first
    assert connection.exchange(first + command("AUTH", "user", PASSWORD)).endswith(b"+OK\r\n")
    return connection


@register_code_path("resp")
def _resp_alone(client: Client) -> bytes:
    return _redis(client).exchange(command(*_args(client)))


@register_code_path("resp")
def _resp_inline(client: Client) -> bytes:
    quoted = (b'"%b"' % b"".join(b"\\x%02x" % byte for byte in arg) for arg in _args(client))
    return _redis(client).exchange(b" ".join(quoted) + b"\r\n")


@register_code_path("resp")
def _resp_pipeline(client: Client) -> bytes:
    name, *rest = _args(client)
    return _redis(client).exchange(
        _OWN_KEY_COMMANDS + command(name.upper(), *rest) + _OWN_KEY_COMMANDS
    )


@register_code_path("resp")
def _resp_after_admin(client: Client) -> bytes:
    connection = client.connect("resp")
    connection.exchange(
        command("AUTH", ADMIN_PASSWORD) + command("SELECT", client.attempt.database)
    )
    connection.exchange(_OWN_KEY_COMMANDS)
    return connection.exchange(
        command("HELLO", 3, "AUTH", "user", PASSWORD) + command(*_args(client))
    )


@register_code_path("resp")
def _resp_transaction(client: Client) -> bytes:
    return _redis(client).exchange(command("MULTI") + command(*_args(client)) + command("EXEC"))


@register_code_path("resp")
def _resp_transaction_with_select(client: Client) -> bytes:
    database = client.attempt.database
    connection = _redis(
        client, first=command("AUTH", ADMIN_PASSWORD) + command("SELECT", 1 - database)
    )
    if connection.replies(["MULTI"]) != [b"+OK\r\n"]:
        return b""
    return connection.exchange(
        command("SELECT", database) + command(*_args(client)) + command("EXEC")
    )


@register_code_path("resp")
def _resp_script(client: Client) -> bytes:
    """Send the call from a script that does not declare its keys."""
    script = "return redis.pcall(unpack(ARGV))"
    return _redis(client).exchange(command("EVAL", script, 0, *_args(client)))


@register_code_path("resp")
def _resp_script_in_transaction(client: Client) -> bytes:
    script = command("EVAL", "return redis.call(unpack(ARGV))", 1, "own:1", *_args(client))
    return _redis(client).exchange(command("MULTI") + script + command("EXEC"))


@register_code_path("resp")
def _resp_replica_read(client: Client) -> bytes:
    connection = _redis(client)
    connection.exchange(command("READONLY") + command("CLUSTER", "SLOTS"))
    return connection.exchange(command(*_args(client)))


@register_code_path("resp")
def _resp_revoked(client: Client) -> bytes:
    client.grant_all()
    connection = _redis(client)
    connection.exchange(_OWN_KEY_COMMANDS)
    client.revoke()
    return connection.exchange(command(*_args(client)))


@register_code_path("resp")
def _resp_revoked_when_queued(client: Client) -> bytes:
    if not TABLE[client.attempt.command.upper().encode()].queued:
        return _resp_revoked(client)
    client.grant_all()
    connection = _redis(client)
    connection.replies(["MULTI"], _args(client))
    client.revoke()
    return connection.exchange(command("EXEC"))


def _as_json(client: Client) -> list[dict[str, str]]:
    return [{"$base64": base64.b64encode(arg).decode()} for arg in _args(client)]


@register_code_path("resp")
def _resp_by_http(client: Client) -> bytes:
    body = json.dumps(_as_json(client))
    return client.connect("http").exchange(request("POST", "/v1/commands", body, AS_USER))


@register_code_path("resp")
def _resp_by_http_atomic(client: Client) -> bytes:
    body = json.dumps({"atomic": True, "commands": [_as_json(client)]})
    return client.connect("http").exchange(request("POST", "/v1/commands", body, AS_USER))


@register_code_path("resp")
def _resp_by_http_kept_alive(client: Client) -> bytes:
    body = json.dumps(_as_json(client))
    return _http(client, AS_USER).exchange(request("POST", "/v1/commands", body, AS_USER))


@register_code_path("resp")
def _resp_by_http_atomic_kept_alive(client: Client) -> bytes:
    body = json.dumps({"atomic": True, "commands": [_as_json(client)]})
    return _http(client, AS_USER).exchange(request("POST", "/v1/commands", body, AS_USER))


# -- HTTP


def basic(name: str, password: str) -> str:
    """Return a Basic ``Authorization`` header line."""
    return "Authorization: Basic " + base64.b64encode(f"{name}:{password}".encode()).decode()


AS_USER: Final = basic("user", PASSWORD)
AS_ADMIN: Final = basic("default", ADMIN_PASSWORD)


def _fields() -> list[str]:
    """Return the headers that endpoints declare, that the C parser knows, or that have fooled other
    servers.
    """
    source = (Path(raftcache.__file__).parent / "native" / "shortcuts/http.c").read_text()
    lists = "".join(re.findall(r"_FIELDS\[\] = \{(.*?)\}", source, re.DOTALL))
    assert lists, "cannot find the lists of header fields in http.c"
    names = {*re.findall(r'"([\w-]+)"', lists), *re.findall(r'\(name, "([\w-]+)"', source)}
    names |= {field["name"].lower() for each in ENDPOINTS for field in each.request_headers}
    credentials = AS_ADMIN.partition(" ")[2]
    values = {
        "if-match": "*",
        "if-none-match": '"1"',
        "expect": "100-continue",
        "origin": "http://a",
        "sec-fetch-site": "same-origin",
        "connection": "keep-alive",
        "upgrade": "h2c",
        "authorization": credentials,
        "proxy-authorization": credentials,
        "x-http-method-override": "GET",
        **dict.fromkeys(("x-forwarded-user", "remote-user", "x-ssl-client-cn"), "default"),
        "x-forwarded-for": "127.0.0.1",
        "x-original-url": "/healthz",
    }
    return [f"{name}: {values.get(name, 'identity')}" for name in sorted(names | {*values})]


FIELDS: Final = _fields()


def request(method: str, target: str, body: str, *fields: str) -> bytes:
    """Encode an HTTP request."""
    if body:
        fields += ("Content-Type: application/json", f"Content-Length: {len(body)}")
    return "\r\n".join((f"{method} {target} HTTP/1.1", "Host: a", *fields, "", body)).encode()


def _request(client: Client, *fields: str, prefix: str = "", escaped: bool = False) -> bytes:
    def in_path(key: bytes) -> str:
        return "".join(f"%{byte:02X}" for byte in key) if escaped else quote(key, safe=":")

    method, target, *_ = client.attempt.text(in_path).split(" ")
    body = client.attempt.text(lambda key: json.dumps(key.decode())[1:-1]).split(" ")[2:]
    return request(method, prefix + target, "".join(body), *fields)


def _http(client: Client, *logins: str) -> WorldConnection:
    """Return a connection that has made a request with each login, which enables the fast path."""
    connection = client.connect("http")
    for login in logins:
        connection.exchange(request("GET", "/v1/keys/own:1", "", login))
    return connection


@register_code_path("http")
def _http_first_request(client: Client) -> bytes:
    return _http(client).exchange(_request(client, AS_USER))


@register_code_path("http")
def _http_kept_alive(client: Client) -> bytes:
    return _http(client, AS_USER).exchange(_request(client, AS_USER))


@register_code_path("http")
def _http_bearer(client: Client) -> bytes:
    token = f"Authorization: Bearer user:{PASSWORD}"
    return _http(client, token).exchange(_request(client, token))


@register_code_path("http")
def _http_after_admin(client: Client) -> bytes:
    return _http(client, AS_USER, AS_ADMIN).exchange(_request(client, AS_USER))


@register_code_path("http")
def _http_pipeline(client: Client) -> bytes:
    first = request("PUT", "/v1/keys/own:1", "v", AS_ADMIN)
    replies = _http(client, AS_ADMIN).exchange(first + _request(client, AS_USER))
    return replies.partition(b"\r\n\r\n")[2]


@register_code_path("http")
def _http_unauthenticated(client: Client) -> bytes:
    return _http(client, AS_ADMIN).exchange(_request(client))


@register_code_path("http")
def _http_escaped(client: Client) -> bytes:
    return _http(client, AS_USER).exchange(_request(client, AS_USER, escaped=True))


@register_code_path("http")
def _http_absolute(client: Client) -> bytes:
    return _http(client, AS_USER).exchange(_request(client, AS_USER, prefix="http://a"))


@register_code_path("http")
def _http_extra_header(client: Client) -> bytes:
    """Add one extra header. A second ``Authorization`` is the administrator's and must be
    ignored.
    """
    field = FIELDS[client.attempt.variant % len(FIELDS)]
    reply = _http(client, AS_USER).exchange(_request(client, AS_USER, field))
    return re.sub(rb"^HTTP/1.1 501", b"HTTP/1.1 400", reply.removeprefix(_CONTINUE))


_CONTINUE: Final = b"HTTP/1.1 100 Continue\r\n\r\n"


@register_code_path("http")
def _http_revoked(client: Client) -> bytes:
    """Revoke the permissions just before the last byte of the request."""
    client.grant_all()
    connection = _http(client, AS_USER)
    data = _request(client, AS_USER)
    connection.send(data[:-1])
    client.revoke()
    return connection.exchange(data[-1:])


@register_code_path("http")
def _http_revoked_after_100_continue(client: Client) -> bytes:
    client.grant_all()
    connection = _http(client, AS_USER)
    data = _request(client, AS_USER, "Expect: 100-continue")
    connection.send(data[:-1])
    client.revoke()
    return connection.exchange(data[-1:]).removeprefix(_CONTINUE)


# -- memcached


def frame(opcode: int, key: bytes = b"", extras: bytes = b"", value: bytes = b"") -> bytes:
    """Encode a binary protocol request."""
    size = len(extras + key + value)
    return FRAME.pack(0x80, opcode, len(key), len(extras), 0, 0, size, 0, 0) + extras + key + value


def sasl(name: str, password: str) -> bytes:
    """Encode a SASL login that also requests the administrator's authorization identity."""
    return frame(0x21, b"PLAIN", value=f"default\0{name}\0{password}".encode())


def text_login(name: str, password: str) -> bytes:
    return f"set any 0 0 {len(name) + 1 + len(password)}\r\n{name} {password}\r\n".encode()


def _line(client: Client) -> bytes:
    text = client.attempt.text()
    max_bytes = client.world.stage.node().settings.max_value_bytes
    if "VERSION" in text:
        text = text.replace("VERSION", str(client.world.version(client.attempt.keys[0])))
    return (text.replace("HUGE", f"{max_bytes + 1}\r\n" + "v" * (max_bytes + 1)) + "\r\n").encode()


def _memcached(client: Client, *logins: bytes) -> WorldConnection:
    connection = client.connect("memcached")
    for login in logins or (text_login("user", PASSWORD),):
        assert re.search(b"STORED|Authenticated", connection.exchange(login))
        connection.exchange(b"get own:1\r\n")
    return connection


@register_code_path("memcached")
def _memcached_alone(client: Client) -> bytes:
    return _memcached(client).exchange(_line(client))


@register_code_path("memcached")
def _memcached_pipeline(client: Client) -> bytes:
    own_write = b"set own:1 0 0 1 noreply\r\nv\r\n"
    return _memcached(client).exchange(own_write + _line(client) + own_write)


@register_code_path("memcached")
def _memcached_after_admin(client: Client) -> bytes:
    connection = _memcached(client, sasl("default", ADMIN_PASSWORD))
    return connection.exchange(sasl("user", PASSWORD) + _line(client)).partition(b"Authenticated")[
        2
    ]


@register_code_path("memcached")
def _memcached_revoked(client: Client) -> bytes:
    client.grant_all()
    connection = _memcached(client)
    line = _line(client)
    # An oversized value is not awaited: the command runs as soon as its line is complete.
    split_at = line.index(b"\n") if "HUGE" in client.attempt.call else -1
    connection.send(line[:split_at])
    client.revoke()
    return connection.exchange(line[split_at:])


_EXTRAS: Final = {
    **dict.fromkeys((b"set", b"add", b"replace"), bytes(8)),
    **dict.fromkeys((b"incr", b"decr"), struct.pack("!QQI", 1, 5, 0)),
    **dict.fromkeys((b"touch", b"gat"), struct.pack("!I", 100)),
}


@register_code_path("memcached")
def _memcached_binary(client: Client) -> bytes:
    """Send the call with one of its equivalent binary opcodes."""
    verb, *args = client.attempt.text().encode().split()
    opcodes = [opcode for opcode, name in enumerate(VERBS) if name == verb]
    if not opcodes:
        return _memcached(client, sasl("user", PASSWORD)).exchange(_line(client))
    keys = [key.name.encode() for key in client.attempt.keys] or args[: verb == b"stats"] or [b""]
    value = b"v" * (verb in (b"set", b"add", b"replace", b"append", b"prepend"))
    connection = _memcached(client, sasl("user", PASSWORD))
    extras = _EXTRAS.get(verb, b"")
    opcode = opcodes[client.attempt.variant % len(opcodes)]
    # A binary request has one key, so use a forbidden one if the call names any.
    key_pairs = zip(client.attempt.keys, keys, strict=False)
    key = next(
        (x for parsed, x in key_pairs if not client.permissions.mode(0, parsed.area)), keys[0]
    )
    return connection.exchange(frame(opcode, key, extras, value))
