"""Workload for watch streams and blocking reads.

Each stream moves from node to node with its last cursor, or an earlier one. From there, cursors and
the versions of a key never go back, and a stream that reports a write has reported the earlier
writes to the same group. Only a ``resync`` may skip changes, and it must not be the only way to
reconnect.

A blocking read races with one write to its key. It must return the change, and must not report an
unchanged key before its wait has ended.
"""

import asyncio
from base64 import urlsafe_b64decode
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Final, NamedTuple

import msgspec

from jepsen_like.clients.connection import PipelinedConnection
from jepsen_like.clients.event_stream import EventStreamParser, StreamEvent
from jepsen_like.clients.host import ClientHost
from jepsen_like.clients.http_connection import Response
from jepsen_like.clients.target import OutcomeUnknown, Rejected
from jepsen_like.workloads.self_checking import DRIFT, SelfCheckingClient
from raftcache.cache.databases import database_of
from raftcache.cluster.slots import SlotMap

CONNECTED_S: Final = (0.1, 0.1, 0.3, 0.3, 0.3, 1.5, 4.0)
"""Possible durations, in seconds, for which a watch stream stays connected to one node."""
EARLIER_CURSORS: Final = 20
"""Number of past cursors from which a stream sometimes resumes."""
RECENT_CURSOR_S: Final = 0.5
MIN_ATTEMPTS: Final = 5
"""One of this many attempts to resume from a recent cursor must succeed.

This applies if the history is large and no gaps are injected.
"""
CREATION_PROBABILITY: Final = 0.3
"""Fraction of the writer's requests that create a new key."""
SHORT_WAIT_S: Final = 0.2
WAKEUP_TIMEOUT_S: Final = 3.0
"""Time after the end of the workload by which a blocking read must have returned a change."""
POLL_INTERVAL_S: Final = 0.5
_CURSOR_DIGEST_BYTES: Final = 16


class _Creation(NamedTuple):
    """An acknowledged write that created ``key``, which is never changed again."""

    key: bytes
    version: int
    sent_at: float


class WatchStream:
    """The key or prefix of one watch stream, and its progress across connections."""

    def __init__(self, parameter: str, name: bytes) -> None:
        self.target = f"/v1/watch?{parameter}={name.decode()}"
        self.name = name
        self.is_prefix = parameter == "prefix"
        self.cursor = ""
        self.earlier_cursors: deque[str] = deque(maxlen=EARLIER_CURSORS)
        self.received_at = self.resynced_at = 0.0
        self.reported: dict[bytes, int] = {}
        """The latest version of each key that an event has listed since the last ``resync``."""

    def select(self, versions: dict[bytes, int]) -> dict[bytes, int]:
        """Return the items of ``versions`` whose keys are watched."""
        if not self.is_prefix:
            return {key: version for key, version in versions.items() if key == self.name}
        return {
            key: version
            for key, version in versions.items()
            if key.startswith(self.name) and not database_of(key)
        }


class WatchWorkload(SelfCheckingClient):
    """A writer, two streams and a blocking reader. ``flushed`` allows others to flush all keys."""

    prefix = "watched"

    def __init__(self, host: ClientHost, *, flushed: bool = False) -> None:
        super().__init__(host)
        # A blocking read may miss a key that is created and then flushed.
        self._actions = ["create"] * (0 if flushed else 2) + ["replace", "delete", "expire", "none"]
        self._keys = list(islice(self._names, 4))
        self._list = next(self._names)
        self._creations: list[_Creation] = []
        self._created_before: dict[bytes, int] = {}
        """For each new key, the number of creations acknowledged before it was requested."""
        self._attempts = self._resumed = 0

    # -- what clients can know about the nodes; the simulator overrides these methods

    def _committed(self, group: int) -> int:
        """Return a lower bound on the commit index of ``group``."""
        del group
        return 0

    def _first_group(self, stream: WatchStream, cursor: bytes) -> int:
        """Return the first group of ``cursor``, or 0 if it is unknown."""
        del stream, cursor
        return 0

    def _retains_history(self) -> bool:
        """Return whether the nodes are expected to have retained all recent changes."""
        return True

    def _track_node(self, node: str) -> Callable[[], bool]:
        """Return a test of whether ``node`` has served without interruption since this call."""
        return partial(self._host.is_healthy, node, self._host.time_s)

    def _holds_read(self, node: str, since: float) -> bool:
        """Return whether ``node`` is known to be serving a blocking read sent at ``since``."""
        return self._host.is_healthy(node, since)

    def start(self) -> None:
        super().start()
        streams = (
            WatchStream("prefix", b""),
            WatchStream("prefix", self.prefix.encode()),
            WatchStream("key", self._keys[0].encode()),
        )
        for stream in self._random.sample(streams, 2):
            self._host.spawn(self._follow(stream))
        self._host.spawn(self._read_blocking())

    def stop(self) -> None:
        """Stop the clients, and check that streams were able to resume."""
        super().stop()
        if self._retains_history() and self._attempts >= MIN_ATTEMPTS and not self._resumed:
            self._host.violation(
                "watch never resumed", f"all {self._attempts} recent cursors caused a resync"
            )

    async def _step(self) -> None:
        one, other = self._random.sample(self._keys, 2)
        commands = (
            ("SET", one, "v"),
            ("SET", one, "v", "PX", "150"),
            ("DEL", one),
            ("MSET", one, "v", other, "v"),
            ("RPUSH", self._list, "v"),
        )
        with suppress(Rejected, OutcomeUnknown):
            if self._random.random() < CREATION_PROBABILITY:
                await self._create(next(self._names))
            else:
                await self._execute(*self._random.choice(commands))

    async def _create(self, key: str) -> None:
        self._created_before[key.encode()] = len(self._creations)
        sent_at = self._host.time_s
        node = self._random.choice(self._host.nodes)
        response = await self._host.http(node, "PUT", f"/v1/keys/{key}", b"v")
        if response.status == 201:
            version = int(response.headers[b"etag"].strip(b'"'))
            self._creations.append(_Creation(key.encode(), version, sent_at))

    # -- streams

    def _indexes(self, stream: WatchStream, cursor: str) -> dict[int, int]:
        """Return the log index in ``cursor`` for each watched group."""
        data = urlsafe_b64decode(cursor + "==")
        indexes = msgspec.msgpack.decode(data[_CURSOR_DIGEST_BYTES:])
        return dict(enumerate(indexes, self._first_group(stream, data)))

    async def _follow(self, stream: WatchStream) -> None:
        while not self._stopped:
            await self._pause()
            connection = PipelinedConnection(
                self._random.choice(self._host.nodes), EventStreamParser()
            )
            with suppress(OSError, TimeoutError, OutcomeUnknown):
                await self._host.open(connection, "http")
                try:
                    async with asyncio.timeout(self._random.choice(CONNECTED_S)):
                        await self._receive(stream, connection)
                finally:
                    connection.abort()

    async def _receive(self, stream: WatchStream, connection: PipelinedConnection) -> None:
        if (roll := self._random.random()) < 0.05:
            stream.cursor = ""
        elif roll < 0.4 and stream.earlier_cursors:
            stream.cursor = self._random.choice(stream.earlier_cursors)
            stream.reported = {}
            stream.received_at = -RECENT_CURSOR_S
            stream.resynced_at = self._host.time_s
        committed = {group: self._committed(group) for group in range(self._host.slots.groups)}
        recent = stream.cursor and self._host.time_s - stream.received_at < RECENT_CURSOR_S
        header = f"Last-Event-ID: {stream.cursor}\r\n" if stream.cursor else ""
        request = f"GET {stream.target} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n{header}\r\n"
        connection.write(request.encode())
        event: StreamEvent = await connection.reply()
        if not stream.cursor:
            indexes = self._indexes(stream, event.cursor)
            if event.kind != "resync" or any(indexes[x] < committed.get(x, 0) for x in indexes):
                details = f"{event} at {indexes}, expected a resync at {committed} or later"
                self._host.violation("watch started in the past", details)
        elif event.kind != "resync":
            self._host.counts["watch streams resumed"] += 1
            self._resumed += 1
        self._attempts += bool(recent) and event.reason not in ("flush", "slow")
        while not self._stopped:
            self._check(stream, event, connection.node)
            event = await connection.reply()

    def _check(self, stream: WatchStream, event: StreamEvent, node: str) -> None:
        self._host.counts["watch resyncs" if event.kind == "resync" else "watch events"] += 1
        if event.kind != "resync" and stream.cursor and (problem := self._mismatch(stream, event)):
            details = f"{stream.target} on {node}: {event}: {problem}"
            self._host.violation("watch events differ from the log", details)
        stream.cursor = event.cursor
        stream.received_at = self._host.time_s
        stream.earlier_cursors.append(event.cursor)
        stream.reported |= event.changes
        if event.kind == "resync":
            stream.reported = {}
            stream.resynced_at = stream.received_at

    def _mismatch(self, stream: WatchStream, event: StreamEvent) -> str:
        """Describe how ``event`` contradicts the earlier events or the writes, if at all."""
        before, after = (self._indexes(stream, each.cursor) for each in (stream, event))
        if before.keys() != after.keys():
            return f"the groups changed from {[*before]} to {[*after]} without a resync"
        for group, last in after.items():
            if last < before[group]:
                return f"group {group} went back from entry {before[group]} to {last}"
        for key, version in event.changes.items():
            if 0 < version <= stream.reported.get(key, 0):
                return f"version {stream.reported[key]} of {key!r} was reported before"
        group_of = SlotMap(len(after)).group_of  # a stream with several keys covers all groups
        for later in event.changes.keys() & self._created_before.keys():
            for key, version, sent_at in self._creations[: self._created_before[later]]:
                if (
                    group_of(key) == group_of(later)
                    and sent_at > stream.resynced_at
                    and stream.reported.get(key) != version
                ):
                    return f"version {version} of {key!r} was written earlier but not reported"
        return ""

    # -- blocking reads

    async def _read_blocking(self) -> None:
        while not self._stopped:
            await self._pause()
            key = next(self._names)
            node = self._random.choice(self._host.nodes)
            with suppress(Rejected, OutcomeUnknown):
                await self._race(key, node)

    async def _race(self, key: str, node: str) -> None:
        """Check a blocking read of the new ``key``, which is usually changed concurrently."""
        action = self._random.choice(self._actions)
        path = f"/v1/keys/{key}"
        headers = b""
        if action not in ("create", "none"):
            ttl = "?ttl=100ms" * (action == "expire")
            created = await self._host.http(node, "PUT", path + ttl, b"old")
            if created.status != 201:
                return
            any_version = action != "replace" and self._random.random() < 0.5
            headers = b"If-None-Match: %b\r\n" % (b"*" if any_version else created.headers[b"etag"])
        wait_s = SHORT_WAIT_S if action == "none" else 600
        began = self._host.time_s
        kept_serving = self._track_node(node)
        target = f"{path}?wait={wait_s}s"

        async def read() -> Response | None:
            with suppress(Rejected, OutcomeUnknown):
                return await self._host.http(node, "GET", target, headers=headers, timeout_s=600)
            return None

        reading = asyncio.get_running_loop().create_task(read())
        try:
            if action in ("create", "replace", "delete"):
                await asyncio.sleep(self._random.choice((0.002, 0.01, 0.2)) * self._random.random())
                method, body = ("DELETE", b"") if action == "delete" else ("PUT", b"new")
                writer = self._random.choice(self._host.nodes)
                if (await self._host.http(writer, method, path, body)).status >= 300:
                    return
            await self._await_response(reading, node, target, began)
        finally:
            reading.cancel()
        if reading.done() and not reading.cancelled() and (response := reading.result()):
            self._host.counts["blocking reads"] += 1
            early = self._host.time_s - began < wait_s * (1 - DRIFT)
            unchanged = response.status == (304 if headers else 404)
            if unchanged and early and kept_serving():
                details = f"{target} on {node}: {response.status}"
                self._host.violation("blocking read returned early", details)

    async def _await_response(
        self, reading: asyncio.Task[Response | None], node: str, target: str, began: float
    ) -> None:
        """Wait for a blocking read, and report a violation if a healthy node never responds."""
        timeout_s = WAKEUP_TIMEOUT_S
        while not (await asyncio.wait([reading], timeout=POLL_INTERVAL_S))[0]:
            if not self._holds_read(node, began):
                return  # the connection may be dead without the client knowing
            timeout_s -= POLL_INTERVAL_S * self._stopped
            if timeout_s <= 0:
                self._host.violation("blocking read missed a change", f"{target} on {node}")
                return
