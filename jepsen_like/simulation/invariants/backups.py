"""Checker that a leader confirms a backup only if its group has not changed since it was frozen.

A wrong confirmation is visible in the backup only if other groups also change in a particular
order.
"""

from collections.abc import Callable

from jepsen_like.simulation.cluster import SimNode
from raftcache.cluster.backup.snapshots import ReplyCallback
from raftcache.cluster.messages import BackupReply, BackupRequest, BackupStep


def check_confirmations(node: SimNode, applied_index: Callable[[int], int]) -> None:
    """Check the backup replies of ``node`` against each group's highest ``applied_index``."""
    on_request = node.backups.frozen.on_request
    frozen_at = dict[tuple[str, int], int]()

    def traced(request: BackupRequest, respond: ReplyCallback) -> None:
        key = (request.backup, request.group)
        applied = applied_index(request.group)

        def check(reply: BackupReply) -> None:
            step = request.step if reply.rejection is None else None
            if step is BackupStep.FREEZE:
                frozen_at[key] = node.hosted[request.group].raft.applied_index
            elif step is BackupStep.CONFIRM and applied > frozen_at[key]:
                node.process.scheduler.violation(
                    "stale backup accepted",
                    f"group {request.group} on {node.name} was frozen at entry {frozen_at[key]},"
                    f" but entry {applied} was applied before the confirmation",
                )
            respond(reply)

        on_request(request, check)

    node.backups.frozen.on_request = traced  # type: ignore[method-assign]
