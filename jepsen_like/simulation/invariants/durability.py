"""Checks what nodes say of their disks, at the moment when others hear it.

What a node acknowledges, and each of its votes, has to be on its disk, and an entry that is applied
on the disks of a majority: it has to survive a power failure of all nodes in this very moment. So a
sync that failed, or was forgotten, is noticed without a power failure that hits the right instant.

The simulated disk knows what would survive. An entry is on it if its bytes are, whatever the rest
of the file looks like, or if a snapshot covers its index.
"""

from __future__ import annotations

from typing import Final

import msgspec

from jepsen_like.simulation.cluster import Cluster, SimNode
from raftcache.raft import messages as wire
from raftcache.storage.format import SNAPSHOTS

_RECORD: Final = b"\x96"
"""A record in the log (``storage.format.Record``) is a MessagePack array of six."""

_encode: Final = msgspec.msgpack.Encoder().encode


class Durability:
    """Compares what the nodes of a cluster say with their disks. Needs nodes that have some."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._acknowledged: dict[tuple[str, int], int] = {}
        """(node, group) -> the last entry whose acknowledgement was checked."""
        self._votes: dict[tuple[str, int, int], str] = {}
        """(node, group, term) -> the candidate that got the node's vote."""

    def _violation(self, kind: str, group: int, details: str) -> None:
        self._cluster.scheduler.violation(kind, f"group {group}: {details}")

    def on_message(self, node: SimNode, sender: str, message: wire.GroupMessage) -> None:
        """``node`` has got a message."""
        if isinstance(message, wire.AppendReply):
            self._on_append_reply(node, sender, message)
        elif isinstance(message, wire.Vote):
            self._on_vote(node, sender, message)

    def _on_append_reply(self, node: SimNode, sender: str, message: wire.AppendReply) -> None:
        group, index, place = message.group, message.next_index - 1, (sender, message.group)
        if not message.success or index <= self._acknowledged.get(place, 0):
            return
        raft = node.hosted[group].raft
        if raft.is_leader and raft.log.term == message.term and index <= raft.log.last_index:
            self._acknowledged[place] = index
            if not self._has(sender, node, group, index):
                self._violation(
                    "an acknowledged entry is not on disk", group, f"{sender}, entry {index}"
                )

    def _on_vote(self, node: SimNode, sender: str, message: wire.Vote) -> None:
        group, term, name = message.group, message.term, node.settings.node
        first = self._votes.setdefault((sender, group, term), name)
        if first != name:
            self._violation(
                "two votes in a term", group, f"{sender} in term {term}: {first} and {name}"
            )
        written = _RECORD + _encode(group) + _encode(term) + _encode(name)
        if self._cluster.disks[sender].would_keep(written) or not self._counts(sender, group):
            return
        if self._cluster.nodes[sender].hosted[group].raft.log.term == term:
            self._violation("a vote is not on disk", group, f"{sender} in term {term} for {name}")

    def on_applied(self, node: SimNode, group: int, index: int) -> None:
        """``node`` is the first that has applied the entry at ``index``."""
        own = node.hosted[group].raft.log.configurations.committed.voters
        # It was committed by one of these.
        for voters in dict.fromkeys((own, *self._cluster.configurations(group))):
            lacking = self._lacking(voters, node, group, index)
            if not lacking:
                return
        self._violation(
            "an applied entry is not on a majority of disks",
            group,
            f"entry {index} is not on {', '.join(lacking)}",
        )

    def _lacking(self, voters: tuple[str, ...], node: SimNode, group: int, index: int) -> list[str]:
        """Those of ``voters`` whose disks lack the entry; none if a majority has it."""
        lacking: list[str] = []
        # Those that say they have it come first, since a search that finds nothing takes long.
        for place, name in enumerate(
            sorted(voters, key=lambda x: not self._claims(x, group, index))
        ):
            if not self._has(name, node, group, index):
                lacking.append(name)
            elif 2 * (place + 1 - len(lacking)) > len(voters):
                return []
        return lacking

    def _claims(self, name: str, group: int, index: int) -> bool:
        node = self._cluster.nodes.get(name)
        log = None if node is None else node.journals.get(group)
        return log is not None and log.durable_index >= index

    def _has(self, name: str, node: SimNode, group: int, index: int) -> bool:
        """Whether the disk of ``name`` has the entry that is at ``index`` in the log of ``node``,
        or has lost it by a fault that is no failure of its node."""
        disk, journal = self._cluster.disks[name], node.journals[group]
        entry = journal.at(index)
        if entry is None or index == journal.first_index or disk.would_keep(_encode(entry)):
            return True
        files = [path.rpartition("/") for path in disk.durable_paths()]
        names = [file for directory, _, file in files if directory.endswith(f"/group-{group:04d}")]
        return max(SNAPSHOTS.numbers(names), default=0) >= index or not self._counts(name, group)

    def _counts(self, name: str, group: int) -> bool:
        """Whether a node is up, has not deleted the replica, and its disk was not damaged. That of
        a learner begins anew after a restart."""
        cluster = self._cluster
        there = name in cluster.nodes and name not in cluster.damaged()
        return there and cluster.has_data(name, group)
