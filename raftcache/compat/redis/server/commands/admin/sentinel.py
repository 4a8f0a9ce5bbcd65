"""Redis Sentinel emulation, which gives failover to clients that use a single server.

Every node also acts as a Sentinel, and a healthy node reports itself as the master of any service
name. When that node fails, the client queries the next Sentinel in its list. A node that cannot
serve requests reports another node as the master. It publishes no failover events, because it may
itself be partitioned from the cluster. A slow node is replaced like a failed one, but keeps the
role ``master``, because it still serves the clients that stay.

See https://redis.io/docs/latest/develop/reference/sentinel-clients/.
"""

import re
from collections.abc import Sequence
from functools import partial
from typing import Final

from raftcache.cache.ops import Count, Result, Status
from raftcache.cluster.messages import Publication
from raftcache.cluster.request_context import RequestContext
from raftcache.cluster.service import submit_to_arcs
from raftcache.compat.redis.commands.spec import CONNECTION, CommandSpec
from raftcache.compat.redis.server.backend import Backend
from raftcache.compat.redis.server.commands.admin.cluster import node_id
from raftcache.compat.redis.server.plans import Plan
from raftcache.compat.redis.server.replies import (
    NULL_ARRAY,
    RedisError,
    array,
    bulk,
    encode,
    mapping,
    simple,
)
from raftcache.compat.redis.server.session import Session

_command = partial(CommandSpec, "sentinel")

DEFAULT_NAME: Final = "mymaster"
"""Default service name in ``SENTINEL MASTERS``, as used in most examples."""
SWITCH_MASTER: Final = b"+switch-master"
EVENT_CHANNELS: Final = frozenset(
    b"""
    +switch-master switch-master +reset-master +redirect-to-master +monitor -monitor +set +reboot
    +sdown -sdown +odown -odown +tilt -tilt +role-change -role-change +slave +replica
    +sentinel -dup-sentinel +sentinel-address-switch +sentinel-address-update
    +sentinel-invalid-addr +new-epoch +vote-for-leader +config-update-from +try-failover
    +elected-leader +selected-slave +promoted-slave +convert-to-slave +fix-slave-config
    +slave-reconf-sent +slave-reconf-sent-be -slave-reconf-sent-timeout +slave-reconf-inprog
    +slave-reconf-done +replica-reconf-done +failover-detected +failover-state-select-slave
    +failover-state-send-slaveof-noone +failover-state-wait-promotion +failover-state-reconf-slaves
    +failover-end +failover-end-for-timeout failover-end failover-end-for-timeout
    -failover-abort-not-elected -failover-abort-no-good-slave -failover-abort-slave-timeout
    """.split()
)
"""Sentinel's event channels, including the alternative spellings that client libraries use.

A node publishes only ``+switch-master``. Clients may not publish on any of these channels, because
client libraries trust the messages on all of them.
"""
CHECK_INTERVAL_S: Final = 0.5
"""Interval between checks for failed nodes, while any client subscribes to failover events."""
_NAME: Final = re.compile(r"[A-Za-z0-9._-]{1,200}")
"""Valid service names. Spaces are excluded because they separate the fields of an event."""
_NO_SUCH_MASTER: Final = "ERR No such master with that name"


class FailoverAnnouncer:
    """Publisher of ``+switch-master`` events, which name a failed node and its replacement.

    To a partitioned node, all other nodes appear to have failed. A peer's failure is therefore
    announced only if both of these conditions hold:

    - The peer was disconnected or slow at two consecutive checks, and this node was ready at both.
    - After the second check, this node has reached a majority of some group. Others may be lost.
    """

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._subscriptions = backend.redis.channels.subscriptions
        self._known: frozenset[str] = frozenset()
        """Nodes that were seen usable and whose failure has not been announced."""
        self._missed: frozenset[str] = frozenset()
        """Known nodes that were not usable at the previous check.

        It is empty if this node was not ready, because it may itself have been partitioned.
        """
        self._running = False

    def names(self) -> list[str]:
        """Return the known names, because some clients look for theirs in ``SENTINEL MASTERS``."""
        service = self._backend.service
        known = {DEFAULT_NAME: None, service.reporter.status().cluster: None}
        return [*known, *(name for name in self._backend.redis.names if name not in known)]

    def start(self) -> None:
        """Start checking for failed nodes. Checking stops when there are no more subscribers."""
        if not self._running:
            self._running = True
            self._known = self._usable_nodes()
            self._missed = frozenset()
            self._backend.call_later(CHECK_INTERVAL_S, self._check_nodes)

    def _usable_nodes(self) -> frozenset[str]:
        is_avoided = self._backend.service.balancer.preferred.is_avoided
        return frozenset(x for x in _connected_nodes(self._backend) if not is_avoided(x))

    def _check_nodes(self) -> None:
        self._running = self._subscriptions.receivers(Publication(SWITCH_MASTER, b"")) > 0
        if not self._running:
            return
        self._backend.call_later(CHECK_INTERVAL_S, self._check_nodes)
        service = self._backend.service
        usable = self._usable_nodes()
        self._known |= usable
        missed = self._known - usable
        previous = self._missed
        self._missed = missed if service.not_ready_reason() is None else frozenset()
        if failed := self._missed & previous:
            arcs = service.topology.slots.arcs
            context = RequestContext(service.now() + self._backend.limits.default_timeout)
            submit_to_arcs(service, context, Count(), arcs, partial(self._on_quorum_check, failed))

    def _on_quorum_check(self, failed: frozenset[str], results: Sequence[Result]) -> None:
        """Announce the failures, unless the reads show that this node is isolated."""
        if any(result.status is Status.OK for result in results):
            for tls in (False, True):
                self._announce(failed & self._known, tls)
            self._known -= failed

    def _announce(self, failed: frozenset[str], tls: bool) -> None:
        """Publish ``+switch-master`` to either the TLS or the plaintext subscribers."""
        found = master(self._backend, tls)
        addresses = self._backend.addresses(tls)
        if found is None:
            return
        subscribers = {each.subscriber for each in self._backend.sessions() if each.tls == tls}
        for node in sorted(failed & addresses.keys()):
            for name in self.names():
                host, port = addresses[node]
                _, new_host, new_port = found
                text = f"{name} {host} {port} {new_host} {new_port}".encode()
                self._subscriptions.deliver([Publication(SWITCH_MASTER, text)], only=subscribers)


def _connected_nodes(backend: Backend) -> frozenset[str]:
    return frozenset(x.id for x in backend.service.reporter.status().members if x.connected)


def master(backend: Backend, tls: bool) -> tuple[str, str, int] | None:
    """Return the name, host and port of the best node for clients, preferably this one."""
    service = backend.service
    addresses = backend.addresses(tls)
    preferred = service.balancer.preferred
    own = service.name
    is_ready = service.not_ready_reason() is None
    if is_ready and own in addresses and not preferred.is_avoided(own):
        return own, *addresses[own]
    names = (x for x in _connected_nodes(backend) if x in addresses and (is_ready or x != own))
    best = min(
        names, key=lambda x: (not preferred.ready(x), preferred.is_avoided(x), x), default=None
    )
    return None if best is None else (best, *addresses[best])


def role(session: Session) -> tuple[str, str, int]:
    """Return this node's Redis role, and the host and port of its master, if any.

    A partitioned node reports ``slave``, so that clients and proxies write elsewhere.
    """
    if not session.backend.service.is_isolated():
        return "master", "", 0
    _, host, port = master(session.backend, session.tls) or ("", "", 0)
    return "slave", host, port


def _describe_instance(
    session: Session, name: str, found: tuple[str, str, int], flags: str
) -> bytes:
    addresses = session.backend.addresses(session.tls)
    node, host, port = found
    fields: dict[str, str | int] = {
        "name": name,
        "ip": host,
        "port": port,
        "runid": node_id(node),
        "flags": flags,
        "link-pending-commands": 0,
        "link-refcount": 1,
        "last-ping-sent": 0,
        "last-ok-ping-reply": 0,
        "last-ping-reply": 0,
        "down-after-milliseconds": 1000,
        "info-refresh": 0,
        "role-reported": "master",
        "role-reported-time": 0,
        "config-epoch": 0,
        "num-slaves": 0,
        "num-other-sentinels": len(addresses) - 1,
        "quorum": len(addresses) // 2 + 1,
        "failover-timeout": 1000,
        "parallel-syncs": 1,
    }
    return mapping({key: bulk(str(x).encode()) for key, x in fields.items()}, session.resp3)


@_command(
    "sentinel",
    -2,
    CONNECTION,
    secret_at=3,
    subcommands={
        "masters": 2,
        "master": 3,
        "get-master-addr-by-name": 3,
        "sentinels": 3,
        "replicas": 3,
        "slaves": 3,
        "ckquorum": 3,
        "myid": 2,
    },
    summary="Describes the cluster to Sentinel clients.",
)
def sentinel(session: Session, args: list[bytes]) -> Plan:
    backend = session.backend
    subcommand = args[1].upper()
    name = args[2].decode(errors="replace") if len(args) > 2 else DEFAULT_NAME
    found = master(backend, session.tls)
    addresses = backend.addresses(session.tls)
    if len(args) > 2:
        if not _NAME.fullmatch(name):
            if subcommand == b"GET-MASTER-ADDR-BY-NAME":
                return NULL_ARRAY[session.resp3]
            raise RedisError(_NO_SUCH_MASTER)
        backend.redis.names.add(name, session.user.name, f"{backend.run_id}:{session.client_id}")
    match subcommand:
        case b"GET-MASTER-ADDR-BY-NAME":
            if found is None:
                return NULL_ARRAY[session.resp3]
            return encode([found[1].encode(), str(found[2]).encode()], session.resp3)
        case b"MASTERS":
            names = [] if found is None else backend.shared(FailoverAnnouncer).names()
            return array(
                [_describe_instance(session, each, found, "master") for each in names if found]
            )
        case b"MASTER":
            if found is None:
                raise RedisError(_NO_SUCH_MASTER)
            return _describe_instance(session, name, found, "master")
        case b"SENTINELS":
            others = [
                (x, *address) for x, address in addresses.items() if x != backend.service.name
            ]
            return array(_describe_instance(session, node_id(x[0]), x, "sentinel") for x in others)
        case b"CKQUORUM":
            usable = len(_connected_nodes(backend) | {backend.service.name})
            if found is None or usable <= len(addresses) // 2 or backend.service.is_isolated():
                raise RedisError("NOQUORUM This node cannot reach a majority of the cluster")
            verdict = "Quorum and failover authorization can be reached"
            return simple(f"OK {usable} usable Sentinels. {verdict}")
        case b"MYID":
            return bulk(node_id(backend.service.name).encode())
    return array([])  # every node is a master, so there are no replicas
