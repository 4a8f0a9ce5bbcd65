"""Checker that a node could recover its durable state if power failed at any instant.

An actual crash disrupts the run, which has time for only a few dozen of them. This check has no
side effects. Just before a system call, it copies the disk, simulates a power failure on the copy
and opens it with the code under test, as in ALICE (Pillai et al., OSDI 2014). The copy must contain
everything that the node considers durable. Checks run at random, and more often after a disk error,
because the writes that follow a failed one are the least tested. They also run more often after a
file was deleted or recycled, especially by a node that has rebuilt its bookkeeping at a restart.
"""

from collections import Counter
from functools import partial
from typing import Final

from jepsen_like.simulation.cluster import Cluster, SimNode
from jepsen_like.simulation.env.disk import SimDisk
from jepsen_like.simulation.env.network import Network
from jepsen_like.simulation.env.runtime import SimRuntime
from jepsen_like.simulation.env.scheduler import Scheduler
from jepsen_like.simulation.marks import Marks
from raftcache.node import directory_identity
from raftcache.raft.log.log import Log
from raftcache.raft.log.log_entries import CorruptDataError
from raftcache.raft.transport.identity import MembershipState
from raftcache.runtime.buggify import simulated
from raftcache.storage.data_directory import DataDirectory, StorageError

PROBABILITY: Final = 0.002
"""Probability of checking crash consistency just before a system call that modifies the disk."""
PROBABILITY_AFTER_ERROR: Final = 0.4
CALLS_AFTER_ERROR: Final = 12
"""Number of system calls after a disk error to which ``PROBABILITY_AFTER_ERROR`` applies."""
CALLS_AFTER_REMOVAL: Final = 3
"""The same after a file was renamed or deleted."""
REMOVAL_SHARES: Final = (0.05, 0.7)
"""Probability that a removal triggers extra checks, before and after a node's first restart."""
MAX_CHECKS_PER_S: Final = 10
"""Each check costs as much CPU time as starting a node."""


class CrashConsistencyChecker:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._scheduler = cluster.scheduler
        self._rng = cluster.scheduler.make_rng("rehearsals")
        self._calls_after_error: Counter[str] = Counter()
        self._failures: Counter[str] = Counter()
        self._removals: Counter[str] = Counter()
        for name, disk in cluster.disks.items():
            disk.before_change = partial(self._before_change, name, disk)

    def _before_change(self, name: str, disk: SimDisk) -> None:
        cluster = self._cluster
        now = self._scheduler.now
        if self._failures[name] != disk.failures:
            self._failures[name] = disk.failures
            self._calls_after_error[name] = CALLS_AFTER_ERROR
        if self._removals[name] != disk.removals:
            self._removals[name] = disk.removals
            restarted = len(cluster.settings_history.get(name, ())) > 1
            if self._rng.random() < REMOVAL_SHARES[restarted]:
                calls = max(CALLS_AFTER_REMOVAL, self._calls_after_error[name])
                self._calls_after_error[name] = calls
        self._calls_after_error[name] -= 1
        probability = PROBABILITY_AFTER_ERROR if self._calls_after_error[name] >= 0 else PROBABILITY
        if disk.is_rewriting_after_failed_sync:
            probability = 1.0
        rate_limited = cluster.counts["crash-consistency checks"] >= MAX_CHECKS_PER_S * now
        if self._rng.random() >= probability or rate_limited:
            return
        node = cluster.nodes.get(name)
        if node is None or not node.process.alive or name in cluster.damaged():
            return
        counts = cluster.counts.copy()
        with simulated(Marks(0, 0.0, lambda: 0.0)):
            problem = _find_lost_state(node, disk.after_power_failure(self._rng))
        cluster.counts.clear()  # undo the counts from events logged by the copy
        cluster.counts.update(counts, **{"crash-consistency checks": 1})
        if problem:
            self._scheduler.violation("disk state not crash-consistent", f"{name}: {problem}")


def _find_lost_state(node: SimNode, disk: SimDisk) -> str:
    """Describe any state that ``node`` considers durable but could not reload from ``disk``."""
    scratch_scheduler = Scheduler("rehearsal")
    runtime = SimRuntime(scratch_scheduler, Network(scratch_scheduler), disk, node.name)
    try:
        data = DataDirectory(
            runtime, str(node.settings.data_dir), directory_identity(node.settings)
        )
        logs = {group: data.group_log(group) for group in data.groups}
    except (StorageError, CorruptDataError) as error:
        return f"startup would fail: {error}"
    if _is_outdated(data.members.state, node.members_on_disk):
        return f"membership would be {data.members.state}, expected {node.members_on_disk}"
    for group, replica in node.hosted.items():
        found = logs.get(group, Log())
        if not replica.raft.recovery.active and (
            problem := _find_lost_log_state(found, node.raft_logs[group])
        ):
            return f"group {group}: {problem}"
    return ""


def _is_outdated(found: MembershipState, durable: MembershipState) -> bool:
    """Return whether the reloaded state ``found`` lacks any of the ``durable`` state."""
    members = {each.profile.id for each in found.member_list.members} or durable.known
    known = [(name, start) for name, start in durable.known.items() if name in members]
    forgotten = any(found.known.get(name, 0) < start for name, start in known)
    forgotten |= durable.member_list.newer_than(found.member_list)
    latest = max(found.starts, default=0) >= max(durable.starts, default=0)
    return forgotten or not latest or durable.cluster_id not in ("", found.cluster_id)


def _find_lost_log_state(found: Log, log: Log) -> str:
    """Describe any durable term, vote or entry of ``log`` that the reloaded ``found`` lacks."""
    if found.may_have_lost_state:
        return "the replica would need to recover from its peers"
    voted = found.term == log.term and log.voted_for in (None, found.voted_for)
    if log.vote_durable and not voted:
        return (
            f"term and vote would be {found.term} and {found.voted_for}, expected {log.term} and"
            f" {log.voted_for}"
        )
    index = log.durable_index
    if index > max(found.first_index, 1) and found.term_at(index) != log.term_at(index):
        return f"entry {index} would be missing; the log would end at {found.last_index}"
    return ""
