"""``CLUSTER``: where slots are led, for clients that route by themselves.

Every node serves every key, so a client that never asks is served as well. One that has asked
(``CLUSTER SLOTS``, ``SHARDS`` or ``NODES``, ``READONLY``, ``ASKING``) is cluster-aware, and gets
``MOVED`` when it asks the wrong node. The primary of a slot is its group's
``Service.advertised_leader``; the group's other nodes are its replicas.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from functools import partial
from typing import Final

from raftcache.cache.commands.arguments import integer_argument
from raftcache.cluster.service import ClusterStatus, Service
from raftcache.server.resp.backend import Backend
from raftcache.server.resp.commands.keyspace import scan as iteration
from raftcache.server.resp.plans import Plan
from raftcache.server.resp.replies import (
    EMPTY,
    RedisError,
    Reply,
    array,
    bulk,
    encode,
    integer,
    verbatim,
)
from raftcache.server.resp.session import Session
from raftcache.server.resp.table import declare

_command = partial(declare, "cluster")

SLOTS: Final = 16384
_ALWAYS_ASKS: Final = b"SE.Redis"
"""StackExchange.Redis asks every server for its ``CLUSTER NODES``. When there are some, it refuses
keys of several slots, and older versions refuse databases."""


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
)
def cluster(session: Session, args: list[bytes]) -> Plan:
    name = args[1].upper()
    status = session.backend.service.status()
    if name == b"KEYSLOT":
        return integer(session.backend.topology.slots.slot_of(args[2]))
    if name == b"MYID":
        return bulk(node_id(status.node).encode())
    if name == b"INFO":
        led = Layout(session.backend, session.tls).led_slots
        return verbatim(_info(status, led).encode(), session.resp3)
    if name in (b"COUNTKEYSINSLOT", b"GETKEYSINSLOT"):
        slot = integer_argument(args[2])
        if not 0 <= slot < SLOTS:
            raise RedisError("ERR Invalid slot")
        if name == b"COUNTKEYSINSLOT":
            return iteration.count_in_slot(session, slot)
        return iteration.keys_in_slot(session, slot, args[3])
    if name == b"LINKS":
        return EMPTY
    if name == b"NODES" and _ALWAYS_ASKS in session.library + session.name:
        raise RedisError("ERR This instance has cluster support disabled")
    session.cluster_aware = True
    return session.backend.shared(Layouts).reply(name, session.resp3, session.tls)


class Layouts:
    """Replies about the whole cluster, kept while its topology stays the same: there are some ten
    thousand ranges of slots, and every client of a cluster asks for them."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._replies: dict[tuple[bytes, bool, bool], tuple[object, bytes]] = {}
        """Each with the fingerprint of the layout that it describes."""

    def reply(self, name: bytes, resp3: bool, tls: bool) -> bytes:
        """``CLUSTER SLOTS``, ``SHARDS`` or ``NODES``. ``RedisError``: this node knows no leader, so
        that another one should be asked."""
        topology = Layout(self._backend, tls)
        if not topology.led_slots:
            reason = self._backend.service.not_ready() or "no group has a known leader"
            raise RedisError(f"CLUSTERDOWN {reason}")
        fingerprint, known = self._replies.get((name, resp3, tls), (None, b""))
        if fingerprint != topology.fingerprint:
            if name == b"SLOTS":
                known = topology.slots()
            elif name == b"SHARDS":
                known = encode(topology.shards(), resp3)
            else:
                known = verbatim(topology.nodes().encode(), resp3)
            self._replies[name, resp3, tls] = topology.fingerprint, known
        return known


def node_id(name: str) -> str:
    """The id of a node as Redis has it: forty hexadecimal digits."""
    return hashlib.sha1(name.encode(), usedforsecurity=False).hexdigest()


def _info(status: ClusterStatus, led: int) -> str:
    """``led``: slots whose leader is known."""
    fields = {
        "cluster_state": "ok" if status.ready else "fail",
        "cluster_slots_assigned": SLOTS,
        "cluster_slots_ok": led,
        "cluster_slots_pfail": SLOTS - led,
        "cluster_slots_fail": 0,
        "cluster_known_nodes": len(status.members),
        "cluster_size": len(status.members),
        "cluster_current_epoch": max((g.term for g in status.groups), default=0),
        "cluster_my_epoch": max((g.term for g in status.groups), default=0),
    }
    return "".join(f"{name}:{value}\r\n" for name, value in fields.items())


class Layout:
    """The cluster as clients see it, without nodes that have no Redis address. ``fingerprint``:
    equal for topologies with the same replies."""

    def __init__(self, backend: Backend, tls: bool) -> None:
        self._tls = tls
        self._status = status = backend.service.status()
        self._addresses, self._placement = backend.addresses(tls), backend.topology.placement
        self._nodes = [
            self._ordered(self._advertised(backend.service, group), nodes)
            for group, nodes in enumerate(backend.topology.placement)
        ]
        """The nodes of each group, the advertised leader first; none while the group has no
        leader."""
        connected = [(m.id, m.connected) for m in status.members]
        self.fingerprint = (self._nodes, connected, self._addresses)

    def _advertised(self, service: Service, group: int) -> str | None:
        leader = service.advertised_leader(group)
        hosted = {g.id for g in self._status.groups}
        if leader is None and self._status.ready and group not in hosted:
            # No client has asked this node for the group yet, which has no replica here. Any of its
            # nodes will do: it redirects clients.
            return next(filter(self._up, self._placement[group]), None)
        return leader

    @property
    def led_slots(self) -> int:
        """Number of slots with a known leader."""
        slots = self._status.slot_ranges
        return sum(last + 1 - first for first, last, group in slots if self._nodes[group])

    def _ordered(self, leader: str | None, nodes: Sequence[str]) -> list[str]:
        if leader is None:
            return []
        others = [name for name in nodes if name != leader]
        return [name for name in (leader, *others) if name in self._addresses]

    def _node(self, name: str) -> Reply:
        host, port = self._addresses[name]
        return [host, port, node_id(name), []]

    def slots(self) -> bytes:
        """``CLUSTER SLOTS``."""
        # Once for each group, not for each range.
        nodes = [b"".join(encode(self._node(n), False) for n in names) for names in self._nodes]
        ranges: list[tuple[int, int, bytes]] = []
        for first, last, group in self._status.slot_ranges:
            if ranges and ranges[-1][2] == nodes[group]:
                ranges[-1] = (ranges[-1][0], last, nodes[group])
            else:
                ranges.append((first, last, nodes[group]))
        heads = {nodes[group]: 2 + len(names) for group, names in enumerate(self._nodes)}
        return array(
            b"*%d\r\n:%d\r\n:%d\r\n%b" % (heads[each], first, last, each)
            for first, last, each in ranges
            if each
        )

    def shards(self) -> list[Reply]:
        """``CLUSTER SHARDS``: one for each group."""
        found: list[Reply] = []
        for group, names in enumerate(self._nodes):
            ranges = [r for r in self._status.slot_ranges if r[2] == group]
            nodes: list[Reply] = []
            for place, name in enumerate(names):
                host, port = self._addresses[name]
                nodes.append(
                    {
                        "id": node_id(name),
                        "port": port,
                        **({"tls-port": port} if self._tls else {}),
                        "ip": host,
                        "endpoint": host,
                        "role": "replica" if place else "master",
                        "replication-offset": 0,
                        "health": "online" if self._up(name) else "fail",
                    }
                )
            bounds: list[Reply] = [bound for first, last, _ in ranges for bound in (first, last)]
            found.append({"slots": bounds, "nodes": nodes})
        return found

    def _up(self, name: str) -> bool:
        return any(m.id == name and m.connected for m in self._status.members)

    def nodes(self) -> str:
        """``CLUSTER NODES``."""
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
