"""A watch client that resumes its stream on different nodes during disaster scenarios."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from itertools import count
from typing import Final

from jepsen_like.clients.connection import PipelinedConnection
from jepsen_like.clients.event_stream import EventStreamParser, StreamEvent
from jepsen_like.clients.target import OutcomeUnknown, Rejected
from jepsen_like.simulation.cluster import Cluster
from jepsen_like.simulation.workloads.target import SimTarget
from raftcache.cluster.slots import SlotMap

PREFIX: Final = "watched-"
WRITE_INTERVAL_S: Final = 0.5
CONNECTED_S: Final = (1.0, 30.0, 30.0)
"""Possible durations, in seconds, for which the watch stream stays connected to one node."""
RECONNECT_S: Final = 0.2
EVENT_TIMEOUT_S: Final = 3.0


class DisasterWatcher:
    """Creates keys, and checks that a watch stream on their prefix reports every gap with a
    ``resync``.

    Since the last ``resync``, the stream must report every new key that still exists, and every key
    that it has reported must still exist. A group that loses writes must thus cause a ``resync``.
    """

    def __init__(self, cluster: Cluster, target: SimTarget) -> None:
        self._cluster, self._target = cluster, target
        self._random = cluster.scheduler.make_rng("disaster watcher")
        self._slots = SlotMap(cluster.groups)
        self._cursor = ""
        self._versions: dict[bytes, int] = {}
        """The keys written or reported since the last ``resync``, with their reported versions."""
        self._stopped = False

    def start(self) -> None:
        self._target.spawn(self._write())
        self._target.spawn(self._follow(), sends_requests=False)

    def stop(self) -> None:
        """Stop writing. The stream continues until the run ends."""
        self._stopped = True

    async def _write(self) -> None:
        keys = (f"{PREFIX}{number}" for number in count())
        while not self._stopped:
            key, node = next(keys), self._random.choice(self._cluster.names)
            self._versions[key.encode()] = 0
            with suppress(Rejected, OutcomeUnknown):
                await self._target.http(node, "PUT", f"/v1/keys/{key}?timeout=500ms", b"v")
            await asyncio.sleep(WRITE_INTERVAL_S)

    async def _follow(self) -> None:
        while True:
            node = self._random.choice(self._cluster.names)
            connection = PipelinedConnection(node, EventStreamParser())
            with suppress(OSError, TimeoutError, OutcomeUnknown):
                await self._target.open(connection, "http")
                try:
                    async with asyncio.timeout(self._random.choice(CONNECTED_S)):
                        await self._receive(connection)
                finally:
                    connection.transport.abort()
            await asyncio.sleep(RECONNECT_S)

    async def _receive(self, connection: PipelinedConnection) -> None:
        target = f"/v1/watch?prefix={PREFIX}&timeout=1s&cursor={self._cursor}"
        request = f"GET {target} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n"
        connection.transport.write(request.encode())
        while True:
            async with asyncio.timeout(EVENT_TIMEOUT_S):
                event: StreamEvent = await connection.reply()
            self._cluster.counts["watch resyncs" if event.kind == "resync" else "watch events"] += 1
            self._cursor = event.cursor
            self._versions = {} if event.kind == "resync" else self._versions | event.changes

    def differences(self) -> dict[bytes, tuple[int, int]]:
        """Return the reported and the stored version of each key for which they differ."""
        differences = {}
        for key, reported in self._versions.items():
            for _, replica in self._cluster.replicas(self._slots.group_of(key)):
                entry = replica.machine.cache.table.find(key)
                if (stored := 0 if entry is None else entry.version) != reported:
                    differences[key] = reported, stored
        return differences
