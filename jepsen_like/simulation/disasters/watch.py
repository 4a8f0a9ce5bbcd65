"""Watches of the Python client during disaster scenarios. One starts at each node."""

import asyncio
from contextlib import suppress
from itertools import count
from typing import Final

from jepsen_like.clients.target import OutcomeUnknown, Rejected
from jepsen_like.simulation.cluster import Cluster
from jepsen_like.simulation.workloads.target import SimTarget
from raftcache import Resync, Unavailable

PREFIX: Final = "watched-"
WRITE_INTERVAL_S: Final = 0.5


class DisasterWatcher:
    """Creates keys, and checks that a watch stream on their prefix reports every gap with a
    ``resync``.

    Since the last ``resync``, the stream must report every new key that still exists, and every key
    that it has reported must still exist. A group that loses writes must thus cause a ``resync``.
    """

    def __init__(self, cluster: Cluster, target: SimTarget) -> None:
        self._cluster = cluster
        self._target = target
        self._random = cluster.scheduler.make_rng("disaster watcher")
        self._versions: dict[str, dict[bytes, int]] = {node: {} for node in cluster.names}
        """For each watch, the reported version of each key written since the last ``resync``."""
        self._stopped = False

    def start(self) -> None:
        self._target.spawn(self._write())
        for node, versions in self._versions.items():
            self._target.spawn(self._follow(node, versions), sends_requests=False)

    def stop(self) -> None:
        """Stop writing. The streams continue until the run ends."""
        self._stopped = True

    async def _write(self) -> None:
        keys = (f"{PREFIX}{number}" for number in count())
        while not self._stopped:
            key = next(keys)
            node = self._random.choice(self._cluster.names)
            for versions in self._versions.values():
                versions[key.encode()] = 0
            with suppress(Rejected, OutcomeUnknown):
                await self._target.http(node, "PUT", f"/v1/keys/{key}?timeout=500ms", b"v")
            await asyncio.sleep(WRITE_INTERVAL_S)

    async def _follow(self, node: str, versions: dict[bytes, int]) -> None:
        client = self._target.python_client((node, *self._cluster.names), self._target.process)
        watch = client.watch(prefix=PREFIX)
        counts = self._cluster.counts
        while True:
            with suppress(Unavailable):  # only before the first event
                async for event in watch:
                    counts["watch resyncs" if type(event) is Resync else "watch events"] += 1
                    if isinstance(event, Resync):
                        versions.clear()
                    else:
                        versions[event.key.encode()] = getattr(event, "version", 0)
            await asyncio.sleep(WRITE_INTERVAL_S)

    def differences(self) -> dict[bytes, tuple[int, int]]:
        """Return the reported and the stored version of each key for which they differ."""
        differences = {}
        for key, reported in (x for each in self._versions.values() for x in each.items()):
            for _, replica in self._cluster.replicas(self._cluster.slots.group_of(key)):
                entry = replica.machine.cache.table.find(key)
                if (stored := 0 if entry is None else entry.version) != reported:
                    differences[key] = reported, stored
        return differences
