"""Redis with Sentinel as an experimental control: it can lose writes, which checks must detect.

The cluster consists of a primary and its replicas, with a Sentinel on each node.

Replication is asynchronous, which is the default, so a write is acknowledged before any replica has
it. Like common client libraries, clients query their node's Sentinel for the primary when they
connect, after an error, and once per second. Redis does not claim that this setup is consistent,
but it is often assumed to be.

Data is stored in an append-only file that is synced before every acknowledgment (``appendfsync
always``), so only a failover can lose writes, and a restart cannot. ``--setting
down_after_ms=5000`` increases Sentinel's failure detection timeout.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from jepsen_like.clients.resp import Error
from jepsen_like.clients.resp_client import RespClient
from jepsen_like.clients.target import OutcomeUnknown, Rejected
from jepsen_like.live.system import FaultKind, Network, StartError, SystemOptions
from jepsen_like.live.systems.namespaces import NamespaceNetwork
from jepsen_like.live.systems.processes import PROCESS_FAULTS, ProcessSystem

STATUS_TIMEOUT_S: Final = 0.5
PRIMARY_REFRESH_INTERVAL_S: Final = 1.0
DOWN_AFTER_MS: Final = 500
"""Default time without a reply after which a Sentinel considers the primary down."""
FAILOVER_TIMEOUT_MS: Final = 3000
PROGRAMS: Final = {"redis-server": "redis-server", "redis-sentinel": "redis-sentinel"}


class SentinelClient:
    """A ``target.Client`` that connects to the primary reported by the node's Sentinel."""

    def __init__(self, system: RedisReplicated, node: str) -> None:
        self._system = system
        self._sentinel = RespClient(system.network.client(node, "sentinel"), ifeq=False)
        self._primary: RespClient | None = None
        self._node = ""
        self._refreshed_at = 0.0

    async def invoke(self, op: str, key: str, args: tuple[Any, ...], timeout_s: float) -> Any:
        primary = self._primary
        if primary is None or time.monotonic() - self._refreshed_at > PRIMARY_REFRESH_INTERVAL_S:
            primary = await self._refresh_primary(min(timeout_s, STATUS_TIMEOUT_S))
        try:
            return await primary.invoke(op, key, args, timeout_s)
        except (Rejected, OutcomeUnknown):
            # The server may no longer be the primary.
            await primary.close()
            self._primary = None
            raise

    async def _refresh_primary(self, timeout_s: float) -> RespClient:
        """Return a client for the current primary, reconnecting if the primary has changed."""
        self._refreshed_at = time.monotonic()
        node = await self._system.primary(self._sentinel, timeout_s)
        if self._primary is None or node != self._node:
            if self._primary is not None:
                await self._primary.close()
            address = self._system.network.client(node, "redis")
            self._primary, self._node = RespClient(address, ifeq=False), node
        return self._primary

    async def close(self) -> None:
        await self._sentinel.close()
        if self._primary is not None:
            await self._primary.close()


class RedisServers(ProcessSystem):
    """A Redis primary on the first node and replicas on the others, without failover."""

    programs: Mapping[str, str] = {"redis-server": "redis-server"}
    services: Sequence[str] = ("redis",)

    def __init__(self, options: SystemOptions, network: Network) -> None:
        super().__init__(options.nodes, network)
        self._durable = options.durable

    async def prepare(self) -> None:
        first = self.nodes[0]
        for node in self.nodes:
            lines = [
                f"dir {self.data_dir(node)}",
                'save ""',
                f"appendonly {'yes' if self._durable else 'no'}",
                "appendfsync always",
                "repl-diskless-sync-delay 0",
                "repl-timeout 5",
                "repl-ping-replica-period 1",
            ]
            if node != first:
                lines.append("replicaof {} {}".format(*self.network.reach(node, first, "redis")))
            self._write_config(node, "redis", lines)

    def _write_config(self, node: str, service: str, lines: Sequence[str]) -> None:
        host, port = self.network.listen(node, service)
        listener = [f"bind {host}", f"port {port}", "protected-mode no"]
        self._config(node, service).write_text("\n".join([*listener, *lines]) + "\n")

    def _config(self, node: str, service: str) -> Path:
        return self.directory / f"{node}.{service}.conf"

    def commands(self, node: str) -> Sequence[Sequence[str]]:
        return [["redis-server", str(self._config(node, "redis"))]]

    async def is_serving(self, node: str) -> bool:
        """Return whether the server is a primary, or a replica that has synchronized."""
        role = await self._query(node, "redis", ("ROLE",))
        return isinstance(role, list) and (role[0] == "master" or role[3] == "connected")

    async def leaders(self) -> list[str]:
        """Return the nodes that consider themselves the primary."""
        roles = [(node, await self._query(node, "redis", ("ROLE",))) for node in self.nodes]
        return [node for node, role in roles if isinstance(role, list) and role[0] == "master"]

    async def _query(self, node: str, service: str, command: tuple[str, ...]) -> Any:
        """Send a command to a node and return the reply, or None on any failure."""
        if not self.running(node) or node in self._paused:
            return None
        client = RespClient(self.network.client(node, service), ifeq=False)
        try:
            (reply,) = await client.send([command], STATUS_TIMEOUT_S)
        except (Rejected, OutcomeUnknown):
            return None
        finally:
            await client.close()
        return None if isinstance(reply, Error) else reply


class RedisReplicated(RedisServers):
    """Redis with Sentinel failover as the system under test."""

    name = "redis-replicated"
    programs = PROGRAMS
    operations = frozenset(
        {"get", "set", "ttl", "cas", "incr", "del", "txn", "append", "batch", "order", "commands"}
    )
    protocols: tuple[str, ...] = ("resp",)
    services = ("redis", "sentinel")
    guarantees_liveness = False
    ttl_slack_ms = 2.0
    ttl_drift = 0.05

    def __init__(self, options: SystemOptions) -> None:
        super().__init__(options, NamespaceNetwork())
        # Wipes are not supported: Redis gives no guarantees after the loss of a disk.
        supported = (PROCESS_FAULTS - {FaultKind.WIPE}) | {FaultKind.TRANSFER}
        self.faults = supported | self.network.faults
        self._down_after_ms = options.settings.get("down_after_ms", str(DOWN_AFTER_MS))
        if not self._down_after_ms.isdigit():
            raise StartError(f"down_after_ms must be an integer, got {self._down_after_ms}")

    async def prepare(self) -> None:
        """Write the configuration files, which Redis and Sentinel rewrite after a failover."""
        await super().prepare()
        quorum = len(self.nodes) // 2 + 1
        for node in self.nodes:
            host, port = self.network.reach(node, self.nodes[0], "redis")
            lines = [
                f"sentinel monitor cache {host} {port} {quorum}",
                f"sentinel down-after-milliseconds cache {self._down_after_ms}",
                f"sentinel failover-timeout cache {FAILOVER_TIMEOUT_MS}",
                "sentinel parallel-syncs cache 5",
            ]
            for other in self.nodes[1:]:
                # Otherwise Sentinel takes 10 s to discover the replicas.
                host, port = self.network.reach(node, other, "redis")
                lines.append(f"sentinel known-replica cache {host} {port}")
            self._write_config(node, "sentinel", lines)

    def commands(self, node: str) -> Sequence[Sequence[str]]:
        return [*super().commands(node), ["redis-sentinel", str(self._config(node, "sentinel"))]]

    def connect(self, node: str, protocol: str) -> SentinelClient:
        del protocol
        return SentinelClient(self, node)

    async def primary(self, sentinel: RespClient, timeout_s: float) -> str:
        """Return the node that ``sentinel`` reports as the primary, or raise ``Rejected``."""
        command = ("SENTINEL", "get-master-addr-by-name", "cache")
        try:
            (address,) = await sentinel.send([command], timeout_s)
        except OutcomeUnknown as error:
            raise Rejected(f"no reply from Sentinel: {error}") from None
        for node in self.nodes:
            host, port = self.network.reach(node, node, "redis")
            if address == [host, str(port)]:
                return node
        raise Rejected(f"Sentinel reports no known primary: {address!r}")

    async def is_serving(self, node: str) -> bool:
        """Return whether the server is serving and its Sentinel has discovered all peers."""
        replies = await self._query(node, "sentinel", ("SENTINEL", "master", "cache"))
        if not isinstance(replies, list):
            return False
        info = dict(zip(replies[::2], replies[1::2], strict=True))
        others = str(len(self.nodes) - 1)
        complete = info["num-other-sentinels"] == info["num-slaves"] == others
        return complete and await super().is_serving(node)

    async def transfer(self, group: int, target: str | None) -> None:
        """Force a failover on the first Sentinel that accepts it. Sentinel selects the primary."""
        del group, target
        for node in self.nodes:
            if await self._query(node, "sentinel", ("SENTINEL", "failover", "cache")) == "OK":
                return
