"""Workload for watch streams and blocking reads.

Each stream moves from node to node with its last cursor. The cursors reveal which log entries an
event covers, so every event is compared with the changes that the reference model made in exactly
those entries. Only a ``resync`` may skip changes, and it must not be the only way to reconnect.

A blocking read races with one write to its key. It must return the change, and must not report an
unchanged key before its wait has ended.
"""

from __future__ import annotations

import asyncio
from base64 import urlsafe_b64decode
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Final, NamedTuple

import msgspec

from jepsen_like.clients.event_stream import EventStreamParser, StreamEvent
from jepsen_like.clients.http_connection import Response
from jepsen_like.clients.target import OutcomeUnknown, Rejected
from jepsen_like.reference import ReferenceModel
from jepsen_like.simulation.cluster import HTTP_PORT, Cluster
from jepsen_like.simulation.commands.wire import CONNECT_TIMEOUT_S, PipelinedConnection
from jepsen_like.simulation.invariants.state_checker import StateChecker
from jepsen_like.simulation.marks import Marks
from jepsen_like.simulation.workloads.self_checking import DRIFT, SelfCheckingClient
from jepsen_like.simulation.workloads.target import SimTarget
from raftcache.cache.databases import database_of
from raftcache.cluster.slots import SlotMap

SETTINGS: Final = {
    "watch_retention": (1.0,),
    "max_watch_history": (1_500, 2**20, 2**20),
    "max_watch_buffer": (1_024, 2**20),
}
"""Possible values of the node settings for a run with this workload."""
CONNECTED_S: Final = (0.1, 0.3, 0.3, 1.5, 4.0)
"""Possible times for which a stream stays on one node."""
RECENT_CURSOR_S: Final = 0.5
MIN_ATTEMPTS: Final = 5
"""With a large history and no injected gaps, one of this many attempts must succeed in resuming
from a cursor that is at most ``RECENT_CURSOR_S`` old.
"""
SHORT_WAIT_S: Final = 0.2
WAKEUP_TIMEOUT_S: Final = 3.0
"""Time after the end of the workload by which a blocking read must have returned a change."""
POLL_INTERVAL_S: Final = 0.5
_CURSOR_DIGEST_BYTES: Final = 16


class _EntryChanges(NamedTuple):
    """The effect of a log entry on the reference model."""

    required: dict[bytes, int]
    """The versions of the keys that the entry wrote, and 0 for each key that it removed, even if
    the same entry had created the key.
    """
    allowed: dict[bytes, int]
    """The same keys, and those that a new eviction policy has reclassified."""
    cleared: bool


class _Stream:
    """What one watcher watches, and its progress across connections."""

    def __init__(self, parameter: str, name: bytes, groups: range) -> None:
        self.target = f"/v1/watch?{parameter}={name.decode()}"
        self.groups = groups
        self._name, self._is_prefix = name, parameter == "prefix"
        self.cursor = ""
        self.received_at = 0.0

    def select(self, versions: dict[bytes, int]) -> dict[bytes, int]:
        """Return the items of ``versions`` whose keys are watched."""
        if not self._is_prefix:
            return {key: version for key, version in versions.items() if key == self._name}
        return {
            key: version
            for key, version in versions.items()
            if key.startswith(self._name) and not database_of(key)
        }

    def indexes(self, cursor: str) -> dict[int, int]:
        """Return the log index in ``cursor`` for each watched group."""
        data = urlsafe_b64decode(cursor + "==")[_CURSOR_DIGEST_BYTES:]
        return dict(zip(self.groups, msgspec.msgpack.decode(data), strict=True))


class WatchWorkload(SelfCheckingClient):
    """A writer, two watch streams and a blocking reader. The streams may also watch the keys of all
    other clients.
    """

    prefix = "watched"

    def __init__(
        self, cluster: Cluster, target: SimTarget, checker: StateChecker, marks: Marks
    ) -> None:
        super().__init__(cluster, target)
        self._checker, self._marks = checker, marks
        self._keys = list(islice(self._names, 4))
        self._list = next(self._names)
        self._log: list[dict[int, _EntryChanges]] = [{} for _ in range(cluster.groups)]
        self._versions: dict[bytes, int] = {}
        self._cleared = [0] * cluster.groups
        self._attempts = self._resumed = 0
        checker.entry_listeners.append(self._on_entry)

    def _on_entry(self, group: int, index: int, model: ReferenceModel) -> None:
        entries = model.entries
        allowed = {key: entries[key].version if key in entries else 0 for key in model.changed}
        required = {k: new for k, new in allowed.items() if not new or new != self._versions.get(k)}
        cleared, self._cleared[group] = model.cleared != self._cleared[group], model.cleared
        self._versions |= required
        if allowed or cleared:
            self._log[group][index] = _EntryChanges(required, allowed, cleared)

    def start(self) -> None:
        """Start the clients."""
        super().start()
        key, groups = self._keys[0].encode(), range(self._cluster.groups)
        group = SlotMap(len(groups)).group_of(key)
        streams = (
            _Stream("prefix", b"", groups),
            _Stream("prefix", self.prefix.encode(), groups),
            _Stream("key", key, range(group, group + 1)),
        )
        for stream in self._random.sample(streams, 2):
            self._target.spawn(self._follow(stream))
        self._target.spawn(self._read_blocking())

    def stop(self) -> None:
        """Stop the clients, and check that streams were able to resume."""
        super().stop()
        large = self._cluster.settings(self._target.nodes[0]).max_watch_history >= 2**20
        intact = not self._marks.counts["change not recorded"]
        if large and intact and self._attempts >= MIN_ATTEMPTS and not self._resumed:
            self._scheduler.violation(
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
            await self._execute(*self._random.choice(commands))

    # -- streams

    async def _follow(self, stream: _Stream) -> None:
        while not self._stopped:
            await self._pause()
            node, loop = self._random.choice(self._target.nodes), asyncio.get_running_loop()
            factory = partial(PipelinedConnection, node, EventStreamParser)
            with suppress(OSError, TimeoutError, OutcomeUnknown):
                async with asyncio.timeout(CONNECT_TIMEOUT_S):
                    _, connection = await loop.create_connection(factory, node, HTTP_PORT)
                try:
                    async with asyncio.timeout(self._random.choice(CONNECTED_S)):
                        await self._receive(stream, connection)
                finally:
                    connection.transport.abort()

    async def _receive(self, stream: _Stream, connection: PipelinedConnection) -> None:
        if self._random.random() < 0.05:
            stream.cursor = ""
        committed = [self._checker.groups[group].index for group in stream.groups]
        recent = stream.cursor and self._scheduler.now - stream.received_at < RECENT_CURSOR_S
        header = f"Last-Event-ID: {stream.cursor}\r\n" if stream.cursor else ""
        request = f"GET {stream.target} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n{header}\r\n"
        connection.transport.write(request.encode())
        event: StreamEvent = await connection.reply()
        if not stream.cursor:
            indexes = stream.indexes(event.cursor).values()
            if event.kind != "resync" or any(map(int.__lt__, indexes, committed)):
                details = f"{event} at {[*indexes]}, expected a resync at {committed} or later"
                self._scheduler.violation("watch started in the past", details)
        elif event.kind != "resync":
            self._cluster.counts["watch streams resumed"] += 1
            self._resumed += 1
        self._attempts += bool(recent) and event.reason not in ("flush", "slow")
        while not self._stopped:
            self._check(stream, event, connection.node)
            event = await connection.reply()

    def _check(self, stream: _Stream, event: StreamEvent, node: str) -> None:
        self._cluster.counts["watch resyncs" if event.kind == "resync" else "watch events"] += 1
        if event.kind != "resync" and stream.cursor and (problem := self._mismatch(stream, event)):
            details = f"{stream.target} on {node}: {event}: {problem}"
            self._scheduler.violation("watch events differ from the log", details)
        stream.cursor, stream.received_at = event.cursor, self._scheduler.now

    def _mismatch(self, stream: _Stream, event: StreamEvent) -> str:
        """Describe how ``event`` differs from the log entries since the last event, if at all."""
        before, unmatched = stream.indexes(stream.cursor), event.changes
        for group, last in stream.indexes(event.cursor).items():
            if last < before[group]:
                return f"group {group} went back from entry {before[group]} to {last}"
            for index in range(before[group] + 1, last + 1):
                if (entry := self._log[group].get(index)) is None:
                    continue
                if entry.cleared:
                    return f"no resync for the flush in entry {index} of group {group}"
                required, allowed = stream.select(entry.required), stream.select(entry.allowed)
                if (
                    index == last
                    and unmatched
                    and required.items() <= unmatched.items() <= allowed.items()
                ):
                    unmatched = {}
                elif required:
                    return f"entry {index} of group {group} changed {required}"
        return "no new entry made these changes" if unmatched else ""

    # -- blocking reads

    async def _read_blocking(self) -> None:
        while not self._stopped:
            await self._pause()
            key, node = next(self._names), self._random.choice(self._target.nodes)
            with suppress(Rejected, OutcomeUnknown):
                await self._race(key, node)

    async def _race(self, key: str, node: str) -> None:
        """Send a blocking read of the new ``key`` to ``node``, and usually change the key."""
        action = self._random.choice(("create", "create", "replace", "delete", "expire", "none"))
        path, headers = f"/v1/keys/{key}", b""
        if action not in ("create", "none"):
            ttl = "?ttl=100ms" * (action == "expire")
            created = await self._target.http(node, "PUT", path + ttl, b"old")
            if created.status != 201:
                return
            headers = b"If-None-Match: %b\r\n" % created.headers[b"etag"]
        wait_s, began = SHORT_WAIT_S if action == "none" else 600, self._scheduler.now
        server, target = self._cluster.nodes.get(node), f"{path}?wait={wait_s}s"

        async def read() -> Response | None:
            with suppress(Rejected, OutcomeUnknown):
                return await self._target.http(node, "GET", target, headers=headers, timeout_s=600)
            return None

        reading = asyncio.get_running_loop().create_task(read())
        try:
            if action in ("create", "replace", "delete"):
                await asyncio.sleep(self._random.choice((0.002, 0.01, 0.2)) * self._random.random())
                method, body = ("DELETE", b"") if action == "delete" else ("PUT", b"new")
                writer = self._random.choice(self._target.nodes)
                if (await self._target.http(writer, method, path, body)).status >= 300:
                    return
            await self._await_response(reading, node, target)
        finally:
            reading.cancel()
        if reading.done() and not reading.cancelled() and (response := reading.result()):
            self._cluster.counts["blocking reads"] += 1
            early = self._scheduler.now - began < wait_s * (1 - DRIFT)
            running = server and server is self._cluster.nodes.get(node)
            unchanged = response.status == (304 if headers else 404)
            if unchanged and early and server and running and not server.balancer.stopping:
                details = f"{target} on {node}: {response.status}"
                self._scheduler.violation("blocking read returned early", details)

    async def _await_response(
        self, reading: asyncio.Task[Response | None], node: str, target: str
    ) -> None:
        """Wait for the response to a read whose key has changed, while the node may send one."""
        timeout_s = WAKEUP_TIMEOUT_S
        while not (await asyncio.wait([reading], timeout=POLL_INTERVAL_S))[0]:
            server = self._cluster.nodes.get(node)
            if server is None or not server.watches.counters.watchers["read"]:
                return  # the connection may be dead without the client knowing
            timeout_s -= POLL_INTERVAL_S * self._stopped
            if timeout_s <= 0:
                self._scheduler.violation("blocking read missed a change", f"{target} on {node}")
                return
