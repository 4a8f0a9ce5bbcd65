"""Checker that paged-out entries are on disk, and access to them for the other checkers.

A node hides a missing entry from clients by sending a snapshot instead, so no other check would
notice that its WAL segment was released too early.
"""

from jepsen_like.simulation.cluster import Cluster, SimNode
from raftcache.raft.log.log_entries import PAGED_OUT, CorruptDataError, Entry
from raftcache.storage.group_log import GroupLog
from raftcache.storage.segments import segment_path


def full_entry(cluster: Cluster, node: SimNode, group: int, index: int) -> Entry | None:
    """Return an entry with its command, or None if the log lacks it. This has no side effects.

    The oldest entry of a log counts as missing, because only its term is valid.
    """
    log = node.raft_logs[group]
    entry = log.entry_at(index)
    if entry is None or index == log.first_index:
        return None
    if entry[0] is not PAGED_OUT:
        return entry
    assert isinstance(log, GroupLog)
    page = log.records.page_at(index, max_records=1)
    path = segment_path(f"{node.settings.data_dir}/log", page.segment)
    try:
        data = cluster.disks[node.name].file(path).data[page.offset : page.offset + page.size]
        (found,) = [x for x in page.decode(path, bytes(data)) if x[1:] == (index, entry[2])]
    except (OSError, CorruptDataError, ValueError) as error:
        cluster.scheduler.violation(
            "paged-out entry unreadable", f"group {group} on {node.name}: entry {index}: {error!r}"
        )
        return None
    return found


def check_paging(cluster: Cluster, node: SimNode, group: int) -> None:
    """Check the size of a log, and that its oldest and newest paged-out entries can be read."""
    log = node.raft_logs[group]
    commands = [entry[0] for entry in log.entries]
    paged = [i for i, command in enumerate(commands, log.first_index) if command is PAGED_OUT]
    expected = (sum(map(len, commands)), len(paged))
    if (log.bytes, log.paged_entries) != expected:
        cluster.scheduler.violation(
            "log size miscounted",
            f"group {group} on {node.name}: expected (bytes, paged-out entries) {expected}, got"
            f" {(log.bytes, log.paged_entries)}",
        )
    for index in paged[:2] + paged[-1:]:
        full_entry(cluster, node, group, index)
