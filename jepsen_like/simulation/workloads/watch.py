"""The watch workload, checked against the log.

The cursors reveal which log entries an event covers, so every event is compared with the changes
that the reference model made in exactly those entries.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from jepsen_like.clients.event_stream import StreamEvent
from jepsen_like.reference import ReferenceModel
from jepsen_like.simulation.cluster import Cluster
from jepsen_like.simulation.invariants.state_checker import StateChecker
from jepsen_like.simulation.marks import Marks
from jepsen_like.simulation.workloads.target import SimTarget
from jepsen_like.workloads.watch import WatchStream, WatchWorkload

SETTINGS: Final = {
    "watch_retention": (1.0,),
    "max_watch_history": (1_500, 2**20, 2**20),
    "max_watch_buffer": (1_024, 2**20),
}
"""Possible values of the node settings for a run with this workload."""


class _EntryChanges(NamedTuple):
    """The effect of a log entry on the reference model."""

    required: dict[bytes, int]
    """The versions of the keys that the entry wrote, and 0 for each key that it removed, even if
    the same entry had created the key.
    """
    allowed: dict[bytes, int]
    """The keys in ``required``, and those that a new eviction policy has reclassified."""
    cleared: bool


class SimWatchWorkload(WatchWorkload):
    """A ``WatchWorkload`` that has access to the reference model and the nodes."""

    def __init__(
        self, cluster: Cluster, target: SimTarget, checker: StateChecker, marks: Marks
    ) -> None:
        super().__init__(target)
        self._cluster, self._checker, self._marks = cluster, checker, marks
        self._log: list[dict[int, _EntryChanges]] = [{} for _ in range(cluster.groups)]
        self._versions: dict[bytes, int] = {}
        self._cleared = [0] * cluster.groups
        checker.entry_listeners.append(self._on_entry)

    def _on_entry(self, group: int, index: int, model: ReferenceModel) -> None:
        entries = model.entries
        allowed = {key: entries[key].version if key in entries else 0 for key in model.changed}
        required = {k: new for k, new in allowed.items() if not new or new != self._versions.get(k)}
        cleared, self._cleared[group] = model.cleared != self._cleared[group], model.cleared
        self._versions |= required
        if allowed or cleared:
            self._log[group][index] = _EntryChanges(required, allowed, cleared)

    def _committed(self, group: int) -> int:
        return self._checker.groups[group].index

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
        before, unmatched = stream.indexes(stream.cursor), event.changes
        for group, last in stream.indexes(event.cursor).items():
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
