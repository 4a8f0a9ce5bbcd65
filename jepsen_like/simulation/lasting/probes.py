"""Probes: short exchanges of an ACL user with one node, which cover every kind of request.

A probe has its own keys, so contention never excuses a failure.
"""

import asyncio
import json
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from itertools import count
from typing import Any, Final

from wsproto import events

from jepsen_like.clients.connection import PipelinedConnection, ReplyParser
from jepsen_like.clients.event_stream import EventStreamParser
from jepsen_like.clients.http_connection import Response, ResponseParser
from jepsen_like.clients.memcached_protocol import Frame, ReplyReader
from jepsen_like.clients.resp import Error, RespReader, as_text, encode_command
from jepsen_like.clients.target import OutcomeUnknown
from jepsen_like.simulation.cluster import Cluster
from jepsen_like.simulation.lasting.faults import is_cut
from jepsen_like.simulation.workloads.near import WebSocketParser
from jepsen_like.simulation.workloads.target import SimTarget

PREFIX: Final = "probe:"
NEAR_PREFIX: Final = "near:"
USER = "app"
PASSWORD = "password"
REPLY_TIMEOUT_S: Final = 60.0
"""Far above ``default_timeout``, so that the node decides when a request has failed."""
_BEARER: Final = f"Bearer {USER}:{PASSWORD}"
_SCRIPT: Final = "for _, key in ipairs(KEYS) do redis.call('INCR', key) end".replace(" ", "\t")
_GET = 0x00
_SET = 0x01
_SASL = 0x21


class ProbeError(Exception):
    """A request of a probe failed."""


def _require(condition: object, problem: str) -> None:
    if not condition:
        raise ProbeError(problem)


async def _receive(connection: PipelinedConnection) -> Any:
    await connection.wait_for(1, REPLY_TIMEOUT_S, 1)
    return connection.replies.popleft()


def _http_request(line: str, body: str = "", header: str = "Accept: */*") -> bytes:
    return (
        f"{line} HTTP/1.1\r\nHost: a\r\nAuthorization: {_BEARER}\r\n{header}\r\n"
        f"Content-Length: {len(body)}\r\n\r\n{body}"
    ).encode()


class Probe:
    """One of ``KINDS`` at one node. Its connections stay open until a request fails."""

    def __init__(self, target: SimTarget, cluster: Cluster, node: str, kind: str) -> None:
        self._target = target
        self._cluster = cluster
        self.node = node
        self.kind = kind
        self._prefix = f"{PREFIX}{node}:{kind}:"
        self._rng = target.make_rng(self._prefix)
        self._connections: dict[tuple[str, str], PipelinedConnection] = {}
        self._keys: list[str] = []
        """One key in each group."""
        self._key = self._peer = ""
        """One of the keys, and the node of a second client. They change only after a success."""
        self._value = 0

    async def attempt(self) -> str:
        """Return why the exchange failed, or an empty string."""
        slots = self._target.slots
        if len(self._keys) != slots.groups:
            names = (f"{self._prefix}{{{number}}}" for number in count())
            self._keys = [
                next(name for name in names if slots.group_of(name.encode()) == group)
                for group in range(slots.groups)
            ]
        if self._peer not in (nodes := self._target.nodes):
            self._key = self._rng.choice(self._keys)
            self._peer = self._rng.choice(nodes)
        self._value += 1
        try:
            await KINDS[self.kind](self)
        except (ProbeError, OutcomeUnknown, OSError) as error:
            self.disconnect()
            return f"{error!r:.400}"
        self._peer = ""
        return ""

    def disconnect(self) -> None:
        while self._connections:
            self._connections.popitem()[1].abort()

    async def _open(
        self, node: str, protocol: str, parser: ReplyParser, role: str = ""
    ) -> PipelinedConnection:
        connection = await self._target.open(PipelinedConnection(node, parser), protocol)
        self._connections[node, role or protocol] = connection
        return connection

    async def _redis(self, *commands: str, peer: bool = False) -> Any:
        """Send a pipeline whose arguments are separated by spaces, and return the last reply."""
        node, role = (self._peer, "peer") if peer else (self.node, "resp")
        if (connection := self._connections.get((node, role))) is None:
            connection = await self._open(node, "resp", RespReader(), role)
            commands = (f"AUTH {USER} {PASSWORD}", *commands)
        connection.write(b"".join(encode_command(x.encode().split(b" ")) for x in commands))
        for command in commands:
            reply = await _receive(connection)
            parts = reply if isinstance(reply, list) else [reply]
            _require(Error not in map(type, parts), f"{command:.50} at {node}: {reply}")
        return as_text(reply)

    async def _http(self, line: str, *body_and_header: str) -> Response:
        connection = self._connections.get((self.node, "http"))
        connection = connection or await self._open(self.node, "http", ResponseParser())
        connection.write(_http_request(line, *body_and_header))
        response: Response = await _receive(connection)
        is_miss = response.status == 404 and line.startswith("GET")
        _require(response.status < 300 or is_miss, f"{line}: {response.body.decode()}")
        return response

    def _expect(self, found: object, expected: object) -> None:
        if found != expected:
            details = f"{self.kind} at {self.node} returned {found}, expected {expected}"
            self._target.violation("invalid response", details)

    # -- kinds

    async def strings(self) -> None:
        await self._redis(*(f"SET {key} v" for key in self._keys))
        await self._redis(*(f"GET {key}" for key in self._keys))

    async def multi_key(self) -> None:
        keys = " ".join(self._keys)
        await self._redis(f"MSET {' v '.join(self._keys)} v")
        await self._redis(f"MGET {keys}")
        await self._redis(f"DEL {keys}")

    async def transaction(self) -> None:
        counters = await self._redis("MULTI", *(f"INCR {key}" for key in self._keys), "EXEC")
        self._expect(len(counters), len(self._keys))
        await self._redis(f"GET {self._key}", peer=True)

    async def script(self) -> None:
        await self._redis(f"EVAL {_SCRIPT} 1 {self._key}")
        await self._redis(f"EVAL {_SCRIPT} {len(self._keys)} {' '.join(self._keys)}")

    async def scan(self) -> None:
        await self._redis("DBSIZE")
        await self._redis(f"SCAN 0 MATCH {self._prefix}* COUNT 1000")
        await self._http(f"GET /v1/keys?prefix={self._prefix}")

    async def prefix_deletion(self) -> None:
        await self._http(f"PUT /v1/keys/{self._key}", "v")
        await self._http(f"DELETE /v1/keys?prefix={self._prefix}")

    async def batch(self) -> None:
        operations = [{"op": "incr", "key": key} for key in self._keys]
        body = json.dumps({"atomic": True, "operations": operations})
        await self._http("POST /v1/batch", body, "Content-Type: application/json")

    async def lock(self) -> None:
        path = f"/v1/keys/lock:{self._key}{self._value}"
        response = await self._http(f"PUT {path}?ttl=60", "v", "If-None-Match: *")
        token = int(response.headers[b"raftcache-fencing-token"])
        await self._http(f"DELETE {path}?fencing_token={token}", "", f"Idempotency-Key: {path}")

    async def refresh_lease(self) -> None:
        path = f"/v1/keys/{self._key}{self._value}"
        headers = (await self._http(f"GET {path}?recache=60")).headers
        _require(token := int(headers.get(b"raftcache-recache-token", 0)), "no lease was granted")
        await self._http(f"PUT {path}?ttl=1&recache_token={token}", "v")

    async def near_cache(self) -> None:
        parser = WebSocketParser()
        key = f"{NEAR_PREFIX}{self._key}{self._value}"
        stream = await self._open(self.node, "http", parser, "stream")
        headers = [(b"Authorization", _BEARER.encode())]
        stream.write(parser.protocol.send(events.Request("a", "/v1/leases", extra_headers=headers)))
        while not isinstance(event := await _receive(stream), str):
            _require(not isinstance(event, events.RejectConnection), f"/v1/leases: {event}")
        request = f"GET /v1/keys/{key}?holder={json.loads(event)['holder']}"
        response = await self._http(request)
        if b"raftcache-lease" not in response.headers:
            # After new settings, such as a budget, grants resume once the log is applied.
            await self._http(f"PUT /v1/keys/{key}", "v")
            response = await self._http(request)
        _require(b"raftcache-lease" in response.headers, "no copy was granted")

        async def acknowledge() -> None:
            with suppress(OutcomeUnknown):
                while not isinstance(event := await _receive(stream), events.CloseConnection):
                    if isinstance(event, str) and parser.protocol.state.name == "OPEN":
                        ack = json.dumps({"ack": json.loads(event)["revoke"]})
                        stream.write(parser.protocol.send(events.TextMessage(ack)))

        self._target.spawn(acknowledge(), sends_requests=False)
        await self._redis(f"SET {key} v", peer=True)
        stream.abort()

    async def watch(self) -> None:
        stream = await self._open(self.node, "http", EventStreamParser(), "stream")
        stream.write(_http_request(f"GET /v1/watch?prefix={self._prefix}", "", "Connection: close"))
        await _receive(stream)
        await self._redis(f"SET {self._key} v", peer=True)
        async with asyncio.timeout(REPLY_TIMEOUT_S):
            while self._key.encode() not in (event := await _receive(stream)).changes:
                if event.reason == "split":
                    break
                _require(event.kind != "resync", f"the stream had a gap: {event.reason}")
        stream.abort()

    async def pubsub(self) -> None:
        """Publish at a node that reaches all subscribers, because nodes relay no messages."""
        nodes = self._target.nodes
        publishers = [x for x in nodes if not any(is_cut(self._cluster, x, y) for y in nodes)]
        if self._peer not in publishers:
            self._peer = self._rng.choice(publishers or nodes)
        await self._redis(f"SUBSCRIBE {(channel := f'{self._key}{self._value}')}")
        await self._redis(f"PUBLISH {channel} v", peer=True)
        message = await _receive(self._connections[self.node, "resp"])
        self._expect(as_text(message), ["message", channel, "v"])
        await self._redis("UNSUBSCRIBE")

    async def blocking_pop(self) -> None:
        await self._redis("PING")
        blocked = self._connections[self.node, "resp"]
        key = f"{self._key}{self._value}"
        blocked.write(encode_command((b"BLPOP", key.encode(), b"0")))
        await self._redis(f"LLEN {key}", f"LPUSH {key} v", peer=True)
        _require((reply := as_text(await _receive(blocked))) == [key, "v"], f"BLPOP: {reply}")

    async def acl(self) -> None:
        await self._redis(f"ACL SETUSER {self.node} reset on nopass +get ~{self._value}")

    async def memcached(self) -> None:
        connection = await self._open(self.node, "memcached", ReplyReader())
        for frame in (
            Frame(_SASL, b"PLAIN", value=f"\0{USER}\0{PASSWORD}".encode()),
            Frame(_SET, self._key.encode(), bytes(8), b"v"),
            Frame(_GET, self._key.encode()),
        ):
            connection.write(frame.encode())
            _require(not (reply := await _receive(connection)).status, str(reply))
        connection.abort()


KINDS: Final[Mapping[str, Callable[[Probe], Awaitable[None]]]] = {
    method.__name__: method
    for method in (
        *(Probe.strings, Probe.multi_key, Probe.transaction, Probe.script, Probe.scan),
        *(Probe.prefix_deletion, Probe.batch, Probe.lock, Probe.refresh_lease, Probe.near_cache),
        *(Probe.watch, Probe.pubsub, Probe.blocking_pop, Probe.acl, Probe.memcached),
    )
}
