"""raftcache under test: ``raftcache serve`` processes as a user starts them.

``--system local`` connects them on loopback by the fault proxy, ``--system netns`` puts each into a
network namespace of its own, which needs root.
"""

from __future__ import annotations

import json
import os
import random
import secrets
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, Final

from jepsen_like.clients.http_client import HttpClient, Versions
from jepsen_like.clients.keys import Kind
from jepsen_like.clients.protocols import PROTOCOLS
from jepsen_like.clients.target import OPERATIONS, Client, Refused, Unknown
from jepsen_like.live.system import FaultKind, Network, Options
from jepsen_like.live.systems.machine_faults import Machine
from jepsen_like.live.systems.namespaces import Namespaces
from jepsen_like.live.systems.processes import PROCESS_FAULTS, ProcessSystem
from jepsen_like.live.systems.proxy import ProxyNetwork
from raftcache.cli.local_cluster import serve_command, settings_toml, write_private
from raftcache.cluster.placement import place_groups
from raftcache.cluster.slots import SlotMap
from raftcache.config.settings import ENV_PREFIX
from raftcache.config.units import parse_duration_ms

ASK_TIMEOUT_S: Final = 0.5
"""Time limit of requests for the state of the cluster."""
SMALL_MEMORY: Final = {"max_memory": "48mb", "log_retention": "12mb", "keep": Kind.KEPT.prefix}
"""Settings with which a group gets 7 to 9 MB: a thousand large values make it evict, and the
sessions for minutes of idempotency keys still fit."""
LOG_RETENTION: Final = "2mb"
"""So little that a node that was away for seconds needs a snapshot."""
READONLY_MS: Final = (20, 100, 1000)
"""Largest age of what a ``READONLY`` connection reads; the seed draws one."""
TIMEOUT: Final = "1s"
"""Time limit of requests without one of their own, as in Redis's protocol."""


class Raftcache(ProcessSystem):
    """Implements ``system.System``."""

    name = "raftcache"
    services = ("peer", *PROTOCOLS)
    operations = frozenset(OPERATIONS)
    protocols = tuple(PROTOCOLS)
    ttl_slack_ms = 2.0
    """The nodes read their clocks in milliseconds."""
    ttl_drift = 0.05
    """Default of the setting ``max_clock_drift``."""

    def __init__(self, options: Options, network: Network) -> None:
        nodes = [f"n{i + 1}" for i in range(options.nodes)]
        machine = Machine(nodes, durable=options.durable, small_disks=options.small_disks)
        super().__init__(options.nodes, network, machine)
        self._groups = options.groups or (4 if options.nodes <= 3 else 8)
        self._replication = int(options.settings.get("replication", min(3, options.nodes)))
        self._durable = options.durable
        # One group is filled until it evicts; keys that must not be evicted need another one.
        self._small_memory = options.small_memory and self._groups > 1
        drawn = random.Random(f"run/{options.seed}/readonly").choice(READONLY_MS)
        readonly = options.settings.get("readonly_staleness", f"{drawn}ms")
        self._own_settings = {**options.settings, "readonly_staleness": readonly}
        self.staleness_ms = {"http": (10, 100, 1000), "resp": (parse_duration_ms(readonly),)}
        self._slots = SlotMap(self._groups)
        self._versions = Versions()
        self._status_clients: dict[str, HttpClient] = {}
        self.replicas = tuple(
            tuple(nodes) for nodes in place_groups(self._groups, self.nodes, self._replication)
        )
        self.tolerated_losses = (self._replication - 1) // 2
        own = {FaultKind.TRANSFER} | ({FaultKind.PRESSURE} if self._small_memory else set())
        faults = PROCESS_FAULTS | own | network.faults | machine.faults
        self.faults = faults if options.durable else faults - {FaultKind.WIPE}

    async def prepare(self) -> None:
        """Write a settings file for each node, with the addresses at which it reaches the
        others."""
        secret = secrets.token_urlsafe(32)
        for node in self.nodes:
            where: dict[str, object] = {"memory": True}
            if self._durable:
                where = {"data_dir": str(self.data(node))}
            settings: dict[str, object] = {
                "node": node,
                **where,
                "groups": self._groups,
                "replication": self._replication,
                "secret": secret,
                **{
                    f"{service}_bind": address_text(self.network.listen(node, service))
                    for service in self.services
                },
                # No authentication: nobody else reaches the nodes, and clients should be fast.
                "open": True,
                "default_timeout_s": TIMEOUT,
                "log_retention": LOG_RETENTION,
                "log_format": "json",
                **(SMALL_MEMORY if self._small_memory else {}),
                **self._own_settings,
            }
            members = [self._member(node, other) for other in self.nodes]
            write_private(self.directory / f"{node}.toml", settings_toml(settings, members))

    def _member(self, node: str, other: str) -> tuple[str, ...]:
        """The addresses at which ``node`` reaches ``other``."""
        peer = self.network.reach(node, other, "peer")
        clients = [address_text(self.network.client(other, service)) for service in PROTOCOLS]
        return (other, address_text(peer), *clients)

    def commands(self, node: str) -> Sequence[Sequence[str]]:
        """The process of a node."""
        return [serve_command(self.directory / f"{node}.toml")]

    def environment(self, node: str) -> Mapping[str, str]:
        """Let nodes use the settings of their files only: empty variables are ignored."""
        empty = {name: "" for name in os.environ if name.startswith(ENV_PREFIX)}
        # Byte code is kept, so that a node restarts fast.
        empty["PYTHONDONTWRITEBYTECODE"] = ""
        # aiohttp reads this file when it is imported, which takes time.
        empty["SSL_CERT_FILE"] = os.devnull
        return empty

    async def serves(self, node: str) -> bool:
        """Whether ``/readyz`` says so: its groups have leaders, and it has caught up."""
        answer = await self._ask(node, "GET", "/readyz")
        return answer is not None and answer[0] == 200

    async def stop(self) -> None:
        """Implements ``System.stop``."""
        for client in self._status_clients.values():
            await client.close()
        await super().stop()

    def supports(self, protocol: str, op: str) -> bool:
        """Implements ``System.supports``."""
        return op not in PROTOCOLS[protocol].lacks

    def connect(self, node: str, protocol: str) -> Client:
        """Implements ``System.connect``."""
        return PROTOCOLS[protocol].client(self.network.client(node, protocol), self._versions)

    def evicts(self, key: str) -> bool:
        """Implements ``System.evicts``. With little memory the last group is filled until it
        evicts."""
        return self._small_memory and self._slots.group_of(key.encode()) == self._groups - 1

    async def leaders(self) -> list[str]:
        """The leaders that the first node names that answers."""
        status = await self.status()
        if status is None:
            return []
        leads = Counter(group["leader"] for group in status["groups"] if group["leader"])
        return [node for node, _ in leads.most_common()]

    async def status(self) -> dict[str, Any] | None:
        """``GET /v1/cluster`` of the first node that answers; ``None`` when none does."""
        for node in self.nodes:
            answer = await self._ask(node, "GET", "/v1/cluster")
            if answer is not None and answer[0] == 200:
                status: dict[str, Any] = json.loads(answer[1])
                return status
        return None

    async def transfer(self, group: int, target: str | None) -> None:
        """Ask the nodes one after the other until one accepts the request."""
        path = f"/v1/cluster/groups/{group % self._groups}/transfer"
        query = f"?timeout=300ms{'' if target is None else f'&to={target}'}"
        for node in self.nodes:
            answer = await self._ask(node, "POST", path + query)
            if answer is not None and answer[0] in (204, 404):
                return

    async def _ask(self, node: str, method: str, target: str) -> tuple[int, bytes] | None:
        """Status and body of the response; ``None`` when the node does not answer."""
        if not self.running(node) or node in self._paused:
            return None
        # Taken out while it is in use: a connection carries one request at a time.
        client = self._status_clients.pop(node, None)
        if client is None:
            client = HttpClient(self.network.client(node, "http"), self._versions)
        try:
            answer = await client.ask(method, target, ASK_TIMEOUT_S)
        except (Refused, Unknown):
            return None
        finally:
            self._status_clients[node] = client
        return answer.status, answer.body


def address_text(address: tuple[str, int]) -> str:
    return f"{address[0]}:{address[1]}"


def local(options: Options) -> Raftcache:
    """Creates the system of ``--system local``."""
    return Raftcache(options, ProxyNetwork(options.seed))


def netns(options: Options) -> Raftcache:
    """Creates the system of ``--system netns``."""
    return Raftcache(options, Namespaces())
