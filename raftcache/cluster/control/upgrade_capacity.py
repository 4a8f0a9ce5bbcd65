"""The check that a node's data fits its capacity under a new release.

A release can derive a lower capacity from the same settings. All members would then report it, so
the majority would approve it (see ``agreement``) and evict keys. A higher capacity can evict too,
because it ends a ``CONFIG SET maxmemory``.

Each leader has passed this check with a log that includes all committed entries. If the data fits
on every node, ``budget_planner`` takes only unused memory from the groups.
"""

from collections.abc import Iterable

import structlog

from raftcache.cache import Machine, SnapshotRestorer
from raftcache.cache.command_batch import decode_entry
from raftcache.cache.keyspace.ring import NO_ARC, owner_of
from raftcache.cache.ops import Adopt, Detach
from raftcache.cluster.replica.demand import usage
from raftcache.config import Settings
from raftcache.config.memory import MB, are_similar
from raftcache.raft.member_list import MemberList, NodeProfile

type Log = tuple[int, Iterable[bytes] | None, Iterable[bytes]]
"""A group, its snapshot and the commands that follow it."""

_log = structlog.get_logger()


def check_upgrade(
    settings: Settings, me: NodeProfile, members: MemberList, logs: Iterable[Log]
) -> str | None:
    """Return why the node must not start. ``logs`` are read only if the capacity has changed."""
    entry = next((each for each in members.members if each.profile.id == me.id), None)
    if entry is None or me.memory_confirmed:
        return None
    before = entry.profile
    if (before.release, before.cluster_version) == (me.release, me.cluster_version):
        return None
    capacity = me.memory_bytes
    if entry.memory_bytes <= capacity and are_similar(entry.memory_bytes, capacity):
        return None
    _log.info("checking that the data fits", capacity_bytes=capacity, previous=entry.memory_bytes)
    needed = _stored_bytes(logs)
    if needed <= capacity:
        return None
    needed_mb = settings.max_memory_for(needed) // MB
    limit = ", and the container's memory limit," if settings.cgroup_limit else ""
    return (
        f"the upgrade would evict keys. This node stores {needed / MB:.1f} MB, and this release"
        f" leaves {capacity / MB:.1f} MB of max_memory for data. Nothing was modified. Raise"
        f" max_memory{limit} to at least {needed_mb}mb on all nodes. To accept the eviction"
        " instead, set confirm_max_memory to the value of max_memory"
    )


def _stored_bytes(logs: Iterable[Log]) -> int:
    """Return the budgets that the groups need, loading one at a time. Parents must come first."""
    handoffs: dict[int, Machine] = {}
    return sum(usage(_replay(log, handoffs))[0] for log in logs)


def _replay(log: Log, handoffs: dict[int, Machine]) -> Machine:
    group, snapshot, commands = log
    machine = Machine()
    machine.cache.arc = NO_ARC
    try:
        if snapshot is not None:
            restorer = SnapshotRestorer()
            for chunk in snapshot:
                restorer.add(chunk)
            machine = restorer.finish()
        for command in commands:
            machine.apply_entry(decode_entry(command), len(command), None)
            change, machine.arc_change = machine.arc_change, None
            if isinstance(change, Detach):
                child = machine.detach(change)
                handoffs[owner_of(child.cache.arc)] = child
            elif isinstance(change, Adopt) and change.handoff:
                machine = handoffs.pop(group)
            elif change is not None:
                machine.start_empty(change)
    except Exception as error:
        # The replica will meet the same fault, and has the means to report and repair it.
        _log.warning("cannot measure all of a group's data", group=group, error=repr(error))
    if machine.cache.arc == NO_ARC:
        return handoffs.pop(group, machine)  # a split has been interrupted before ``Adopt``
    return machine
