"""A simulated three-node cluster with a key of each type in two areas of two databases.

Each value contains a secret that identifies its area and database. Changes to keys are read
directly from the leaders' tables, not through a client protocol.
"""

import asyncio
import hashlib
from collections.abc import Callable, Sequence
from functools import cache
from itertools import product
from typing import Any, Final, NamedTuple

from jepsen_like.simulation.cluster import HTTP_PORT, RESP_PORT
from raftcache.cache.databases import PREFIXES
from tests.support.cluster.stage import Stage
from tests.support.resp.wire import command, end_of_reply
from tests.support.server.transport import Transport

PORTS: Final = {"http": HTTP_PORT, "resp": RESP_PORT, "memcached": 11211}
NODES: Final = ("n1", "n2", "n3")
AREAS: Final = ("a", "b")
DATABASES: Final = (0, 1)
ADMIN_PASSWORD: Final = "of the administrator"
PASSWORD: Final = "of-the-user"
CREATE_COMMANDS: Final = {
    "s": ["SET KEY vSECRET"],
    "n": ["SET KEY SECRET500"],
    "l": ["RPUSH KEY vSECRET s vSECRET"],
    "h": ["HSET KEY f vSECRET n 1"],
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
"""The commands that create each key, by the suffix of its name."""
SCRIPT: Final = "return redis.call('get', KEYS[1])"

_SENTINELS: Final = {
    "resp": (b"the-end\r\n", b"-ERR unknown command 'the-end'"),
    "http": (b"GET /the-end HTTP/1.1\r\nHost: a\r\n\r\n", b"HTTP/1.1 404 Not Found"),
    "memcached": (b"mn\r\n", b"MN\r\n"),
}
"""For each protocol, a sentinel request that needs no permission, and the start of its reply."""


class Key(NamedTuple):
    """A key in the test cluster."""

    database: int
    area: str
    kind: str

    @property
    def name(self) -> str:
        return f"{self.area}:{self.kind}"

    @property
    def stored(self) -> bytes:
        return PREFIXES[self.database] + self.name.encode()


KEYS: Final = [Key(*each) for each in product(DATABASES, AREAS, CREATE_COMMANDS)]


def secret(database: int, area: str) -> str:
    """Return the secret of an area. It consists of digits, so that counters can contain it."""
    return f"7391{database}{AREAS.index(area)}58264"


def message(area: str) -> str:
    """Return the secret message that is published on an area's channel."""
    return f"only for subscribers of {area}"


class WorldConnection(Transport):
    """A client connection to a node of the test cluster."""

    def __init__(self, world: World, port: str, node: str = "n1", host: str = "10.0.0.1") -> None:
        super().__init__()
        self._stage = world.stage
        self._port = port
        self._host = host
        self._call_soon = world.stage.node(node).process.call_soon
        self.connection: Any = None
        self._call_soon(
            self._connect, world.stage.cluster.network.listeners(node)[PORTS[port]].factory
        )

    def _connect(self, factory: Callable[[], Any]) -> None:
        self.connection = factory()
        self.connection.connection_made(self)

    def get_extra_info(self, name: str) -> Any:
        return (self._host, 50_000) if name == "peername" else None

    def send(self, data: bytes) -> None:
        """Send without waiting for replies."""
        self._call_soon(lambda: self.closed or self.connection.data_received(data))

    def exchange(self, data: bytes) -> bytes:
        """Send ``data`` and return all output until the node has replied to it or closed the
        connection.
        """
        end, reply_prefix = _SENTINELS[self._port]
        last = b"Unknown path" if self._port == "http" else reply_prefix
        count = 1 + (self._port == "memcached") * data.count(end)

        def finished() -> bool:
            return self.data.count(last) >= count or b"CLIENT_ERROR unauthenticated" in self.data

        if data:
            self.send(data)
        self.send(end)
        self._stage.until(lambda: self.closed or finished(), 30)
        received, self.data = self.data, b""
        return (
            received[: received.rindex(reply_prefix)] if received.count(last) >= count else received
        )

    def replies(self, *calls: Sequence[str | bytes | int]) -> list[bytes]:
        """Send Redis commands and return their replies."""
        self.send(b"".join(command(*each) for each in calls))
        found = []
        for _ in calls:
            self._stage.until(lambda: end_of_reply(self.data) is not None, 30)
            end = end_of_reply(self.data)
            found.append(self.data[:end])
            self.data = self.data[end:]
        return found

    def disconnect(self) -> None:
        """Close the connection."""
        self._call_soon(self.close)

    def close(self) -> None:
        if not self.closed:
            self.closed = True
            asyncio.get_running_loop().call_soon(self.connection.connection_lost, None)

    abort = write_eof = close


class World:
    """The test cluster.

    Args:
        native: Whether the nodes use the C extension.
        settings: Additional node settings.
    """

    def __init__(self, native: bool, **settings: Any) -> None:
        self.stage = Stage(
            durable=False,
            native=native,
            password=ADMIN_PASSWORD,
            leader_placement="spread",
            memcached_bind=f"0.0.0.0:{PORTS['memcached']}",
            **settings,
        )
        self._admins = {node: self._admin_at(node) for node in NODES}
        self.admin = self._admins["n1"]
        self._listener = self._admin_at("n1")
        self._listener.exchange(command("SUBSCRIBE", *(f"{area}:c" for area in AREAS)))
        self._listener.exchange(command("SSUBSCRIBE", *(f"{area}:c" for area in AREAS)))
        self._rules: dict[str, Sequence[str]] = {}
        self._initial_entries: dict[Key, object] = {}
        self.load_scripts()
        self.restore(KEYS)
        self.dump_payload = self.run_as_admin(["SET", "own:1", "v"], ["DUMP", "own:1"])[1].split(
            b"\r\n", 1
        )[1][:-2]

    def _admin_at(self, node: str) -> WorldConnection:
        connection = WorldConnection(self, "resp", node)
        assert connection.replies(["AUTH", ADMIN_PASSWORD]) == [b"+OK\r\n"]
        return connection

    def run_as_admin(self, *calls: Sequence[str | bytes | int]) -> list[bytes]:
        """Run commands as the administrator, assert that none fails, and return the replies."""
        replies = self.admin.replies(*calls)
        assert not any(each.startswith(b"-") for each in replies), replies
        return replies

    def load_scripts(self) -> None:
        """Load the script that the sample calls use."""
        self.run_as_admin(["SCRIPT", "LOAD", SCRIPT])

    def set_user(self, name: str, rules: Sequence[str]) -> None:
        """Give a user ``PASSWORD`` and ``rules``, and wait until all nodes have applied the
        change.
        """
        if self._rules.get(name) == rules:
            return
        first = (
            []
            if name in self._rules
            else ["on", f"#{hashlib.sha256(PASSWORD.encode()).hexdigest()}"]
        )
        self._rules[name] = rules
        blank = ["-@all", "resetkeys", "resetchannels", "alldbs", "clearselectors"]
        self.run_as_admin(["ACL", "SETUSER", name, *first, *blank, *rules])
        self.wait_for_acl_sync()

    def wait_for_acl_sync(self) -> None:
        """Wait until all nodes have the same users."""
        while len({each.replies(["ACL", "LIST"])[0] for each in self._admins.values()}) > 1:
            self.stage.wait(0.01)

    def _entries(self) -> dict[Key, object]:
        stage = self.stage
        found = dict[Key, object]()
        leaders = [stage.node(stage.leader(group)) for group in range(stage.slots.groups)]
        for key in KEYS:
            group = stage.slots.group_of(key.stored)
            entry = leaders[group].replicas[group].machine.cache.table.find(key.stored)
            # A collection is modified in place, but gets a new version.
            value = entry and (entry.value if isinstance(entry.value, bytes) else None)
            found[key] = entry and (value, entry.version, entry.deadline, entry.flags)
        return found

    def version(self, key: Key) -> int:
        """Return the version with which ``key`` was created."""
        entry: Any = self._initial_entries[key]
        return int(entry[1])

    def changed(self) -> list[Key]:
        """Return the keys whose value, version, TTL or flags have changed since they were
        created.
        """
        return [
            key for key, entry in self._entries().items() if entry != self._initial_entries[key]
        ]

    def contents(self, keys: Sequence[Key]) -> bytes:
        """Return the current contents of ``keys``, mixed with ``WRONGTYPE`` errors."""
        reads = ["GET KEY", "LRANGE KEY 0 -1", "SMEMBERS KEY", "HGETALL KEY", "ZRANGE KEY 0 -1"]
        calls = [call for key in keys for call in _commands_for(key, [*reads, "XRANGE KEY - +"])]
        return b"".join(self.admin.replies(*calls))

    def restore(self, keys: Sequence[Key]) -> None:
        """Recreate ``keys`` with their initial contents."""
        lines = {key: ["DEL KEY", *CREATE_COMMANDS[key.kind], "EXPIRE KEY 9000000"] for key in keys}
        self.run_as_admin(
            *(call for key in keys for call in _commands_for(key, lines[key])), ["SELECT", 0]
        )
        self._initial_entries = self._entries()

    def publish(self) -> None:
        """Publish each channel's secret message."""
        verbs = ("PUBLISH", "SPUBLISH")
        self.run_as_admin(*([verb, f"{area}:c", message(area)] for verb in verbs for area in AREAS))
        self.published_areas()

    def published_areas(self) -> list[str]:
        """Return the areas on whose channels a message was published since the last call."""
        self.stage.wait(0.02)
        received, self._listener.data = self._listener.data, b""
        assert not self._listener.closed
        return [area for area in AREAS if f"{area}:c".encode() in received]


def _commands_for(key: Key, lines: Sequence[str]) -> list[list[str]]:
    filled = (x.replace("KEY", key.name).replace("SECRET", secret(*key[:2])) for x in lines)
    return [["SELECT", str(key.database)], *(line.split() for line in filled)]


NATIVE_MODES: Final = (False, True)


@cache
def world(native: bool) -> World:
    """Return the cluster that all tests of a process share. Each attempt restores its state."""
    return World(native)
