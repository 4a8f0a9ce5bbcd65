"""``World``: three nodes in virtual time, with a key of each type in two areas of two databases.

Each value has the secret of its area and database in it. What has become of the keys is read from
the leaders' tables, not through a port.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Callable, Sequence
from functools import cache
from itertools import product
from typing import Any, Final, NamedTuple

from jepsen_like.simulation.cluster import HTTP_PORT, RESP_PORT
from raftcache.cache.databases import PREFIXES
from raftcache.native import ENABLED
from tests.support.cluster.stage import Stage
from tests.support.resp.wire import command, end_of_reply
from tests.support.server.transport import Transport

PORTS: Final = {"http": HTTP_PORT, "resp": RESP_PORT, "memcached": 11211}
NODES: Final = ("n1", "n2", "n3")
AREAS: Final = ("a", "b")
DATABASES: Final = (0, 1)
ADMIN_PASSWORD: Final = "of the administrator"
PASSWORD: Final = "of-the-user"
MAKE: Final = {
    "s": ["SET KEY vSECRET"],
    "n": ["SET KEY SECRET500"],
    "l": ["RPUSH KEY vSECRET s vSECRET"],
    "h": ["HSET KEY f vSECRET n 1", "HEXPIRE KEY 9000000 FIELDS 1 f"],
    "t": ["SADD KEY m vSECRET"],
    "z": ["ZADD KEY 1 vSECRET 2 m"],
    "g": ["GEOADD KEY 1 1 m 1.01 1.01 vSECRET"],
    "p": ["PFADD KEY vSECRET"],
    "x": [
        *("XADD KEY 1-1 f vSECRET", "XADD KEY 2-1 f vSECRET", "XGROUP CREATE KEY g 0"),
        "XREADGROUP GROUP g c COUNT 1 STREAMS KEY >",
    ],
    "none": [],
}
"""The commands that make a key, by the end of its name."""
LIBRARY: Final = (
    "#!lua name=ways\nredis.register_function('any', function(_, a) return"
    " redis.call(unpack(a)) end)\nredis.register_function{function_name='reads', flags="
    "{'no-writes'}, callback=function(k) return redis.call('get', k[1]) end}"
)
SCRIPT: Final = "return redis.call('get', KEYS[1])"

_END: Final = {
    "resp": (b"the-end\r\n", b"-ERR unknown command 'the-end'"),
    "http": (b"GET /the-end HTTP/1.1\r\nHost: a\r\n\r\n", b"HTTP/1.1 404 Not Found"),
    "memcached": (b"mn\r\n", b"MN\r\n"),
}
"""A request that needs no right, and the beginning of its reply."""


class Key(NamedTuple):
    """One of the world's keys."""

    database: int
    area: str
    kind: str

    @property
    def name(self) -> str:
        return f"{self.area}:{self.kind}"

    @property
    def stored(self) -> bytes:
        return PREFIXES[self.database] + self.name.encode()


KEYS: Final = [Key(*each) for each in product(DATABASES, AREAS, MAKE)]


def secret(database: int, area: str) -> str:
    """Digits, so that numbers can have them, too."""
    return f"7391{database}{AREAS.index(area)}58264"


def message(area: str) -> str:
    """The secret that is published on the channel of an area."""
    return f"only for those who may hear {area}"


class Visitor(Transport):
    """A connection to a port of a node."""

    def __init__(self, world: World, port: str, node: str = "n1", host: str = "10.0.0.1") -> None:
        super().__init__()
        self._stage, self._port, self._host = world.stage, port, host
        self._soon = world.stage.node(node).process.call_soon
        self.connection: Any = None
        self._soon(self._connect, world.stage.cluster.network.listeners(node)[PORTS[port]].factory)

    def _connect(self, factory: Callable[[], Any]) -> None:
        self.connection = factory()
        self.connection.connection_made(self)

    def get_extra_info(self, name: str) -> Any:
        return (self._host, 50_000) if name == "peername" else None

    def send(self, data: bytes) -> None:
        """Send without waiting for replies."""
        self._soon(lambda: self.closed or self.connection.data_received(data))

    def ask(self, data: bytes) -> bytes:
        """All that comes until the node has answered ``data``, or has hung up."""
        end, begins = _END[self._port]
        last = b"No such path" if self._port == "http" else begins
        count = 1 + (self._port == "memcached") * data.count(end)

        def ended() -> bool:
            return self.data.count(last) >= count or b"CLIENT_ERROR unauthenticated" in self.data

        if data:
            self.send(data)
        self.send(end)
        self._stage.until(lambda: self.closed or ended(), 30)
        came, self.data = self.data, b""
        return came[: came.rindex(begins)] if came.count(last) >= count else came

    def replies(self, *calls: Sequence[str | bytes | int]) -> list[bytes]:
        """The replies to Redis commands."""
        self.send(b"".join(command(*each) for each in calls))
        found = []
        for _ in calls:
            self._stage.until(lambda: end_of_reply(self.data) is not None, 30)
            end = end_of_reply(self.data)
            found.append(self.data[:end])
            self.data = self.data[end:]
        return found

    def leave(self) -> None:
        """Hang up."""
        self._soon(self.close)

    def close(self) -> None:
        if not self.closed:
            self.closed = True
            asyncio.get_running_loop().call_soon(self.connection.connection_lost, None)

    abort = write_eof = close


class World:
    """``native``: the nodes have their parts in C. ``settings``: more of theirs."""

    def __init__(self, native: bool, **settings: Any) -> None:
        self.stage = Stage(
            durable=False,
            native=native,
            password=ADMIN_PASSWORD,
            leaders="spread",
            memcached_bind=f"0.0.0.0:{PORTS['memcached']}",
            **settings,
        )
        self._admins = {node: self._admin_at(node) for node in NODES}
        self.admin = self._admins["n1"]
        self._listener = self._admin_at("n1")
        self._listener.ask(command("SUBSCRIBE", *(f"{area}:c" for area in AREAS)))
        self._listener.ask(command("SSUBSCRIBE", *(f"{area}:c" for area in AREAS)))
        self._rules: dict[str, Sequence[str]] = {}
        self._made: dict[Key, object] = {}
        self.load_scripts()
        self.restore(KEYS)
        self.dumped = self.do(["SET", "own:1", "v"], ["DUMP", "own:1"])[1].split(b"\r\n", 1)[1][:-2]

    def _admin_at(self, node: str) -> Visitor:
        visitor = Visitor(self, "resp", node)
        assert visitor.replies(["AUTH", ADMIN_PASSWORD]) == [b"+OK\r\n"]
        return visitor

    def do(self, *calls: Sequence[str | bytes | int]) -> list[bytes]:
        """The replies to commands of the administrator, of which none may fail."""
        replies = self.admin.replies(*calls)
        assert not any(each.startswith(b"-") for each in replies), replies
        return replies

    def load_scripts(self) -> None:
        """Those that calls name."""
        self.do(["FUNCTION", "LOAD", "REPLACE", LIBRARY], ["SCRIPT", "LOAD", SCRIPT])

    def set_user(self, name: str, rules: Sequence[str]) -> None:
        """Give a user ``PASSWORD`` and these rules, and wait until all nodes know."""
        if self._rules.get(name) == rules:
            return
        first = (
            []
            if name in self._rules
            else ["on", f"#{hashlib.sha256(PASSWORD.encode()).hexdigest()}"]
        )
        self._rules[name] = rules
        blank = ["-@all", "resetkeys", "resetchannels", "alldbs", "clearselectors"]
        self.do(["ACL", "SETUSER", name, *first, *blank, *rules])
        self.until_all_agree()

    def until_all_agree(self) -> None:
        """Wait until all nodes have the same users."""
        while len({each.replies(["ACL", "LIST"])[0] for each in self._admins.values()}) > 1:
            self.stage.wait(0.01)

    def _entries(self) -> dict[Key, object]:
        stage, found = self.stage, dict[Key, object]()
        leaders = [stage.node(stage.leader(group)) for group in range(stage.slots.groups)]
        for key in KEYS:
            group = stage.slots.group_of(key.stored)
            entry = leaders[group].replicas[group].machine.cache.table.find(key.stored)
            # A collection changes in place, and gets a new version.
            value = entry and (entry.value if isinstance(entry.value, bytes) else None)
            found[key] = entry and (value, entry.version, entry.deadline, entry.flags)
        return found

    def version(self, key: Key) -> int:
        """That of a key as it was made."""
        entry: Any = self._made[key]
        return int(entry[1])

    def changed(self) -> list[Key]:
        """The keys whose value, version, expiry or flags are not as they were made."""
        return [key for key, entry in self._entries().items() if entry != self._made[key]]

    def contents(self, keys: Sequence[Key]) -> bytes:
        """The elements and values that these keys have now, among errors about their types."""
        reads = ["GET KEY", "LRANGE KEY 0 -1", "SMEMBERS KEY", "HGETALL KEY", "ZRANGE KEY 0 -1"]
        calls = [call for key in keys for call in _on(key, [*reads, "XRANGE KEY - +"])]
        return b"".join(self.admin.replies(*calls))

    def restore(self, keys: Sequence[Key]) -> None:
        """Make these keys anew."""
        lines = {key: ["DEL KEY", *MAKE[key.kind], "EXPIRE KEY 9000000"] for key in keys}
        self.do(*(call for key in keys for call in _on(key, lines[key])), ["SELECT", 0])
        self._made = self._entries()

    def publish(self) -> None:
        """Say the secret of each channel."""
        verbs = ("PUBLISH", "SPUBLISH")
        self.do(*([verb, f"{area}:c", message(area)] for verb in verbs for area in AREAS))
        self.heard()

    def heard(self) -> list[str]:
        """The areas on whose channels something was published since the last call."""
        self.stage.wait(0.02)
        came, self._listener.data = self._listener.data, b""
        assert not self._listener.closed
        return [area for area in AREAS if f"{area}:c".encode() in came]


def _on(key: Key, lines: Sequence[str]) -> list[list[str]]:
    filled = (x.replace("KEY", key.name).replace("SECRET", secret(*key[:2])) for x in lines)
    return [["SELECT", str(key.database)], *(line.split() for line in filled)]


IN_C: Final = (False, True) if ENABLED else (False,)


@cache
def world(native: bool) -> World:
    """One for all tests of a process: each attempt puts it back as it was."""
    return World(native)
