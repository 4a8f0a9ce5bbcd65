"""raftcache under test, running as ordinary ``raftcache serve`` processes.

``--system local`` connects the nodes through the fault proxy on loopback. ``--system netns`` puts
each node in its own network namespace, which requires root.

Spare nodes are added by membership faults. Each has its own ``address`` setting and lists all
lower-numbered nodes in ``members``. Of any two nodes, at least one is therefore configured with the
other's address, so a node that starts without data always gets in contact with the cluster.
"""

import asyncio
import json
import os
import random
import secrets
import ssl
import subprocess
import sys
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from cachetools import LRUCache

from jepsen_like.clients import python_client
from jepsen_like.clients.connection import REQUEST_TIMEOUT_S, TlsAddress
from jepsen_like.clients.http_client import HttpClient, VersionCache
from jepsen_like.clients.keys import KeyKind
from jepsen_like.clients.protocols import PROTOCOLS
from jepsen_like.clients.target import OPERATIONS, Client, OutcomeUnknown, Rejected
from jepsen_like.clients.workloads import PYTHON
from jepsen_like.live.system import (
    ANY_NODE,
    FEATURES,
    FaultKind,
    MembershipView,
    Network,
    StartError,
    SystemOptions,
)
from jepsen_like.live.systems.machine_faults import MachineFaults
from jepsen_like.live.systems.namespaces import NamespaceNetwork
from jepsen_like.live.systems.processes import PROCESS_FAULTS, ProcessSystem, node_names
from jepsen_like.live.systems.proxy import ProxyNetwork
from raftcache import AsyncClient
from raftcache.cluster.placement import place_groups
from raftcache.cluster.slots import SlotMap
from raftcache.common.units import parse_duration_ms
from raftcache.config.settings import ENV_PREFIX, Settings
from raftcache.raft import messages as wire
from raftcache.runtime import tls
from raftcache.runtime.cluster_version import CLUSTER_VERSION
from raftcache.testing.local_cluster import serve_command, settings_toml, write_private
from raftcache.tools.ca import CaDirectory

STATUS_TIMEOUT_S: Final = 0.5
MAX_MEMORY: Final = "512mb"
"""The nodes share a cgroup, whose whole limit each would take by default."""
SMALL_MEMORY: Final = {
    "max_memory": "96mb",
    "no_evict_prefixes": KeyKind.PROTECTED.prefix,
}
"""Settings for eviction tests, in which about 1,000 large values fill one group.

Several minutes of idempotency keys still fit, and the other groups need only the minimum budget.
"""
READONLY_MS: Final = (20, 100, 1000)
"""Values of ``readonly_staleness``, of which each run picks one."""
TIMEOUT: Final = f"{REQUEST_TIMEOUT_S:g}s"
DEAD_NODE_TIMEOUT: Final = "4s"
"""Shorter than many partitions and crashes, so that the cluster declares nodes dead."""


class RaftcacheSystem(ProcessSystem):
    """raftcache as local processes: an ``Elastic``, ``Upgradable`` and ``Featured`` system."""

    name = "raftcache"
    services = ("peer", *PROTOCOLS)
    operations = frozenset(OPERATIONS)
    protocols = tuple(PROTOCOLS)
    ttl_slack_ms = 2.0
    """Tolerance for the millisecond resolution of the nodes' clocks."""
    ttl_drift = 0.1
    """Tolerance for clock drift: the default of the ``max_clock_drift`` setting."""

    def __init__(self, options: SystemOptions, network: Network) -> None:
        nodes = node_names(options.nodes + options.spares)
        machine = MachineFaults(nodes, durable=options.durable, small_disks=options.small_disks)
        super().__init__(options.nodes, network, machine, options.spares)
        self.initial_members = self.nodes
        self._bootstrapped = False
        self.groups = options.groups or (4 if options.nodes <= 3 else 8)
        self._replication = int(options.settings.get("replication", min(3, options.nodes)))
        self._durable = options.durable
        # One group is filled until it evicts, so non-evictable keys need a second group.
        self._small_memory = options.small_memory and self.groups > 1
        staleness = random.Random(f"run/{options.seed}/readonly").choice(READONLY_MS)
        readonly = options.settings.get("readonly_staleness", f"{staleness}ms")
        replacement = {"dead_node_timeout": DEAD_NODE_TIMEOUT} if options.spares else {}
        self._extra_settings = {**replacement, **options.settings, "readonly_staleness": readonly}
        self._python_clients: dict[str, python_client.PythonClient] = {}
        if options.old_release is None:  # an older release may not have the setting
            self.operations |= {PYTHON, FEATURES}
            self._extra_settings.setdefault("near_cache_prefixes", KeyKind.NEAR.prefix)
        self.staleness_ms = {"http": (10, 100, 1000), "resp": (parse_duration_ms(readonly),)}
        self._slots = SlotMap(self.groups)
        self._tls = options.tls
        self._certs: CaDirectory | None = None
        self._context: ssl.SSLContext | None = None
        self._versions = VersionCache()
        self._status_clients: dict[str, HttpClient] = {}
        self._last_leaders: dict[int, str] = {}
        self.replicas = tuple(
            tuple(nodes) for nodes in place_groups(self.groups, self.nodes, self._replication)
        )
        self.tolerated_losses = (self._replication - 1) // 2
        self._old_release = options.old_release
        self.old_release_nodes = set() if self._old_release is None else {*self.machines}
        self.bumps_cluster_version = (
            self._old_release is not None
            and cluster_version_of(self._old_release) != CLUSTER_VERSION
        )
        if self.bumps_cluster_version and options.spares:
            raise StartError(
                "membership faults cannot be combined with an upgrade that changes the cluster"
                " version, because the version could increase while a member is absent"
            )
        extra_faults = {FaultKind.TRANSFER}
        extra_faults |= {FaultKind.PRESSURE} if self._small_memory else set()
        extra_faults |= {FaultKind.MEMBERS} if options.spares else set()
        extra_faults |= {FaultKind.UPGRADE} if self._old_release is not None else set()
        faults = PROCESS_FAULTS | extra_faults | network.faults | machine.faults
        self.faults = faults if options.durable else faults - {FaultKind.WIPE}

    async def prepare(self) -> None:
        """Write each node's configuration file."""
        secret = secrets.token_urlsafe(32)
        if self._tls:
            self._create_ca()
        for node in self.machines:
            storage: dict[str, object] = {"memory": True}
            if self._durable:
                storage = {"data_dir": str(self.data_dir(node))}
            settings: dict[str, object] = {
                "node": node,
                **storage,
                "groups": self.groups,
                "replication": self._replication,
                "secret": secret,
                **{
                    f"{service}_bind": format_address(self.network.listen(node, service))
                    for service in self.services
                },
                # Disable authentication: the nodes are private, and it would slow the clients.
                "allow_unauthenticated": True,
                "log_format": "json",
                **self._tls_settings(node),
            }
            if node not in self.initial_members:
                settings["address"] = "/".join(self._member(ANY_NODE, node)[1:])
                settings["groups"] = 2 * len(self.machines) // 3
            settings |= self.settings_for_test(node)
            members = [self._member(node, other) for other in self._seeds(node)]
            write_private(self.directory / f"{node}.toml", settings_toml(settings, members))

    def settings_for_test(self, node: str) -> dict[str, object]:
        """Return the settings in which the behavior of ``node`` differs from the default."""
        del node
        return {
            "default_timeout": TIMEOUT,
            "max_memory": MAX_MEMORY,
            **(SMALL_MEMORY if self._small_memory else {}),
            **self._extra_settings,
        }

    def _create_ca(self) -> None:
        self._certs = certs = CaDirectory(self.directory / "certs")
        certs.init()
        cert, key = (file.read_bytes() for file in certs.issue("client", node=False))
        self._context = tls.context(server=False, cert=cert, key=key, ca=certs.ca.read_bytes())

    def _tls_settings(self, node: str) -> dict[str, object]:
        """Issue a certificate for ``node`` and return its TLS settings, if TLS is enabled."""
        if self._certs is None:
            return {}
        hosts = [self.network.client(node, service)[0] for service in PROTOCOLS]
        cert, key = self._certs.issue(node, node=True, hosts=hosts)
        files = {"tls_cert_file": cert, "tls_key_file": key, "tls_ca_file": self._certs.ca}
        return {name: str(file) for name, file in files.items()} | {"tls_auth_clients": "optional"}

    def address(self, node: str, protocol: str) -> tuple[str, int]:
        return TlsAddress.of(self.network.client(node, protocol), self._context)

    def duration_setting(self, name: str) -> float:
        if name in self._extra_settings:
            return parse_duration_ms(self._extra_settings[name]) / 1000
        return float(Settings.model_fields[name].default)

    def addresses(self) -> Mapping[str, str]:
        """Return the node addresses and, with TLS, the client certificate files."""
        found = dict(super().addresses())
        if self._certs is not None:
            found["RAFTCACHE_URLS"] = found["RAFTCACHE_URLS"].replace("http:", "https:")
            found |= self._certs.client_environment("client")
        return found

    def _seeds(self, node: str) -> tuple[str, ...]:
        """Return the ``members`` of ``node``: the initial members and lower-numbered spares."""
        return self.machines[: max(len(self.initial_members), self.machines.index(node))]

    def _member(self, node: str, other: str) -> tuple[str, ...]:
        """Return the entry for ``other`` in the ``members`` setting of ``node``."""
        peer = self.network.reach(node, other, "peer")
        clients = [format_address(self.network.client(other, service)) for service in PROTOCOLS]
        return (other, format_address(peer), *clients)

    def commands(self, node: str) -> Sequence[Sequence[str]]:
        return [serve_command(self.directory / f"{node}.toml")]

    def environment(self, node: str) -> Mapping[str, str]:
        """Return overrides that clear inherited settings and select the node's release."""
        variables = {name: "" for name in os.environ if name.startswith(ENV_PREFIX)}
        # Cache bytecode, so that nodes restart quickly.
        variables["PYTHONDONTWRITEBYTECODE"] = ""
        if node in self.old_release_nodes:
            variables["PYTHONPATH"] = str(self._old_release)
        return variables

    async def is_serving(self, node: str) -> bool:
        """Return whether ``/readyz`` succeeds, bootstrapping the cluster first if necessary."""
        if not self._bootstrapped:
            response = await self._request(node, "POST", "/v1/cluster/bootstrap?timeout=300ms")
            self._bootstrapped = response is not None and response[0] == 200
        response = await self._request(node, "GET", "/readyz")
        return response is not None and response[0] == 200

    async def stop(self) -> None:
        await self._close_clients()
        await super().stop()

    async def _close_clients(self) -> None:
        for client in self._status_clients.values():
            await client.close()
        for shared in self._python_clients.values():
            await shared.library.close()

    @property
    def near_cache_hits(self) -> int:
        return sum(client.near_cache_hits for client in self._python_clients.values())

    def supports(self, protocol: str, op: str) -> bool:
        if protocol == PYTHON:
            return op not in python_client.UNSUPPORTED
        return op not in PROTOCOLS[protocol].unsupported

    def connect(self, node: str, protocol: str) -> Client:
        """Return a client. Workers share one Python client per node, which can fail over."""
        if protocol == PYTHON:
            if node not in self._python_clients:
                scheme = "http" if self._context is None else "https"
                addresses = (self.network.client(x, "http") for x in (node, *self.nodes))
                urls = [f"{scheme}://{format_address(address)}" for address in addresses]
                library = AsyncClient(
                    urls, timeout=python_client.TIMEOUT_S, tls=self._context, near=LRUCache(100)
                )
                self._python_clients[node] = python_client.PythonClient(library)
            return self._python_clients[node]
        return PROTOCOLS[protocol].client(self.address(node, protocol), self._versions)

    def evicts(self, key: str) -> bool:
        """Return whether ``key`` may be evicted. Eviction tests fill only the last group."""
        return self._small_memory and self._slots.group_of(key.encode()) == self.groups - 1

    async def leaders(self) -> list[str]:
        """Query every node, because an isolated one does not know its successor."""
        claims = sorted(
            (group["term"], group["id"], status["node"])
            for status in await asyncio.gather(*map(self.status_of, self.nodes))
            if status is not None
            for group in status["groups"]
            if group["role"] == "leader"
        )
        self._last_leaders |= {group: node for _, group, node in claims}
        leader_counts = Counter(self._last_leaders.values())
        return [node for node, _ in leader_counts.most_common() if node in self.nodes]

    async def status(self) -> dict[str, Any] | None:
        """Return ``GET /v1/cluster`` from the first node that serves it, or None."""
        for node in self.nodes:
            if (status := await self.status_of(node)) is not None:
                return status
        return None

    async def status_of(self, node: str) -> dict[str, Any] | None:
        response = await self._request(node, "GET", "/v1/cluster")
        return json.loads(response[1]) if response and response[0] == 200 else None

    async def views(self) -> list[MembershipView]:
        statuses = await asyncio.gather(*map(self.status_of, self.nodes))
        ready = [status for status in statuses if status and status["ready"]]
        if ready:
            self.replicas = tuple(tuple(group["replicas"]) for group in ready[0]["placement"])
        return [parse_view(status, self._replication) for status in ready]

    async def remove(self, node: str) -> str | None:
        """Send the removal to each node until one accepts. Return the last error, or None."""
        error = "no node is reachable"
        for recipient in self.nodes:
            target = f"/v1/cluster/members/{node}?timeout=400ms"
            if (response := await self._request(recipient, "DELETE", target)) is not None:
                if response[0] == 202:
                    return None
                error = json.loads(response[1])["detail"]
        return error

    async def transfer(self, group: int, target: str | None) -> None:
        """Send the leadership transfer request to each node until one accepts it."""
        path = f"/v1/cluster/groups/{group % len(self.replicas)}/transfer"
        query = f"?timeout=300ms{'' if target is None else f'&to={target}'}"
        for node in self.nodes:
            response = await self._request(node, "POST", path + query)
            if response is not None and response[0] in (204, 404):
                return

    async def _request(self, node: str, method: str, target: str) -> tuple[int, bytes] | None:
        """Send a request and return the status and body, or None if there is no response."""
        if not self.running(node) or node in self._paused:
            return None
        # Remove the client while it is in use: a connection handles one request at a time.
        client = self._status_clients.pop(node, None)
        if client is None:
            client = HttpClient(self.address(node, "http"), self._versions)
        try:
            response = await client.request(method, target, STATUS_TIMEOUT_S)
        except Rejected, OutcomeUnknown:
            return None
        finally:
            if self._status_clients.setdefault(node, client) is not client:
                await client.close()
        return response.status, response.body


def parse_view(status: Mapping[str, Any], replication: int) -> MembershipView:
    move = status["move"]
    groups = status["placement"]
    rebalance_blocked_reason = status["rebalance_blocked_reason"]
    unfinished = [
        rebalance_blocked_reason,
        move and f"a replica of group {move['group']} is being moved",
        (split := status["split"]) and split["due"] and "a group is splitting",
    ]
    for number, group in enumerate(groups):
        if len(group["replicas"]) != replication or group["leader"] is None:
            nodes = " ".join(group["replicas"])
            unfinished.append(
                f"group {number} needs {replication} replicas and a leader, but has replicas on"
                f" {nodes} and leader {group['leader']}"
            )
    busy = [groups[0]["leader"], move["leader"], move["target"], move["source"]] if move else []
    return MembershipView(
        members=tuple(member["id"] for member in status["members"]),
        leaving=tuple(member["id"] for member in status["members"] if member["leaving"]),
        busy=tuple(filter(None, busy)),
        unfinished=next(filter(None, unfinished), None),
    )


def cluster_version_of(checkout: Path) -> int:
    """Return the cluster version of the release in ``checkout``, or raise ``StartError``."""
    module_path = checkout / "raftcache" / "runtime" / "cluster_version.py"
    if not module_path.is_file():
        raise StartError(
            f"--upgrade-from: {module_path} does not exist; specify a raftcache checkout"
        )
    code = "from raftcache.runtime.cluster_version import CLUSTER_VERSION as v; print(v)"
    result = subprocess.run(
        [sys.executable, "-c", code], cwd=checkout, capture_output=True, text=True, check=False
    )
    if result.returncode != 0:
        raise StartError(f"--upgrade-from: {result.stderr}")
    return int(result.stdout)


def identify_sender(data: bytes) -> str | None:
    """Return the sender of a peer handshake, or None if its first frame is incomplete."""
    end = wire.LENGTH_BYTES + int.from_bytes(data[: wire.LENGTH_BYTES], "little")
    return None if len(data) < end else wire.decode_hello(data[wire.LENGTH_BYTES : end]).sender


def format_address(address: tuple[str, int]) -> str:
    return f"{address[0]}:{address[1]}"


def local(options: SystemOptions) -> RaftcacheSystem:
    return RaftcacheSystem(
        options, ProxyNetwork(options.seed, identify_sender if options.spares else None)
    )


def netns(options: SystemOptions) -> RaftcacheSystem:
    return RaftcacheSystem(options, NamespaceNetwork())
