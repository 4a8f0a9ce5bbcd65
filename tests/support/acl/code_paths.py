"""The ways on which a user can send a call: ``WAYS``, for each port.

A way gets a ``Client``, which has no connection yet, and returns the replies to the call.
"""

from __future__ import annotations

import base64
import json
import re
import shlex
import struct
from collections.abc import Callable, Iterator, Sequence
from itertools import cycle
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple
from urllib.parse import quote

import raftcache
from raftcache.server.http.endpoint import ENDPOINTS
from raftcache.server.memcached.parser import FRAME, VERBS
from raftcache.server.resp.table import TABLE
from tests.support.acl import calls
from tests.support.acl.world import ADMIN_PASSWORD, AREAS, PASSWORD, Key, Visitor, World
from tests.support.resp.wire import command

if TYPE_CHECKING:
    from tests.support.acl.oracle import Rights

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
EVERYTHING: Final = ("+@all", "~*", "&*", "alldbs")


class Attempt(NamedTuple):
    """A call on its way. ``areas``: of its first key, its second, and so on, in a circle."""

    port: str
    call: str
    way: str
    areas: Sequence[str] = AREAS
    in_database: int = 0
    node: str = "n1"
    variant: int = 0
    """Chooses within the way: a header field, an opcode."""

    @property
    def administers(self) -> bool:
        return self.call.startswith("!")

    @property
    def command(self) -> str:
        """The command of Redis that it is, or counts as."""
        counts_as = CALLS[self.port][self.call]
        return self.call.lstrip("!").split()[0] if counts_as is None else counts_as

    @property
    def database(self) -> int:
        """Some ways have only the first."""
        first_only = self.port == "memcached" or (self.port == "resp" and "http" in self.way)
        return 0 if first_only else self.in_database

    def _slots(self) -> Iterator[tuple[re.Match[str], str]]:
        return zip(_SLOT.finditer(self.call), cycle(self.areas), strict=False)

    @property
    def keys(self) -> list[Key]:
        """Those that it names."""
        slots = ((slot[1], area) for slot, area in self._slots() if slot[2] != "*")
        return [Key(self.database, area, kind) for kind, area in slots if kind != "c"]

    @property
    def channels(self) -> list[str]:
        """The areas of those that it names."""
        return [area for slot, area in self._slots() if slot[1] == "c"]

    def text(self, spell: Callable[[bytes], str] = bytes.decode) -> str:
        """The call with its keys. ``spell``: writes a key as it is stored, for HTTP."""
        areas = cycle(self.areas)

        def fill(slot: re.Match[str]) -> str:
            key = Key(self.database, next(areas), "*" if slot[2] == "*" else slot[1])
            name = key.stored if self.port == "http" else key.name.encode()
            return base64.b64encode(name).decode() if slot[2] == "64" else spell(name)

        return _SLOT.sub(fill, self.call.lstrip("!")).replace("OTHER", str(1 - self.database))


class Outcome(NamedTuple):
    """What has come of an attempt."""

    reply: bytes
    failed: bool
    """The reply is an error, or there is none."""
    changed: dict[Key, bytes]
    """With their contents now."""
    published: list[str]


class Client:
    """Somebody who knows the password of ``user``, and makes one attempt."""

    def __init__(self, world: World, rights: Rights, attempt: Attempt) -> None:
        self.world, self.rights, self.attempt = world, rights, attempt
        self.visitors: list[Visitor] = []

    def connect(self, port: str) -> Visitor:
        self.visitors.append(Visitor(self.world, port, self.attempt.node))
        return self.visitors[-1]

    def grant_all(self) -> None:
        """Let the user do everything, until ``revoke``."""
        self.world.set_user("user", EVERYTHING)

    def revoke(self) -> None:
        self.world.set_user("user", self.rights.rules)


Way = Callable[[Client], bytes]
WAYS: Final[dict[str, dict[str, Way]]] = {port: {} for port in CALLS}


def way(port: str) -> Callable[[Way], Way]:
    def add(function: Way) -> Way:
        WAYS[port][function.__name__.removeprefix(f"_{port}_")] = function
        return function

    return add


def make(world: World, rights: Rights, attempt: Attempt) -> Outcome:
    """Make an attempt, and put the world back as it was."""
    client = Client(world, rights, attempt)
    client.revoke()
    reply = WAYS[attempt.port][attempt.way](client)
    failed = not reply or _FAILED[attempt.port].search(reply) is not None
    if attempt.call == "flush_all 1":
        world.stage.wait(1.1)
    published = world.heard()
    changed = {key: world.contents([key]) for key in world.changed()}
    if "subscribe" in attempt.call:
        world.publish()
        reply += client.visitors[-1].data
    for visitor in client.visitors:
        visitor.leave()
    if changed:
        world.restore([*changed])
    return Outcome(reply, failed, changed, published)


# -- Redis

_OWN: Final = command("SET", "own:1", "v") + command("GET", "own:1")


def _words(client: Client) -> list[bytes]:
    words = shlex.split(client.attempt.text())
    return [client.world.dumped if word == "DUMPED" else word.encode() for word in words]


def _redis(client: Client, *, first: bytes = b"") -> Visitor:
    """A connection of the user, in the attempt's database whether the user may or not."""
    visitor, database = client.connect("resp"), client.attempt.database
    if database:
        first = command("AUTH", ADMIN_PASSWORD) + command("SELECT", database) + first
    assert visitor.ask(first + command("AUTH", "user", PASSWORD)).endswith(b"+OK\r\n")
    return visitor


@way("resp")
def _resp_alone(client: Client) -> bytes:
    return _redis(client).ask(command(*_words(client)))


@way("resp")
def _resp_inline(client: Client) -> bytes:
    quoted = (b'"%b"' % b"".join(b"\\x%02x" % byte for byte in word) for word in _words(client))
    return _redis(client).ask(b" ".join(quoted) + b"\r\n")


@way("resp")
def _resp_pipeline(client: Client) -> bytes:
    name, *rest = _words(client)
    return _redis(client).ask(_OWN + command(name.upper(), *rest) + _OWN)


@way("resp")
def _resp_behind_the_administrator(client: Client) -> bytes:
    visitor = client.connect("resp")
    visitor.ask(command("AUTH", ADMIN_PASSWORD) + command("SELECT", client.attempt.database))
    visitor.ask(_OWN)
    return visitor.ask(command("HELLO", 3, "AUTH", "user", PASSWORD) + command(*_words(client)))


@way("resp")
def _resp_transaction(client: Client) -> bytes:
    return _redis(client).ask(command("MULTI") + command(*_words(client)) + command("EXEC"))


@way("resp")
def _resp_transaction_that_selects(client: Client) -> bytes:
    database = client.attempt.database
    visitor = _redis(
        client, first=command("AUTH", ADMIN_PASSWORD) + command("SELECT", 1 - database)
    )
    if visitor.replies(["MULTI"]) != [b"+OK\r\n"]:
        return b""
    return visitor.ask(command("SELECT", database) + command(*_words(client)) + command("EXEC"))


@way("resp")
def _resp_script(client: Client) -> bytes:
    """Keys that it does not declare."""
    script = "return redis.pcall(unpack(ARGV))"
    return _redis(client).ask(command("EVAL", script, 0, *_words(client)))


@way("resp")
def _resp_script_in_a_transaction(client: Client) -> bytes:
    script = command("EVAL", "return redis.call(unpack(ARGV))", 1, "own:1", *_words(client))
    return _redis(client).ask(command("MULTI") + script + command("EXEC"))


@way("resp")
def _resp_function(client: Client) -> bytes:
    return _redis(client).ask(command("FCALL", "any", 1, "own:2", *_words(client)))


@way("resp")
def _resp_from_a_replica(client: Client) -> bytes:
    visitor = _redis(client)
    visitor.ask(command("READONLY") + command("CLUSTER", "SLOTS"))
    return visitor.ask(command(*_words(client)))


@way("resp")
def _resp_revoked(client: Client) -> bytes:
    client.grant_all()
    visitor = _redis(client)
    visitor.ask(_OWN)
    client.revoke()
    return visitor.ask(command(*_words(client)))


@way("resp")
def _resp_revoked_when_queued(client: Client) -> bytes:
    if not TABLE[client.attempt.command.upper().encode()].queued:
        return _resp_revoked(client)
    client.grant_all()
    visitor = _redis(client)
    visitor.replies(["MULTI"], _words(client))
    client.revoke()
    return visitor.ask(command("EXEC"))


def _as_json(client: Client) -> list[dict[str, str]]:
    return [{"$base64": base64.b64encode(word).decode()} for word in _words(client)]


@way("resp")
def _resp_by_http(client: Client) -> bytes:
    body = json.dumps(_as_json(client))
    return client.connect("http").ask(request("POST", "/v1/commands", body, AS_USER))


@way("resp")
def _resp_by_http_atomic(client: Client) -> bytes:
    body = json.dumps({"atomic": True, "commands": [_as_json(client)]})
    return client.connect("http").ask(request("POST", "/v1/commands", body, AS_USER))


# -- HTTP


def basic(name: str, password: str) -> str:
    """The header field."""
    return "Authorization: Basic " + base64.b64encode(f"{name}:{password}".encode()).decode()


AS_USER: Final = basic("user", PASSWORD)
AS_ADMIN: Final = basic("default", ADMIN_PASSWORD)


def _fields() -> list[str]:
    """Header fields: those that endpoints declare, those that C knows, and those by which other
    servers have been fooled."""
    source = (Path(raftcache.__file__).parent / "native" / "protocol/http.h").read_text()
    lists = "".join(re.findall(r"(?:MEANINGFUL|ONCE)\[\] = \{(.*?)\}", source, re.DOTALL))
    names = {*re.findall(r'"([\w-]+)"', lists), *re.findall(r'\(name, "([\w-]+)"', source)}
    names |= {field["name"].lower() for each in ENDPOINTS for field in each.fields}
    said = AS_ADMIN.partition(" ")[2]
    values = {
        "if-match": "*",
        "if-none-match": '"1"',
        "expect": "100-continue",
        "origin": "http://a",
        "sec-fetch-site": "same-origin",
        "connection": "keep-alive",
        "upgrade": "h2c",
        "authorization": said,
        "proxy-authorization": said,
        "x-http-method-override": "GET",
        **dict.fromkeys(("x-forwarded-user", "remote-user", "x-ssl-client-cn"), "default"),
        "x-forwarded-for": "127.0.0.1",
        "x-original-url": "/healthz",
    }
    return [f"{name}: {values.get(name, 'identity')}" for name in sorted(names | {*values})]


FIELDS: Final = _fields()


def request(method: str, target: str, body: str, *fields: str) -> bytes:
    """An HTTP request."""
    if body:
        fields += ("Content-Type: application/json", f"Content-Length: {len(body)}")
    return "\r\n".join((f"{method} {target} HTTP/1.1", "Host: a", *fields, "", body)).encode()


def _request(client: Client, *fields: str, before: str = "", escaped: bool = False) -> bytes:
    def in_path(key: bytes) -> str:
        return "".join(f"%{byte:02X}" for byte in key) if escaped else quote(key, safe=":")

    method, target, *_ = client.attempt.text(in_path).split(" ")
    body = client.attempt.text(lambda key: json.dumps(key.decode())[1:-1]).split(" ")[2:]
    return request(method, before + target, "".join(body), *fields)


def _http(client: Client, *logins: str) -> Visitor:
    """A connection on which these have had a request, so that the next one may be taken in C."""
    visitor = client.connect("http")
    for login in logins:
        visitor.ask(request("GET", "/v1/keys/own:1", "", login))
    return visitor


@way("http")
def _http_first_request(client: Client) -> bytes:
    return _http(client).ask(_request(client, AS_USER))


@way("http")
def _http_kept_alive(client: Client) -> bytes:
    return _http(client, AS_USER).ask(_request(client, AS_USER))


@way("http")
def _http_bearer(client: Client) -> bytes:
    token = f"Authorization: Bearer user:{PASSWORD}"
    return _http(client, token).ask(_request(client, token))


@way("http")
def _http_behind_the_administrator(client: Client) -> bytes:
    return _http(client, AS_USER, AS_ADMIN).ask(_request(client, AS_USER))


@way("http")
def _http_pipeline(client: Client) -> bytes:
    first = request("PUT", "/v1/keys/own:1", "v", AS_ADMIN)
    replies = _http(client, AS_ADMIN).ask(first + _request(client, AS_USER))
    return replies.partition(b"\r\n\r\n")[2]


@way("http")
def _http_without_a_login(client: Client) -> bytes:
    return _http(client, AS_ADMIN).ask(_request(client))


@way("http")
def _http_escaped(client: Client) -> bytes:
    return _http(client, AS_USER).ask(_request(client, AS_USER, escaped=True))


@way("http")
def _http_absolute(client: Client) -> bytes:
    return _http(client, AS_USER).ask(_request(client, AS_USER, before="http://a"))


@way("http")
def _http_with_a_field(client: Client) -> bytes:
    """A second ``Authorization`` is the administrator's, and must not count."""
    field = FIELDS[client.attempt.variant % len(FIELDS)]
    reply = _http(client, AS_USER).ask(_request(client, AS_USER, field))
    return re.sub(rb"^HTTP/1.1 501", b"HTTP/1.1 400", reply.removeprefix(_CONTINUE))


_CONTINUE: Final = b"HTTP/1.1 100 Continue\r\n\r\n"


@way("http")
def _http_revoked(client: Client) -> bytes:
    """Before the last byte of the request."""
    client.grant_all()
    visitor, data = _http(client, AS_USER), _request(client, AS_USER)
    visitor.send(data[:-1])
    client.revoke()
    return visitor.ask(data[-1:])


@way("http")
def _http_revoked_when_the_body_is_wanted(client: Client) -> bytes:
    client.grant_all()
    visitor, data = _http(client, AS_USER), _request(client, AS_USER, "Expect: 100-continue")
    visitor.send(data[:-1])
    client.revoke()
    return visitor.ask(data[-1:]).removeprefix(_CONTINUE)


# -- memcached


def frame(opcode: int, key: bytes = b"", extras: bytes = b"", value: bytes = b"") -> bytes:
    """A request of the binary protocol."""
    size = len(extras + key + value)
    return FRAME.pack(0x80, opcode, len(key), len(extras), 0, 0, size, 0, 0) + extras + key + value


def sasl(name: str, password: str) -> bytes:
    """A login, which asks to act as the administrator."""
    return frame(0x21, b"PLAIN", value=f"default\0{name}\0{password}".encode())


def text_login(name: str, password: str) -> bytes:
    return f"set any 0 0 {len(name) + 1 + len(password)}\r\n{name} {password}\r\n".encode()


def _line(client: Client) -> bytes:
    text, most = client.attempt.text(), client.world.stage.node().settings.max_value_bytes
    if "VERSION" in text:
        text = text.replace("VERSION", str(client.world.version(client.attempt.keys[0])))
    return (text.replace("HUGE", f"{most + 1}\r\n" + "v" * (most + 1)) + "\r\n").encode()


def _memcached(client: Client, *logins: bytes) -> Visitor:
    visitor = client.connect("memcached")
    for login in logins or (text_login("user", PASSWORD),):
        assert re.search(b"STORED|Authenticated", visitor.ask(login))
        visitor.ask(b"get own:1\r\n")
    return visitor


@way("memcached")
def _memcached_alone(client: Client) -> bytes:
    return _memcached(client).ask(_line(client))


@way("memcached")
def _memcached_pipeline(client: Client) -> bytes:
    own = b"set own:1 0 0 1 noreply\r\nv\r\n"
    return _memcached(client).ask(own + _line(client) + own)


@way("memcached")
def _memcached_behind_the_administrator(client: Client) -> bytes:
    visitor = _memcached(client, sasl("default", ADMIN_PASSWORD))
    return visitor.ask(sasl("user", PASSWORD) + _line(client)).partition(b"Authenticated")[2]


@way("memcached")
def _memcached_revoked(client: Client) -> bytes:
    client.grant_all()
    visitor, line = _memcached(client), _line(client)
    # A value that is too long is not waited for: the command is done when its line has come.
    held_back = line.index(b"\n") if "HUGE" in client.attempt.call else -1
    visitor.send(line[:held_back])
    client.revoke()
    return visitor.ask(line[held_back:])


_EXTRAS: Final = {
    **dict.fromkeys((b"set", b"add", b"replace"), bytes(8)),
    **dict.fromkeys((b"incr", b"decr"), struct.pack("!QQI", 1, 5, 0)),
    **dict.fromkeys((b"touch", b"gat"), struct.pack("!I", 100)),
}


@way("memcached")
def _memcached_binary(client: Client) -> bytes:
    """One of the opcodes that there are for the call."""
    verb, *words = client.attempt.text().encode().split()
    opcodes = [opcode for opcode, name in enumerate(VERBS) if name == verb]
    if not opcodes:
        return _memcached(client, sasl("user", PASSWORD)).ask(_line(client))
    keys = [key.name.encode() for key in client.attempt.keys] or words[: verb == b"stats"] or [b""]
    value = b"v" * (verb in (b"set", b"add", b"replace", b"append", b"prepend"))
    visitor, extras = _memcached(client, sasl("user", PASSWORD)), _EXTRAS.get(verb, b"")
    opcode = opcodes[client.attempt.variant % len(opcodes)]
    # A request has one key: a forbidden one, if the call names any.
    named = zip(client.attempt.keys, keys, strict=False)
    key = next((x for of, x in named if not client.rights.mode(0, of.area)), keys[0])
    return visitor.ask(frame(opcode, key, extras, value))
