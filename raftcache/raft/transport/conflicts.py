"""Detection of a second cluster that has the same name as this node's cluster and lists this node
as a member.

This happens if an operator bootstraps the initial members again while the rest of their cluster is
still running. A single peer from the other cluster may be left over from a cluster that was
replaced on purpose, and must not take this node out of service. The conflict is real only if a
majority of the other cluster's members list this node.
"""

from typing import Final

import structlog

from raftcache.config import split_address
from raftcache.raft.messages import Introduction
from raftcache.runtime.effects import Runtime

CLAIM_TTL_S: Final = 5.0
"""Lifetime of a claim. A running peer renews it by redialing several times per second."""
LOG_INTERVAL_S: Final = 60.0

_log = structlog.get_logger()


class ConflictDetector:
    """Detector of other clusters that *claim* this node, by listing its ID and address."""

    def __init__(self, runtime: Runtime, node: str, address: tuple[str, int] | None) -> None:
        self._now = runtime.now
        self._node = node
        self._address = address
        self._claims: dict[str, tuple[str, int, float]] = {}
        """Each claiming peer's cluster ID, cluster size and time of last handshake."""
        self._next_log_at = runtime.now()

    def on_introduction(self, node: str, introduction: Introduction, cluster_id: str) -> None:
        """Record any claim in a peer's handshake. ``cluster_id`` is the local cluster's ID."""
        if introduction.guessed:
            return  # the other cluster may have moved away from this address
        self._claims.pop(node, None)
        if not cluster_id or introduction.cluster_id in ("", cluster_id):
            return
        listed = {each.profile.id: each.profile.peer for each in introduction.member_list.members}
        listed_address = listed.get(self._node)
        if (
            listed_address is None
            or node not in listed
            or split_address(listed_address) != self._address
        ):
            return
        now = self._now()
        self._claims = {**self._recent_claims(), node: (introduction.cluster_id, len(listed), now)}
        if now >= self._next_log_at:
            self._next_log_at = now + LOG_INTERVAL_S
            _log.error("conflicting cluster detected", reason=self.warning)

    def _recent_claims(self) -> dict[str, tuple[str, int, float]]:
        now = self._now()
        return {node: claim for node, claim in self._claims.items() if now - claim[2] < CLAIM_TTL_S}

    @property
    def warning(self) -> str | None:
        """Description of the conflict and its remedy, or None if there is no conflict."""
        if not (claims := self._recent_claims()):
            return None
        ids = ", ".join(sorted({claim[0] for claim in claims.values()}))
        return (
            f"another cluster with the same name (ID {ids}, on {', '.join(sorted(claims))}) lists"
            " this node as a member. Stop all nodes of the cluster that you do not want to keep,"
            " and restart them without data"
        )

    @property
    def claimed_by_majority(self) -> bool:
        """Whether a majority of another cluster's members have recently claimed this node."""
        claims = self._recent_claims().values()
        ids = [claim[0] for claim in claims]
        return any(2 * ids.count(cluster_id) > size for cluster_id, size, _ in claims)
