"""A node's view of the cluster: members and their addresses, replica placement and leaders.

This is the node's single source of that information. Other components query it on each use or
listen for changes; they keep no copies.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from itertools import chain

import msgspec
from msgspec.structs import replace

from raftcache.cache.keyspace.ring import parent_of
from raftcache.cluster.hint_file import HintFile
from raftcache.cluster.messages import ClientAddresses
from raftcache.cluster.placement import place_groups, shared_leaders
from raftcache.cluster.slots import SlotMap
from raftcache.config import Member, split_address
from raftcache.config.memory import POOL_PER_REQUEST, session_unit_bytes
from raftcache.raft.log.configuration import Configuration
from raftcache.raft.member_list import (
    BootstrapConfig,
    MemberEntry,
    MemberList,
    NodeProfile,
    SplitStage,
)
from raftcache.runtime.checksums import crc32
from raftcache.runtime.cluster_version import MIN_CLUSTER_VERSION


class Topology:
    """The cluster as known to the local node: at first, ``seeds`` and a single group."""

    def __init__(
        self, me: NodeProfile, seeds: Sequence[Member], bootstrap: BootstrapConfig
    ) -> None:
        self.node = me.id
        self.me = me
        self._bootstrap = bootstrap
        self.joined = False
        self.groups = 1
        """Number of groups. During a split, the last one may have no slots yet."""
        self.colocate_prefixes = bootstrap.colocate_prefixes
        self.slots = SlotMap(1, bootstrap.colocate_prefixes)
        """The newest known slot map. A replica rejects a batch that was planned with an old arc."""
        self.on_slots: list[Callable[[SlotMap], object]] = []
        """Listeners that receive the previous map when ``slots`` is replaced."""
        self.placement = [bootstrap.members[: bootstrap.replication]]
        """Each group's last known voters, preferred leader first. Staleness costs one hop."""
        self.configurations = [Configuration(0, voters) for voters in self.placement]
        """The last known committed configuration of each group."""
        self.leaders: list[str | None] = [None]
        """The leader of each group, or None if unknown. Updated through ``set_leader``."""
        self._terms = [0]
        """For each group, the highest term in which a node has reported itself as leader."""
        self.peer_recovery_terms: dict[str, list[int]] = {}
        """For each connected peer, the recovery term of each group in its latest report."""
        self._listeners: list[Callable[[int], object]] = []
        self.on_join: Callable[[str, str], None] = lambda node, host: None
        """Called with the id and the IP address of a node that connects and is not a member."""
        self.changing = True
        """Set this to get ``NodeEvent.CONTROL`` every half heartbeat for ``SETTLE_S``."""
        self.control_due = True
        """Whether ``NodeEvent.CONTROL`` has preceded the current ``NodeEvent.TIMER``."""
        self._ports: dict[str, ClientAddresses] = {}
        """The plaintext and TLS client addresses that members have advertised."""
        self._file: HintFile | None = None
        self._seeds = {member.id: member.model_dump() for member in seeds}
        self.set_member_list(self._with_seeds(MemberList()))

    # -- members

    def join(self, member_list: MemberList) -> None:
        """Adopt the first list of this process, and assume the initial placement of its groups."""
        members = self._bootstrap.members
        replication = self._bootstrap.replication
        placement = place_groups(
            member_list.groups, members, replication, member_list.initial_zones
        )
        self.joined = True
        self.grow(member_list.groups)
        for group, voters in enumerate(placement):
            self.configurations[group] = Configuration(0, voters)
            self.placement[group] = voters
        self.set_member_list(member_list if member_list.revision else self._with_seeds(member_list))

    def _with_seeds(self, member_list: MemberList) -> MemberList:
        hosted = Counter(chain.from_iterable(self.placement))
        initial = (
            MemberEntry(NodeProfile(**seed), max(1, hosted[n])) for n, seed in self._seeds.items()
        )
        return replace(
            member_list,
            members=(*initial,),
            replication=self._bootstrap.replication,
            cluster_version=MIN_CLUSTER_VERSION,
        )

    def set_member_list(self, member_list: MemberList) -> None:
        self.member_list = member_list
        self.listed = {each.profile.id: each for each in member_list.members}
        self.members = {
            name: self._resolve_profile(each.profile) for name, each in self.listed.items()
        }
        """All members, with the addresses at which this node reaches them."""
        self._addresses: dict[tuple[str, bool], dict[str, tuple[str, int]]] = {}
        self.changing = True
        self.grow(member_list.groups)
        self.on_committed(member_list.groups - 1, member_list.founders)
        self.advance_slots(member_list.owners)

    def _resolve_profile(self, profile: NodeProfile) -> NodeProfile:
        if profile.id == self.node:
            return self.me
        return (
            profile
            if profile.explicit_address
            else replace(profile, **self._seeds.get(profile.id, {}))
        )

    def set_ports(self, node: str, ports: ClientAddresses) -> None:
        self._ports[node] = ports
        self._addresses = {}

    def addresses(self, port: str, tls: bool = False) -> dict[str, tuple[str, int]]:
        """Return the (host, port) of every member for ``http``, ``resp`` or ``memcached``.

        If this node advertises no such address, as for a Unix socket, the configured ones are used.
        """
        if (port, tls) not in self._addresses:
            local = self._advertised_address(self.node, port, tls)
            found = {}
            for name, member in self.members.items():
                address = self._advertised_address(name, port, tls)
                # Assume that members that have not advertised addresses are set up like this node.
                if local is None or (address if name in self._ports else local) == "":
                    address = getattr(member, port)
                if address:
                    found[name] = split_address(address)
            self._addresses[port, tls] = found
        return self._addresses[port, tls]

    def _advertised_address(self, node: str, port: str, tls: bool) -> str | None:
        ports = self._ports.get(node)
        return None if ports is None else (ports.tls if tls else ports.plain).get(port)

    def url(self, node: str, address: str, tls: bool, port: str = "http") -> str:
        """Return a member's ``http`` or ``resp`` URL, given its configured ``address``.

        ``tls`` is the preference if the member serves both TLS and plaintext.
        """
        scheme = "redis" if port == "resp" else port
        source = node if node in self._ports else self.node
        for secure in (tls, not tls):
            advertised = self._advertised_address(source, port, secure)
            if advertised == "" or (advertised and source == node):
                return f"{scheme}{'s' * secure}://{advertised or address}"
        return f"{scheme}://{address}"

    # -- groups

    @property
    def frozen(self) -> tuple[int, ...]:
        """The parent and the child of a split after its sweep, whose voters must not change."""
        child = self.member_list.owners
        return (parent_of(child), child) if self.member_list.split >= SplitStage.FREEZE else ()

    def grow(self, groups: int) -> None:
        """Add the unknown groups below ``groups``, assumed to have their parents' voters."""
        while self.groups < groups:
            voters = self.placement[parent_of(self.groups)]
            self.placement.append(voters)
            self.configurations.append(Configuration(0, voters))
            self.leaders.append(None)
            self._terms.append(0)
            self.groups += 1

    def advance_slots(self, groups: int) -> None:
        """Switch to the slot map of ``groups`` groups, unless a later one is in use."""
        if groups > self.slots.groups:
            self.grow(groups)
            previous, self.slots = self.slots, SlotMap(groups, self.colocate_prefixes)
            for listener in self.on_slots:
                listener(previous)

    def on_committed(self, group: int, configuration: Configuration) -> None:
        """Record a committed configuration, unless a later version is already known."""
        if configuration.version > self.configurations[group].version:
            self.configurations[group] = configuration
            self.placement[group] = configuration.voters
            self.changing = True
            if self._file is not None:
                data = msgspec.msgpack.encode(self.configurations)
                self._file.write([data, b"%d" % crc32(data)])

    def persist_to(self, file: HintFile, *, read: bool) -> None:
        """Keep ``configurations`` saved in ``file``, after loading them if ``read`` is set.

        After a full restart, only this file shows which nodes a group needs to elect a leader.
        """
        match file.read() if read else None:
            case [data, checksum] if checksum == b"%d" % crc32(data):
                for group, known in enumerate(
                    msgspec.msgpack.decode(data, type=list[Configuration])
                ):
                    self.grow(group + 1)
                    self.on_committed(group, known)
        self._file = file

    @property
    def max_hosted(self) -> int:
        """The largest number of groups that any node hosts or is about to host."""
        return max(each.shares for each in self.member_list.members)

    def memory_bytes(self, node: str) -> int:
        """Return the listed memory of ``node``, or this node's own if that is unknown."""
        entry = self.listed.get(node)
        return (entry and entry.memory_bytes) or self.me.memory_bytes

    def share_bytes(self, nodes: Iterable[str]) -> int:
        """Return a group's equal share of memory, which is the smallest among its ``nodes``."""
        listed = self.listed
        shares = (self.memory_bytes(x) // listed[x].shares for x in nodes if x in listed)
        return max(1, min(shares, default=self.me.memory_bytes // self.max_hosted))

    def session_unit_bytes(self, nodes: Iterable[str]) -> int:
        """Like ``share_bytes``, for ``Configure.session_unit_bytes``."""
        listed = self.listed
        units = (
            session_unit_bytes(self.memory_bytes(x)) // listed[x].shares
            for x in nodes
            if x in listed
        )
        return min(units, default=session_unit_bytes(self.me.memory_bytes) // self.max_hosted)

    def max_write_bytes(self, nodes: Iterable[str]) -> int:
        """Return the largest write for which this node and all of ``nodes`` have memory."""
        profiles = [self.me, *(self.members[x] for x in nodes if x in self.members)]
        return min((x.max_write_bytes for x in profiles if x.max_write_bytes), default=0)

    def max_effects_bytes(self, nodes: Iterable[str]) -> int | None:
        """Return the pool of the smallest of ``nodes``, or None unless it is below this node's."""
        limit = self.max_write_bytes(nodes)
        return POOL_PER_REQUEST * limit if limit < self.me.max_write_bytes else None

    # -- leaders

    @property
    def shared_leaders(self) -> tuple[str, ...]:
        # The additional voter during a move would change the leaders of other groups twice.
        replication = self.member_list.replication or None
        return shared_leaders(tuple(voters[:replication] for voters in self.placement))

    def set_leader(self, group: int, leader: str | None) -> None:
        """Record the leader of ``group`` and notify the listeners if it changed."""
        if self.leaders[group] != leader:
            self.leaders[group] = leader
            self.changing = True
            for listener in self._listeners:
                listener(group)

    def on_leader_report(self, group: int, leader: str, term: int) -> None:
        known = self._terms[group]
        if term > known or (term == known and self.leaders[group] is None):
            self._terms[group] = term
            self.set_leader(group, leader)

    def listen(self, listener: Callable[[int], object]) -> None:
        """Register ``listener(group)`` to be called whenever the leader of a group changes."""
        self._listeners.append(listener)
