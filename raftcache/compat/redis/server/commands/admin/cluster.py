"""The ``CLUSTER`` command: slot ownership for cluster-aware clients.

Every node serves every key, so clients do not need the topology. A client becomes cluster-aware by
sending ``CLUSTER SLOTS``, ``CLUSTER SHARDS``, ``CLUSTER NODES``, ``READONLY`` or ``ASKING``. It
then receives ``MOVED`` when it uses the wrong node.

The leader of a slot's group is reported as the slot's primary (see ``advertised_leader``),
and the group's other nodes are reported as its replicas. During an election, a connected replica
takes the leader's place, and holds or redirects requests. A reply thus always covers all slots:
redis-py merges partial replies of several nodes, and raises an exception if they conflict.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from functools import partial
from typing import Final

from raftcache.cluster.status_schema import ClusterStatus
from raftcache.compat.redis.commands.arguments import integer_argument
from raftcache.compat.redis.commands.spec import CommandSpec
from raftcache.compat.redis.server.backend import Backend
from raftcache.compat.redis.server.commands.keyspace import scan as iteration
from raftcache.compat.redis.server.plans import Plan
from raftcache.compat.redis.server.replies import (
    EMPTY,
    RedisError,
    Reply,
    array,
    bulk,
    encode,
    integer,
    verbatim,
)
from raftcache.compat.redis.server.session import Session

_command = partial(CommandSpec, "cluster")

SLOTS: Final = 16384
_STACKEXCHANGE_REDIS: Final = b"SE.Redis"
"""Client name of StackExchange.Redis, which sends ``CLUSTER NODES`` to every server.

If the command succeeds, that library rejects cross-slot commands, and older versions also reject
databases other than 0.
"""


@_command(
    "cluster",
    -2,
    "loading stale",
    subcommands={
        "countkeysinslot": 3,
        "getkeysinslot": 4,
        "info": 2,
        "keyslot": 3,
        "links": 2,
        "myid": 2,
        "nodes": 2,
        "shards": 2,
        "slots": 2,
    },
    any_key={"getkeysinslot": "any"},
    current_acls="getkeysinslot countkeysinslot",
    summary="Describes the nodes and slots of the cluster.",
)
def cluster(session: Session, args: list[bytes]) -> Plan:
    name = args[1].upper()
    status = session.backend.service.status()
    if name == b"KEYSLOT":
        return integer(session.backend.topology.slots.slot_of(args[2]))
    if name == b"MYID":
        return bulk(node_id(status.node).encode())
    if name == b"INFO":
        slots_ok = ClusterLayout(session.backend, session.tls).available_slots
        return verbatim(_info(status, slots_ok).encode(), session.resp3)
    if name in (b"COUNTKEYSINSLOT", b"GETKEYSINSLOT"):
        slot = integer_argument(args[2])
        if not 0 <= slot < SLOTS:
            raise RedisError("ERR Invalid slot")
        if name == b"COUNTKEYSINSLOT":
            return iteration.count_in_slot(session, slot)
        return iteration.keys_in_slot(session, slot, args[3])
    if name == b"LINKS":
        return EMPTY
    if name == b"NODES" and _STACKEXCHANGE_REDIS in session.library + session.name:
        raise RedisError("ERR This instance has cluster support disabled")
    session.cluster_aware = True
    return session.backend.shared(LayoutCache).reply(name, session.resp3, session.tls)


class LayoutCache:
    """Cache of topology replies, which list up to 256 slot ranges."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._replies: dict[tuple[bytes, bool, bool], tuple[object, bytes]] = {}
        """(layout fingerprint, reply) pairs, by subcommand, RESP3 flag and TLS flag."""

    def reply(self, name: bytes, resp3: bool, tls: bool) -> bytes:
        """Return the reply to a topology subcommand, or fail if no group is available."""
        topology = ClusterLayout(self._backend, tls)
        if not topology.available_slots:
            reason = self._backend.service.not_ready_reason() or "no group has a known leader"
            raise RedisError(f"CLUSTERDOWN {reason}")
        fingerprint, cached = self._replies.get((name, resp3, tls), (None, b""))
        if fingerprint != topology.fingerprint:
            if name == b"SLOTS":
                cached = topology.slots()
            elif name == b"SHARDS":
                cached = encode(topology.shards(), resp3)
            else:
                cached = verbatim(topology.nodes().encode(), resp3)
            self._replies[name, resp3, tls] = topology.fingerprint, cached
        return cached


def node_id(name: str) -> str:
    """Return the Redis Cluster ID of a node, which has 40 hexadecimal digits."""
    return hashlib.sha1(name.encode(), usedforsecurity=False).hexdigest()


def _info(status: ClusterStatus, slots_ok: int) -> str:
    fields = {
        "cluster_state": "ok" if status.ready else "fail",
        "cluster_slots_assigned": SLOTS,
        "cluster_slots_ok": slots_ok,
        "cluster_slots_pfail": SLOTS - slots_ok,
        "cluster_slots_fail": 0,
        "cluster_known_nodes": len(status.members),
        "cluster_size": len(status.members),
        "cluster_current_epoch": max((g.term for g in status.groups), default=0),
        "cluster_my_epoch": max((g.term for g in status.groups), default=0),
    }
    return "".join(f"{name}:{value}\r\n" for name, value in fields.items())


class ClusterLayout:
    """The topology as clients see it. Layouts with equal fingerprints give equal replies."""

    def __init__(self, backend: Backend, tls: bool) -> None:
        self._tls = tls
        self._status = status = backend.service.status()
        self._addresses = backend.addresses(tls)
        self._nodes: list[list[str]] = []
        """Each group's nodes, primary first."""
        self._available: list[bool] = []
        """Whether each group has a leader, or enough connected replicas to elect one."""
        isolated = backend.service.is_isolated()
        for group, nodes in enumerate(backend.topology.placement[: backend.groups]):
            leader = backend.service.balancer.advertised_leader(group)
            reachable = [*filter(self._is_connected, nodes)]
            can_elect = 2 * len(reachable) > len(nodes) and not isolated
            self._available.append(leader is not None or can_elect)
            primary = leader or next(iter(reachable or nodes), None)
            self._nodes.append(self._leader_first(primary, nodes))
        connected = [(m.id, m.connected) for m in status.members]
        self.fingerprint = (self._nodes, connected, self._addresses)

    @property
    def available_slots(self) -> int:
        slots = self._status.slot_ranges
        return sum(last + 1 - first for first, last, group in slots if self._available[group])

    def _leader_first(self, leader: str | None, nodes: Sequence[str]) -> list[str]:
        if leader is None:
            return []
        others = [name for name in nodes if name != leader]
        return [name for name in (leader, *others) if name in self._addresses]

    def _node(self, name: str) -> Reply:
        host, port = self._addresses[name]
        return [host, port, node_id(name), []]

    def slots(self) -> bytes:
        """Return the reply to ``CLUSTER SLOTS``."""
        # Encode the nodes once per group rather than once per range.
        nodes = [b"".join(encode(self._node(n), False) for n in names) for names in self._nodes]
        ranges: list[tuple[int, int, bytes]] = []
        for first, last, group in self._status.slot_ranges:
            if ranges and ranges[-1][2] == nodes[group]:
                ranges[-1] = (ranges[-1][0], last, nodes[group])
            else:
                ranges.append((first, last, nodes[group]))
        lengths = {nodes[group]: 2 + len(names) for group, names in enumerate(self._nodes)}
        return array(
            b"*%d\r\n:%d\r\n:%d\r\n%b" % (lengths[each], first, last, each)
            for first, last, each in ranges
            if each
        )

    def shards(self) -> list[Reply]:
        """Return the reply to ``CLUSTER SHARDS``, with one shard per group."""
        found: list[Reply] = []
        for group, names in enumerate(self._nodes):
            ranges = [r for r in self._status.slot_ranges if r[2] == group]
            nodes: list[Reply] = []
            for index, name in enumerate(names):
                host, port = self._addresses[name]
                nodes.append(
                    {
                        "id": node_id(name),
                        "port": port,
                        **({"tls-port": port} if self._tls else {}),
                        "ip": host,
                        "endpoint": host,
                        "role": "replica" if index else "master",
                        "replication-offset": 0,
                        "health": "online" if self._is_connected(name) else "fail",
                    }
                )
            bounds: list[Reply] = [bound for first, last, _ in ranges for bound in (first, last)]
            found.append({"slots": bounds, "nodes": nodes})
        return found

    def _is_connected(self, name: str) -> bool:
        return any(m.id == name and m.connected for m in self._status.members)

    def nodes(self) -> str:
        """Return the text of ``CLUSTER NODES``."""
        lines = []
        for member in self._status.members:
            if member.id not in self._addresses:
                continue
            host, port = self._addresses[member.id]
            flags = "myself,master" if member.self else "master"
            ranges = [
                f"{first}-{last}" if first < last else f"{first}"
                for first, last, group in self._status.slot_ranges
                if self._nodes[group][:1] == [member.id]
            ]
            link = "connected" if member.connected else "disconnected"
            fields = [node_id(member.id), f"{host}:{port}@{port}", flags, "-", "0", "0", "0", link]
            lines.append(" ".join([*fields, *ranges]) + "\n")
        return "".join(lines)
