"""The cluster membership list.

The list is replicated in the log of group 0 (see ``cluster.control.controller``). Every node
persists the newest list that it has received and propagates it to its peers (see ``peers``). The
voters of each group are recorded in that group's own log (see ``configuration``).
"""

import enum
import hashlib
from statistics import median_low
from typing import Final

import msgspec

from raftcache.config import split_address
from raftcache.config.memory import are_similar
from raftcache.raft.log.configuration import Configuration

MAX_LIST_BYTES: Final = 24 * 1024
"""Keeps the list within the ``members`` file: 200 IP addresses or 60 long DNS names."""
ALL_INCARNATIONS: Final = 2**63
"""As ``MemberEntry.remove_up_to``, removes a member even if it restarts."""


class BootstrapConfig(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Settings that determine the initial placement. All initial members must agree on them."""

    members: tuple[str, ...]
    replication: int
    colocate_prefixes: tuple[str, ...] = ()

    @property
    def digest(self) -> str:
        return hashlib.blake2b(msgspec.json.encode(self), digest_size=16).hexdigest()


class NodeProfile(msgspec.Struct, array_like=True, frozen=True):
    """A node's self-reported addresses (``host:port``) and capabilities (0 until reported)."""

    id: str
    peer: str
    http: str
    resp: str | None = None
    memcached: str | None = None
    explicit_address: bool = False
    """Whether the addresses were set explicitly, and so override any ``members`` setting."""
    zone: str = ""
    memory_bytes: int = 0
    """Bytes of memory available for the cache entries of all groups on the node."""
    replication: int = 0
    release: str = ""
    cluster_version: int = 0
    """Highest cluster version that the node supports."""
    memory_confirmed: bool = False
    """Whether ``confirm_max_memory`` lets a reduced limit take effect without a majority."""
    groups: int = 0
    """The minimum number of groups."""
    max_capacity_bytes: int = 0
    """The highest ``memory_bytes`` that the node's container can hold, or 0 without a limit."""
    max_write_bytes: int = 0
    """The largest write for which the node has memory."""

    def __post_init__(self) -> None:
        """Reject an invalid address, which would keep nodes that store it from starting."""
        for address in (self.peer, self.http, *filter(None, (self.resp, self.memcached))):
            split_address(address)


class MemberEntry(msgspec.Struct, array_like=True, frozen=True):
    """An entry in the membership list.

    Attributes:
        shares: Divisor of the member's memory for logs and sessions. At least its replica count.
        remove_up_to: The highest incarnation to which a pending removal applies, or 0 for none.
    """

    profile: NodeProfile
    shares: int = 1
    remove_up_to: int = 0
    memory_bytes: int = 0
    """The effective memory limit, which can exceed the reported one. 0 before the first list."""
    joining: bool = False
    """Whether the member is new, and not ready until redundancy is restored."""
    on_trial: bool = False
    """See ``cluster.control.upgrades``."""


class SplitStage(enum.IntEnum):
    """The stage of a split (see ``cluster.control.splitter``)."""

    NONE = 0
    SWEEP = 1
    FREEZE = 2
    CREATE = 3
    DETACH = 4


class MemberList(msgspec.Struct, array_like=True, frozen=True):
    """The versioned list of cluster members.

    Attributes:
        revision: Increases with every change. At 0, the members are those in the settings.
        removed: ID and incarnation of recently removed nodes, which may rejoin after a restart.
        groups: Number of groups, which never decreases.
        founders: The first configuration of the last group, if a split has created it.
        initial_zones: A number for the zone of each initial member at bootstrap.
        differing_releases: See ``cluster.control.upgrades``.
    """

    revision: int = 0
    members: tuple[MemberEntry, ...] = ()
    replication: int = 0
    cluster_version: int = 0
    removed: tuple[tuple[str, int], ...] = ()
    groups: int = 1
    split: SplitStage = SplitStage.NONE
    founders: Configuration = Configuration()
    initial_zones: tuple[int, ...] = ()
    differing_releases: tuple[str, ...] = ()

    @property
    def child(self) -> int | None:
        """The group that the unfinished split has created, if any."""
        return self.groups - 1 if self.split >= SplitStage.CREATE else None

    @property
    def owners(self) -> int:
        """The number of groups other than ``child``, all of which own slots."""
        return self.child or self.groups

    def encode(self) -> bytes:
        return msgspec.msgpack.encode(self)

    def allows_memory_reduction(self, profile: NodeProfile) -> bool:
        """Return whether the operator or a majority has confirmed ``profile.memory_bytes``."""
        others = (each.profile for each in self.members if each.profile.id != profile.id)
        count = 1 + sum(are_similar(x.memory_bytes, profile.memory_bytes) for x in others)
        return profile.memory_confirmed or 2 * count > len(self.members)

    def requested_groups(self) -> int:
        """Return the number of groups once the splits that ``groups`` settings request are done."""
        staying = [each.profile for each in self.members if not each.remove_up_to]
        return max(self.groups, majority_groups(staying))

    def majority_memory(self) -> int:
        """Return the effective memory limit that a majority of the members has, or 0 if none."""
        limits = sorted(each.memory_bytes for each in self.members)
        median = limits[len(limits) // 2] if limits else 0
        count = sum(are_similar(limit, median) for limit in limits)
        return median if 2 * count > len(limits) else 0

    def newer_than(self, other: MemberList) -> bool:
        """Return whether this list supersedes ``other``.

        Revisions can collide only if group 0 has lost its data. All nodes break the tie alike, and
        never undo a stage of a split that has a child.
        """
        ours, theirs = ((x.groups, x.owners, x.split is SplitStage.DETACH) for x in (self, other))
        if ours != theirs:
            return ours > theirs
        if self.revision != other.revision or not self.revision:
            return self.revision > other.revision
        return self != other and self.encode() > other.encode()


def majority_groups(profiles: list[NodeProfile]) -> int:
    """Return the highest ``groups`` value that a majority of ``profiles`` has or exceeds."""
    return median_low([each.groups for each in profiles] or [1])


def decode_member_list(data: bytes) -> MemberList:
    """Decode the result of ``MemberList.encode``. Empty input yields an empty list."""
    return msgspec.msgpack.decode(data, type=MemberList) if data else MemberList()
