"""Addresses of the nodes to which this node connects.

These are the cluster members, the nodes in the ``members`` setting (seeds), and guests. A guest is
any other node that has connected recently or was listed by such a node; it is either joining or has
a newer membership list. Seeds are dialed even after they are removed from the cluster, because
seeds that all restart without data have no other way to find the cluster.

An address in the ``members`` setting takes precedence over the one in the membership list, because
nodes may reach each other over different routes. The exception is a node that advertises an
explicit address (the ``address`` setting).

The list is outdated after nodes have moved, and group 0 cannot update it until its voters have
connected. Unless a peer has recently reported its address, its possible addresses are therefore
dialed in turn. Nodes also *relay* the new addresses of their connected peers, so that two nodes
that are not seeds find each other through a third.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from raftcache.config import split_address
from raftcache.raft.member_list import MemberList

GUEST_TTL_S: Final = 5.0


class _AddressEntry(NamedTuple):
    address: tuple[str, int]
    explicit: bool
    seen_at: float
    first_hand: bool = False


class AddressBook:
    """Peer addresses known to ``node``. ``seeds`` maps configured peers to (host, port)."""

    def __init__(self, node: str, seeds: Mapping[str, tuple[str, int]]) -> None:
        self._node = node
        self._seeds = seeds
        self._listed: dict[str, _AddressEntry] = {}
        self._reported: dict[str, _AddressEntry] = {}
        """Addresses from handshakes, which may be newer than the membership list."""
        self._relayed: dict[str, tuple[str, int]] = {}
        self._dialed: dict[str, tuple[str, int]] = {}

    def __iter__(self) -> Iterator[str]:
        return iter({**self._seeds, **self._listed, **self._reported})

    def __contains__(self, node: str) -> bool:
        return node in self._seeds or node in self._listed or node in self._reported

    def next_address(self, node: str) -> tuple[str, int]:
        """Return the address to dial now."""
        addresses = self._candidates(node)
        last = self._dialed.get(node)
        following = addresses.index(last) + 1 if last in addresses else 0
        address = self._dialed[node] = addresses[following % len(addresses)]
        return address

    def guessed(self, node: str) -> bool:
        """Return whether the last dial tried an alternative to the configured address."""
        seed = self._seeds.get(node)
        if seed is None or self._dialed.get(node, seed) == seed:
            return False
        return seed in self._candidates(node)

    def _candidates(self, node: str) -> list[tuple[str, int]]:
        """Return the possible addresses of ``node``, the most likely one first."""
        entry = self._reported.get(node) or self._listed.get(node)
        if entry is None or (node in self._seeds and not entry.explicit):
            return [self._seeds[node]]
        if entry.first_hand:
            return [entry.address]
        known = self._relayed.get(node), entry.address, self._seeds.get(node)
        return [*dict.fromkeys(filter(None, known))]

    def moved(self, nodes: Iterable[str]) -> dict[str, tuple[str, int]]:
        """Return the reported addresses of those ``nodes`` that are listed with another one."""
        known = (node for node in nodes if node in self._reported and node in self._listed)
        reported = {node: self._reported[node].address for node in known}
        return {node: x for node, x in reported.items() if x != self._listed[node].address}

    def add_relayed(self, addresses: Mapping[str, tuple[str, int]]) -> None:
        """Record a peer's ``moved``. Each address is kept until the listed one changes."""
        self._relayed |= {node: x for node, x in addresses.items() if node in self._listed}

    def _entries_from(self, member_list: MemberList, now: float) -> dict[str, _AddressEntry]:
        others = (each.profile for each in member_list.members if each.profile.id != self._node)
        return {
            each.id: _AddressEntry(split_address(each.peer), each.explicit_address, now)
            for each in others
        }

    def set_member_list(self, member_list: MemberList) -> None:
        before, self._listed = self._listed, self._entries_from(member_list, 0.0)
        self._relayed = {
            node: x for node, x in self._relayed.items() if self._listed.get(node) == before[node]
        }

    def add_unverified_list(self, member_list: MemberList, now: float) -> None:
        """Add an untrusted list's members as guests, to check their cluster IDs."""
        self._reported |= self._entries_from(member_list, now)

    def record_address(
        self, node: str, address: tuple[str, int], explicit: bool, now: float
    ) -> None:
        """Record the address that ``node`` reported in its handshake."""
        self._reported[node] = _AddressEntry(address, explicit, now, first_hand=True)

    def expire(self, now: float, connected: Mapping[str, object]) -> None:
        """Forget reported addresses of nodes that were disconnected for ``GUEST_TTL_S``."""
        for node, entry in [*self._reported.items()]:
            if node in connected:
                self._reported[node] = entry._replace(seen_at=now)
            elif now - entry.seen_at > GUEST_TTL_S:
                del self._reported[node]
        self._dialed = {node: x for node, x in self._dialed.items() if node in self}
