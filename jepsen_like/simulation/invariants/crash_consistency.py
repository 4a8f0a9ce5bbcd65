"""Rehearses power failures: what would a node find if the power failed in this very moment?

A real crash ends what was about to happen, and a run has time for a few dozen. A rehearsal changes
nothing. Right before a system call the disk is copied, the copy loses power, and the code under
test opens it, as in ALICE (Pillai and others, OSDI 2014). It has to find all that the node takes
for durable. That is done now and then, and for a while after each error of the disk: it is the
writes after a failed one that nobody has tried.
"""

from __future__ import annotations

from collections import Counter
from functools import partial
from typing import Final

from jepsen_like.simulation.cluster import Cluster, SimNode
from jepsen_like.simulation.env.disk import SimDisk
from jepsen_like.simulation.env.network import Network
from jepsen_like.simulation.env.runtime import SimRuntime
from jepsen_like.simulation.env.scheduler import Scheduler
from jepsen_like.simulation.marks import Marks
from raftcache.raft.log import Log
from raftcache.raft.log_entries import CorruptJournalError
from raftcache.raft.transport.identity import Remembered
from raftcache.runtime.buggify import simulated
from raftcache.storage.data_directory import DataDirectory, StorageError

CHANCE: Final = 0.002
"""Of a rehearsal before any system call that changes something."""
AFTER_ERROR: Final = 0.4
SUSPECT_CALLS: Final = 12
"""The same for so many calls after an error. A file that has failed itself is always rehearsed."""
MOST_PER_S: Final = 10
"""Rehearsals in each second of a run so far; each takes as long as a start."""


class Rehearsals:
    """Watches the disks of a cluster."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._scheduler = cluster.scheduler
        self._draw = cluster.scheduler.generator("rehearsals")
        self._suspect: Counter[str] = Counter()
        self._failures: Counter[str] = Counter()
        for name, disk in cluster.disks.items():
            disk.before_change = partial(self._before_change, name, disk)

    def _before_change(self, name: str, disk: SimDisk) -> None:
        cluster, now = self._cluster, self._scheduler.now
        if self._failures[name] != disk.failures:
            self._failures[name], self._suspect[name] = disk.failures, SUSPECT_CALLS
        self._suspect[name] -= 1
        suspect = self._suspect[name] >= 0
        chance = 1.0 if disk.rewrites_lost else AFTER_ERROR if suspect else CHANCE
        enough = cluster.counts["power failures rehearsed"] >= MOST_PER_S * now
        if self._draw.random() >= chance or enough:
            return
        node = cluster.nodes.get(name)
        if node is None or not node.process.alive or name in cluster.damaged():
            return
        counts = cluster.counts.copy()
        with simulated(Marks(0, 0.0, lambda: 0.0)):
            problem = _missing(node, disk.after_power_failure(self._draw))
        cluster.counts.clear()  # the copy has logged things that have not happened
        cluster.counts.update(counts, **{"power failures rehearsed": 1})
        if problem:
            self._scheduler.violation("a power failure would lose data", f"{name}: {problem}")


def _missing(node: SimNode, disk: SimDisk) -> str:
    """What ``node`` would not find on this disk, in words."""
    elsewhere = Scheduler("rehearsal")
    runtime = SimRuntime(elsewhere, Network(elsewhere), disk, node.name)
    try:
        data = DataDirectory(runtime, str(node.settings.data_dir), node.identity)
        logs = {group: data.group_log(group) for group in data.groups}
    except (StorageError, CorruptJournalError) as error:
        return f"it could not start: {error}"
    if _older(data.members.remembered, node.members_on_disk):
        return f"it would know {data.members.remembered}, not {node.members_on_disk}"
    for group, replica in node.hosted.items():
        found = logs.get(group, Log())
        if not replica.raft.recovery.active and (problem := _lost(found, node.journals[group])):
            return f"group {group}: {problem}"
    return ""


def _older(found: Remembered, durable: Remembered) -> bool:
    """Whether something of ``durable`` is missing."""
    members = {each.profile.id for each in found.member_list.members} or durable.known
    known = [(name, start) for name, start in durable.known.items() if name in members]
    forgotten = any(found.known.get(name, 0) < start for name, start in known)
    forgotten |= durable.member_list.newer_than(found.member_list)
    latest = max(found.starts, default=0) >= max(durable.starts, default=0)
    return forgotten or not latest or durable.cluster_id not in ("", found.cluster_id)


def _lost(found: Log, log: Log) -> str:
    """What is durable in ``log`` and missing in ``found``, in words."""
    if found.may_have_lost_state:
        return "it would have to recover from the others"
    voted = found.term == log.term and log.voted_for in (None, found.voted_for)
    if log.vote_durable and not voted:
        return f"term {found.term} and vote {found.voted_for}, not {log.term} and {log.voted_for}"
    index = log.durable_index
    if index > max(found.first_index, 1) and found.term_at(index) != log.term_at(index):
        return f"entry {index} would be missing; the log would end at {found.last_index}"
    return ""
