"""Builders for fake ``GET /v1/cluster`` responses. Node lists are written as ``"n1 n2"``."""

from collections.abc import Sequence
from typing import Any

import msgspec

from raftcache.cluster.messages import HealthProblem, MoveStatus
from raftcache.cluster.status_schema import (
    ClusterStatus,
    GroupMemory,
    GroupStatus,
    MemberStatus,
    MemoryStatus,
    Placement,
)

MOVE = msgspec.to_builtins(MoveStatus(2, "n1", "n4", "n2", 61 << 20, 170 << 20, 3, 4, 8.2))


def view_of(
    node: str,
    placement: Sequence[str] = (),
    members: str = "n1 n2 n3",
    leaving: str = "",
    **overrides: Any,
) -> dict[str, Any]:
    """Return the cluster status as reported by ``node``. Each group's first replica is its
    leader.
    """
    member_statuses = tuple(
        MemberStatus(x, f"{x}:1", f"{x}:2", True, x == node, None, None, "0.1.0", x in leaving)
        for x in members.split()
    )
    placements = tuple(
        Placement(group, (*replicas.split(),), replicas.split()[0], 0, False)
        for group, replicas in enumerate(placement)
    )
    memory = tuple(GroupMemory(x.group, "ok", 0, 0, 0, "", 0, 0, 0, 0) for x in placements)
    status = ClusterStatus(
        "c",
        node,
        "0.1.0",
        True,
        None,
        member_statuses,
        (),
        (),
        placement=placements,
        replication=3,
        memory=MemoryStatus(memory),
    )
    view: dict[str, Any] = msgspec.json.decode(msgspec.json.encode(status))
    return view | overrides


def replica(group: int, replicas: str, **overrides: Any) -> dict[str, Any]:
    """Return an entry for the ``groups`` list of a status."""
    zeros = dict.fromkeys(GroupStatus.__struct_fields__, 0) | {"policy": "cache-lru"}
    return zeros | {"id": group, "replicas": replicas.split(), "disk_writable": True} | overrides


def problem(code: str, node: str = "n2", reporter: str = "n1", **overrides: Any) -> dict[str, Any]:
    """Return an entry for the ``problems`` list of a status. By default, it is a mere warning."""
    built = HealthProblem(code, "warning", node, (), "It fails", "Fix it", False, False, reporter)
    fields: dict[str, Any] = msgspec.to_builtins(built)
    return fields | overrides
