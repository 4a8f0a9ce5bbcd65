"""The ``CLUSTER`` command: slot ownership for cluster-aware clients.

Every node serves every key, so clients do not need the topology. A client becomes cluster-aware by
sending ``CLUSTER SLOTS``, ``CLUSTER SHARDS``, ``CLUSTER NODES``, ``READONLY`` or ``ASKING``. It
then receives ``MOVED`` when it uses the wrong node.

The leader of a slot's group is reported as the slot's primary (see ``advertised_leader``),
and the group's other nodes are reported as its replicas. During an election, a connected replica
takes the leader's place, and holds or redirects requests. A reply thus always covers all slots:
redis-py merges partial replies of several nodes, and raises an exception if they conflict.
"""

import hashlib
from collections.abc import Sequence
from functools import partial
from itertools import groupby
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
    status = session.backend.service.reporter.status()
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
    layout = ClusterLayout(session.backend, session.tls)
    if not layout.available_slots:
        reason = session.backend.service.not_ready_reason() or "no group has a known leader"
        raise RedisError(f"CLUSTERDOWN {reason}")
    if name == b"NODES":
        return verbatim(layout.nodes().encode(), session.resp3)
    return encode(layout.slots() if name == b"SLOTS" else layout.shards(), session.resp3)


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
    """The topology as clients see it."""

    def __init__(self, backend: Backend, tls: bool) -> None:
        self._tls = tls
        self._status = status = backend.service.reporter.status()
        self._addresses = backend.addresses(tls)
        self._connected = {member.id for member in status.members if member.connected}
        self._nodes: list[list[str]] = []
        """Each group's nodes, primary first."""
        self._available: list[bool] = []
        """Whether each group has a leader, or enough connected replicas to elect one."""
        isolated = backend.service.is_isolated()
        for group, nodes in enumerate(backend.topology.placement[: backend.groups]):
            leader = backend.service.balancer.advertised_leader(group)
            reachable = [name for name in nodes if name in self._connected]
            can_elect = 2 * len(reachable) > len(nodes) and not isolated
            self._available.append(leader is not None or can_elect)
            primary = leader or next(iter(reachable or nodes), None)
            self._nodes.append(self._leader_first(primary, nodes))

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

    def slots(self) -> list[Reply]:
        """Return the reply to ``CLUSTER SLOTS``, merging adjacent ranges with the same nodes."""
        found: list[Reply] = []
        for names, adjacent in groupby(self._status.slot_ranges, lambda x: self._nodes[x[2]]):
            ranges = [*adjacent]
            if names:
                found.append([ranges[0][0], ranges[-1][1], *map(self._node, names)])
        return found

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
                        "health": "online" if name in self._connected else "fail",
                    }
                )
            bounds: list[Reply] = [bound for first, last, _ in ranges for bound in (first, last)]
            found.append({"slots": bounds, "nodes": nodes})
        return found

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
