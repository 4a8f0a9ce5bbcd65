"""The watch workload, checked against the log.

The cursors reveal which log entries an event covers, so every event is compared with the changes
that the shadow made in exactly those entries.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

import raftcache
from jepsen_like.clients.event_stream import StreamEvent
from jepsen_like.simulation.invariants.shadow import AppliedEntry
from jepsen_like.simulation.workloads.writes import PREFIX
from jepsen_like.workloads.watch import WatchStream, WatchWorkload
from raftcache.cluster.watch.cursors import context_of, decode_cursor
from raftcache.config.limits import MAX_GROUPS

if TYPE_CHECKING:
    from jepsen_like.simulation.run import SimRun

SETTINGS: Final = {
    "watch_retention": (1.0,),
    "max_watch_history": (1_500, 2**20, 2**20),
    "max_watch_buffer": (1_024, 2**20),
}
"""Possible values of the node settings for a run with this workload."""
BOOSTED_POINTS: Final = {"history request answered twice": 0.2}


class _EntryChanges(NamedTuple):
    """The changes of a log entry, which a watch event must report."""

    versions: dict[bytes, int]
    """The new version of each key, or 0 for a removed one, even if the same entry created it."""
    cleared: bool


class SimWatchWorkload(WatchWorkload):
    """A ``WatchWorkload`` on the common keys, with access to the log and the nodes."""

    prefix = PREFIX

    def __init__(self, run: SimRun) -> None:
        super().__init__(run.target, flushed=not run.options.clients)
        checker = run.invariants.state_checker
        marks = run.marks
        self._cluster = run.cluster
        self._checker = checker
        self._marks = marks
        self._keys = run.writers.keys
        self.unreported: list[dict[tuple[str, int], tuple[int, int]]] = []
        """For each Python client, the group and log index of each (key, version) still to come."""
        self._log: list[dict[int, _EntryChanges]] = [{} for _ in range(MAX_GROUPS)]
        checker.entry_listeners.append(self._on_entry)
        marks.boosted |= BOOSTED_POINTS

    async def _run(self) -> None:
        """Leave the writes to ``Writers``."""

    async def follow_with(self, client: raftcache.AsyncClient) -> None:
        """Check that a client's watch misses, repeats or reorders no change."""
        watch = client.watch(prefix=PREFIX)
        reported = set[object]()
        self.unreported.append(unreported := dict[tuple[str, int], tuple[int, int]]())
        while True:
            with suppress(raftcache.Unavailable):  # only before the first event
                async for event in watch:
                    if isinstance(event, raftcache.Resync):
                        unreported.clear()
                        reported.clear()
                    elif isinstance(event, raftcache.Removed):
                        unreported.pop((event.key, 0), None)
                    else:
                        at = unreported.pop(event, (0, 0))
                        if missed := [x for x, y in unreported.items() if (at[0], 0) < y < at]:
                            self._host.violation("watch missed a change", f"{missed}, got {event}")
                        if event in reported:
                            self._host.violation("watch repeated a change", str(event))
                        reported.add(event)
            await asyncio.sleep(1.0)

    def _on_entry(self, applied: AppliedEntry) -> None:
        group = applied.group
        index = applied.log_index
        versions = {key: entry.version if entry else 0 for key, entry in applied.change.items()}
        for key, version in versions.items():
            for unreported in self.unreported if key.startswith(PREFIX.encode()) else ():
                unreported[key.decode(), version] = group, index
        if versions or applied.flushed:
            self._log[group][index] = _EntryChanges(versions, applied.flushed)

    def _committed(self, group: int) -> int:
        return self._checker.shadows[group].index

    def _first_group(self, stream: WatchStream, cursor: bytes) -> int:
        nodes = self._cluster.last_incarnation.values()
        cluster_id = max(node.peers.membership.cluster_id for node in nodes)
        for group in () if stream.is_prefix else range(self._cluster.groups):
            if decode_cursor(context_of(cluster_id, stream.name, False, group), cursor, 1):
                return group
        return 0

    def _retains_history(self) -> bool:
        large = self._cluster.settings(self._host.nodes[0]).max_watch_history >= 2**20
        return large and not self._marks.counts["change not recorded"]

    def _track_node(self, node: str) -> Callable[[], bool]:
        server = self._cluster.nodes.get(node)
        return lambda: (
            server is not None
            and server is self._cluster.nodes.get(node)
            and not server.balancer.stopping
        )

    def _holds_read(self, node: str, since: float) -> bool:
        server = self._cluster.nodes.get(node)
        return server is not None and bool(server.watches.counters.watchers["read"])

    def _mismatch(self, stream: WatchStream, event: StreamEvent) -> str:
        """Describe how ``event`` differs from the log entries since the last event, if at all."""
        if problem := super()._mismatch(stream, event):
            return problem
        before = self._indexes(stream, stream.cursor)
        unmatched = event.changes
        for group, last in self._indexes(stream, event.cursor).items():
            for index in range(before[group] + 1, last + 1):
                if (entry := self._log[group].get(index)) is None:
                    continue
                if entry.cleared:
                    return f"no resync for the flush in entry {index} of group {group}"
                required = stream.select(entry.versions)
                if index == last and unmatched == required:
                    unmatched = {}
                elif required:
                    return f"entry {index} of group {group} changed {required}"
        return "no new entry made these changes" if unmatched else ""
