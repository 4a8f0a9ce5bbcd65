"""The cluster membership list.

The list is replicated in the log of group 0 (see ``cluster.control.controller``). Every node
persists the newest list that it has received and propagates it to its peers (see ``peers``). The
voters of each group are recorded in that group's own log (see ``configuration``).
"""

from __future__ import annotations

import hashlib
from typing import Final

import msgspec

from raftcache.config import split_address

MAX_LIST_BYTES: Final = 24 * 1024
"""Maximum size of the encoded list, which must fit in the ``members`` file.

A node that would exceed the limit cannot join. The limit allows 200 nodes with IP addresses, or 60
with long Kubernetes DNS names.
"""
ALL_INCARNATIONS: Final = 2**63
"""A number higher than any incarnation (process start ID).

As the value of ``MemberEntry.remove_up_to``, it removes a member even if the member restarts.
"""


class BootstrapConfig(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Settings with which a cluster is bootstrapped.

    All initial ``members`` must agree on them, because they determine the initial replica
    placement.
    """

    members: tuple[str, ...]
    groups: int
    replication: int
    colocate_prefixes: tuple[str, ...] = ()

    @property
    def digest(self) -> str:
        """Hash of all fields."""
        return hashlib.blake2b(msgspec.json.encode(self), digest_size=16).hexdigest()


class NodeProfile(msgspec.Struct, array_like=True, frozen=True):
    """A node's self-reported addresses and capabilities.

    Addresses have the form ``host:port``. Numeric fields are 0 until the node has reported them.
    """

    id: str
    peer: str
    http: str
    resp: str | None = None
    memcached: str | None = None
    explicit_address: bool = False
    """Whether this node's addresses were configured explicitly, rather than taken from its
    ``members`` setting.

    Other nodes prefer explicit addresses to the ones in their own ``members`` setting.
    """
    zone: str = ""
    memory_bytes: int = 0
    """Bytes of memory available for the cache entries of all groups on the node."""
    replication: int = 0
    """The node's ``replication`` setting."""
    release: str = ""
    cluster_version: int = 0
    """Highest cluster version (peer protocol and log format) that the node supports.

    See ``runtime.cluster_version``.
    """
    memory_confirmed: bool = False
    """Whether the operator has approved ``memory_bytes`` with the ``confirm_max_memory`` setting.

    Without this approval, a reduced memory limit takes effect only if a majority of the members
    report the same limit.
    """

    def __post_init__(self) -> None:
        """Raise ``ValueError`` if an address is invalid.

        An invalid address in the membership list would prevent every node that has stored the list
        from starting.
        """
        for address in (self.peer, self.http, *filter(None, (self.resp, self.memcached))):
            split_address(address)


class MemberEntry(msgspec.Struct, array_like=True, frozen=True):
    """An entry in the membership list.

    Attributes:
        shares: Number of equal shares into which the member's memory for logs and idempotency
            records is divided. There are at least as many shares as replicas on the member.
        remove_up_to: An incarnation (process start ID) if the member is being removed, otherwise 0.
            The removal does not apply if the member restarts with a higher incarnation.
    """

    profile: NodeProfile
    shares: int = 1
    remove_up_to: int = 0
    memory_bytes: int = 0
    """The member's effective memory limit in bytes, which determines the groups' memory budgets.

    The value is 0 until the cluster has stored its first membership list. It exceeds
    ``profile.memory_bytes`` if the member has reported a lower limit that is not in effect yet.
    """


class MemberList(msgspec.Struct, array_like=True, frozen=True):
    """The versioned list of cluster members.

    Attributes:
        revision: Increases with every change. 0 means that no list exists yet, and the members are
            those in the settings.
        replication: Target number of replicas per group.
        cluster_version: Version of the peer protocol and log format that the cluster uses.
        removed: Node ID and incarnation (process start ID) of each recently removed node. Such a
            node may rejoin after a restart, which gives it a higher incarnation.
    """

    revision: int = 0
    members: tuple[MemberEntry, ...] = ()
    replication: int = 0
    cluster_version: int = 0
    removed: tuple[tuple[str, int], ...] = ()

    def encode(self) -> bytes:
        """Encode the list as MessagePack."""
        return msgspec.msgpack.encode(self)

    def allows_memory_reduction(self, profile: NodeProfile) -> bool:
        """Return whether a member's memory limit may be lowered to ``profile.memory_bytes``.

        The operator must have confirmed that limit with ``confirm_max_memory``, or a majority of
        the members must report the same limit.
        """
        others = (each.profile for each in self.members if each.profile.id != profile.id)
        count = 1 + sum(other.memory_bytes == profile.memory_bytes for other in others)
        return profile.memory_confirmed or 2 * count > len(self.members)

    def majority_memory(self) -> int:
        """Return the effective memory limit that a majority of the members has, or 0 if none."""
        limits = sorted(each.memory_bytes for each in self.members)
        median = limits[len(limits) // 2] if limits else 0
        return median if 2 * limits.count(median) > len(limits) else 0

    def newer_than(self, other: MemberList) -> bool:
        """Return whether this membership list supersedes ``other``.

        The list with the higher revision is newer. Different lists can have the same revision only
        if group 0, which stores the list, has lost its data. Such a tie is broken by comparing the
        encoded lists, so that all nodes choose the same one.
        """
        if self.revision != other.revision or not self.revision:
            return self.revision > other.revision
        return self.encode() > other.encode()


def decode_member_list(data: bytes) -> MemberList:
    """Decode the result of ``MemberList.encode``. Empty input yields an empty list."""
    return msgspec.msgpack.decode(data, type=MemberList) if data else MemberList()
