"""Replicated Redis, a control: a primary and its replicas, with a Sentinel beside each.

Replication is asynchronous, which is the default: a write is acknowledged before a replica has it.
Clients follow the primary as client libraries do: they ask their node's Sentinel for it when they
connect, after an error, and once a second. Redis promises no more than this, but some take it for
consistent.

Data is in an append-only file that is synced before every acknowledgement (``appendfsync always``),
so that restarts lose nothing, and only a failover does. ``--setting down_after_ms=5000`` has
Sentinel wait longer.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

import hiredis

from jepsen_like.clients.resp_client import RespClient
from jepsen_like.clients.target import Refused, Unknown
from jepsen_like.live.system import FaultKind, Network, Options, StartError
from jepsen_like.live.systems.namespaces import Namespaces
from jepsen_like.live.systems.processes import PROCESS_FAULTS, ProcessSystem

ASK_TIMEOUT_S: Final = 0.5
FOLLOW_S: Final = 1.0
"""Interval at which a client asks for the primary."""
DOWN_AFTER_MS: Final = 500
"""Default time without an answer after which a Sentinel takes the primary for dead."""
FAILOVER_TIMEOUT_MS: Final = 3000
PROGRAMS: Final = {"redis-server": "redis-server", "redis-sentinel": "redis-sentinel"}
"""Programs that are needed, and the Debian packages that contain them."""


class FollowingClient:
    """Implements ``target.Client``, for the primary that the node's Sentinel names."""

    def __init__(self, system: RedisReplicated, node: str) -> None:
        self._system = system
        self._sentinel = RespClient(system.network.client(node, "sentinel"), ifeq=False)
        self._primary: RespClient | None = None
        self._node = ""
        self._looked = 0.0

    async def invoke(
        self, op: str, key: str, args: tuple[Any, ...], timeout_s: float, once: str | None = None
    ) -> Any:
        """Implements ``Client.invoke``."""
        primary = self._primary
        if primary is None or time.monotonic() - self._looked > FOLLOW_S:
            primary = await self._follow(min(timeout_s, ASK_TIMEOUT_S))
        try:
            return await primary.invoke(op, key, args, timeout_s, once)
        except (Refused, Unknown):
            # It may not be the primary any more.
            await primary.close()
            self._primary = None
            raise

    async def _follow(self, timeout_s: float) -> RespClient:
        """The client of the present primary, which is a new one if the primary has changed."""
        self._looked = time.monotonic()
        node = await self._system.primary(self._sentinel, timeout_s)
        if self._primary is None or node != self._node:
            if self._primary is not None:
                await self._primary.close()
            address = self._system.network.client(node, "redis")
            self._primary, self._node = RespClient(address, ifeq=False), node
        return self._primary

    async def close(self) -> None:
        """Drop the connections."""
        await self._sentinel.close()
        if self._primary is not None:
            await self._primary.close()


class RedisServers(ProcessSystem):
    """A Redis primary on the first node and replicas on the others, without failover."""

    programs: Mapping[str, str] = {"redis-server": "redis-server"}
    services: Sequence[str] = ("redis",)

    def __init__(self, options: Options, network: Network) -> None:
        super().__init__(options.nodes, network)
        self._durable = options.durable

    async def prepare(self) -> None:
        """Write the configuration file of each server."""
        first = self.nodes[0]
        for node in self.nodes:
            lines = [
                f"dir {self.data(node)}",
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

    async def serves(self, node: str) -> bool:
        """Return whether the server is a primary, or a replica that has synchronized."""
        role = await self._ask(node, "redis", ("ROLE",))
        return isinstance(role, list) and (role[0] == "master" or role[3] == "connected")

    async def leaders(self) -> list[str]:
        """The nodes that take themselves for the primary."""
        roles = [(node, await self._ask(node, "redis", ("ROLE",))) for node in self.nodes]
        return [node for node, role in roles if isinstance(role, list) and role[0] == "master"]

    async def _ask(self, node: str, service: str, command: tuple[str, ...]) -> Any:
        """Send a command to a node; ``None``: there is no reply."""
        if not self.running(node) or node in self._paused:
            return None
        client = RespClient(self.network.client(node, service), ifeq=False)
        try:
            (reply,) = await client.send([command], ASK_TIMEOUT_S)
        except (Refused, Unknown):
            return None
        finally:
            await client.close()
        return None if isinstance(reply, hiredis.ReplyError) else reply


class RedisReplicated(RedisServers):
    """Implements ``system.System``."""

    name = "redis-replicated"
    programs = PROGRAMS
    operations = frozenset(
        {"get", "set", "ttl", "cas", "incr", "del", "txn", "append", "batch", "order", "commands"}
    )
    protocols: tuple[str, ...] = ("resp",)
    services = ("redis", "sentinel")
    promises_liveness = False
    ttl_slack_ms = 2.0
    ttl_drift = 0.05

    def __init__(self, options: Options, network: Network) -> None:
        super().__init__(options, network)
        # No wipe: no promise covers the loss of a disk.
        own = (PROCESS_FAULTS - {FaultKind.WIPE}) | {FaultKind.TRANSFER}
        self.faults = own | self.network.faults
        self._down_after_ms = options.settings.get("down_after_ms", str(DOWN_AFTER_MS))
        if not self._down_after_ms.isdigit():
            raise StartError(f"down_after_ms={self._down_after_ms}: it should be a number")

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
                # Otherwise Sentinel learns of the replicas after ten seconds.
                host, port = self.network.reach(node, other, "redis")
                lines.append(f"sentinel known-replica cache {host} {port}")
            self._write_config(node, "sentinel", lines)

    def commands(self, node: str) -> Sequence[Sequence[str]]:
        """The processes of a node: Redis and Sentinel."""
        return [*super().commands(node), ["redis-sentinel", str(self._config(node, "sentinel"))]]

    def connect(self, node: str, protocol: str) -> FollowingClient:
        del protocol
        return FollowingClient(self, node)

    async def primary(self, sentinel: RespClient, timeout_s: float) -> str:
        """The node that a Sentinel takes for the primary. ``Refused`` when it names none."""
        command = ("SENTINEL", "get-master-addr-by-name", "cache")
        try:
            (place,) = await sentinel.send([command], timeout_s)
        except Unknown as error:
            raise Refused(f"no word from Sentinel: {error}") from None
        for node in self.nodes:
            host, port = self.network.reach(node, node, "redis")
            if place == [host, str(port)]:
                return node
        raise Refused(f"Sentinel knows no primary: {place!r}")

    async def serves(self, node: str) -> bool:
        """Whether its Sentinel knows all others, and its Redis is the primary or follows it."""
        replies = await self._ask(node, "sentinel", ("SENTINEL", "master", "cache"))
        if not isinstance(replies, list):
            return False
        said = dict(zip(replies[::2], replies[1::2], strict=True))
        others = str(len(self.nodes) - 1)
        complete = said["num-other-sentinels"] == said["num-slaves"] == others
        return complete and await super().serves(node)

    async def transfer(self, group: int, target: str | None) -> None:
        """Order a failover by the first Sentinel that accepts. It chooses the new primary."""
        del group, target
        for node in self.nodes:
            if await self._ask(node, "sentinel", ("SENTINEL", "failover", "cache")) == "OK":
                return


def redis_replicated(options: Options) -> RedisReplicated:
    """Creates the system of ``--system redis-replicated``."""
    return RedisReplicated(options, Namespaces())
