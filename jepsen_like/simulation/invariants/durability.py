"""Checker that nodes persist their state before other nodes rely on it.

Acknowledged entries and votes must be durable on the sender's disk, and an applied entry must be
durable on a majority of disks. In other words, they must survive an immediate power failure of all
nodes. This detects a failed or missing sync without needing a precisely timed crash.

The simulated disk tracks which data would survive. An entry counts as durable if its bytes appear
in a durable file, regardless of the rest of that file, or if a snapshot covers its index.
"""

from typing import Final

import msgspec

from jepsen_like.simulation.cluster import Cluster, SimNode
from jepsen_like.simulation.invariants.paging import full_entry
from raftcache.raft import messages as wire
from raftcache.storage.format import SNAPSHOTS

_RECORD: Final = b"\x96"
"""First byte of a ``storage.format.LogRecord``, which is a 6-element MessagePack array."""

_encode: Final = msgspec.msgpack.Encoder().encode


class DurabilityChecker:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._acknowledged: dict[tuple[str, int], int] = {}
        """Highest acknowledged index that has been checked on disk, by (node, group)."""
        self._votes: dict[tuple[str, int, int], str] = {}
        """Candidate that received the vote, by (node, group, term)."""

    def _violation(self, kind: str, group: int, details: str) -> None:
        self._cluster.scheduler.violation(kind, f"group {group}: {details}")

    def on_message(self, node: SimNode, sender: str, message: wire.GroupMessage) -> None:
        """Check that ``sender`` persisted the vote or the acknowledged entries in ``message``."""
        if isinstance(message, wire.AppendReply):
            self._on_append_reply(node, sender, message)
        elif isinstance(message, wire.Vote):
            self._on_vote(node, sender, message)

    def _on_append_reply(self, node: SimNode, sender: str, message: wire.AppendReply) -> None:
        group = message.group
        index = message.next_index - 1
        key = (sender, message.group)
        if not message.success or index <= self._acknowledged.get(key, 0):
            return
        raft = node.hosted[group].raft
        if raft.is_leader and raft.log.term == message.term and index <= raft.log.last_index:
            self._acknowledged[key] = index
            if not self._has_entry(sender, node, group, index):
                self._violation(
                    "acknowledged entry not durable",
                    group,
                    f"{sender} acknowledged entry {index} before syncing it to disk",
                )

    def _on_vote(self, node: SimNode, sender: str, message: wire.Vote) -> None:
        group = message.group
        term = message.term
        name = node.settings.node
        first = self._votes.setdefault((sender, group, term), name)
        if first != name:
            self._violation(
                "two votes in a term",
                group,
                f"{sender} voted for both {first} and {name} in term {term}",
            )
        written = _RECORD + _encode(group) + _encode(term) + _encode(name)
        if self._cluster.disks[sender].is_durable(written) or not self._is_accountable(
            sender, group
        ):
            return
        if self._cluster.nodes[sender].hosted[group].raft.log.term == term:
            self._violation(
                "vote not durable",
                group,
                f"{sender} voted for {name} in term {term} before syncing the vote to disk",
            )

    def on_applied(self, node: SimNode, group: int, index: int) -> None:
        """Check that an entry is durable on a majority when ``node`` is the first to apply it."""
        committed_voters = node.hosted[group].raft.log.configurations.committed.voters
        # The entry was committed under one of these configurations.
        for voters in dict.fromkeys((committed_voters, *self._cluster.configurations(group))):
            lacking = self._voters_without_entry(voters, node, group, index)
            if not lacking:
                return
        self._violation(
            "applied entry not durable on a majority",
            group,
            f"entry {index} was applied before it was durable on a majority; it is missing from"
            f" the disks of {', '.join(lacking)}",
        )

    def _voters_without_entry(
        self, voters: tuple[str, ...], node: SimNode, group: int, index: int
    ) -> list[str]:
        """Return the voters whose disks lack the entry, or an empty list if a majority has it."""
        lacking: list[str] = []
        # Check nodes that report the entry as durable first, because a failed search is slow.
        for position, name in enumerate(
            sorted(voters, key=lambda x: not self._reports_durable(x, group, index))
        ):
            if not self._has_entry(name, node, group, index):
                lacking.append(name)
            elif 2 * (position + 1 - len(lacking)) > len(voters):
                return []
        return lacking

    def _reports_durable(self, name: str, group: int, index: int) -> bool:
        node = self._cluster.nodes.get(name)
        log = None if node is None else node.raft_logs.get(group)
        return log is not None and log.durable_index >= index

    def _has_entry(self, name: str, node: SimNode, group: int, index: int) -> bool:
        """Return whether ``name`` durably stores the entry at ``index`` in the log of ``node``.

        Also return True if it cannot be expected to, for example because a fault destroyed its
        data.
        """
        disk = self._cluster.disks[name]
        entry = full_entry(self._cluster, node, group, index)
        if entry is None or disk.is_durable(_encode(entry)):
            return True
        files = [path.rpartition("/") for path in disk.durable_paths()]
        names = [file for directory, _, file in files if directory.endswith(f"/group-{group:04d}")]
        return max(SNAPSHOTS.numbers(names), default=0) >= index or not self._is_accountable(
            name, group
        )

    def _is_accountable(self, name: str, group: int) -> bool:
        """Return whether the disk of ``name`` must contain all that it acknowledged for ``group``.

        The node must be up, with an undamaged disk and the replica, which a learner loses on
        restart.
        """
        cluster = self._cluster
        intact = name in cluster.nodes and name not in cluster.damaged()
        return intact and cluster.has_data(name, group)
