"""Redis with Sentinel as an experimental control: it can lose writes, which checks must detect.

The cluster consists of a primary and its replicas, with a Sentinel on each node.

Replication is asynchronous, which is the default, so a write is acknowledged before any replica has
it. Like common client libraries, clients query their node's Sentinel for the primary when they
connect, after an error, and every 0.1 s. Redis does not claim that this setup is consistent,
but it is often assumed to be.

Data is stored in an append-only file that is synced before every acknowledgment (``appendfsync
always``), so only a failover can lose writes, and a restart cannot.

``--setting`` accepts these integers:

- ``down_after_ms``: the time without a reply after which a Sentinel considers the primary down.
- ``min_replicas``: the primary rejects writes unless this many replicas lag by at most 1 s.
- ``wait``: a write counts as acknowledged only once ``WAIT`` reports this many replicas.
"""

import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from jepsen_like.clients.resp import Error
from jepsen_like.clients.resp_client import RespClient
from jepsen_like.clients.target import OutcomeUnknown, Rejected
from jepsen_like.live.system import FaultKind, StartError, SystemOptions
from jepsen_like.live.systems.namespaces import NamespaceNetwork
from jepsen_like.live.systems.processes import PROCESS_FAULTS, ProcessSystem

STATUS_TIMEOUT_S: Final = 0.5
PRIMARY_REFRESH_INTERVAL_S: Final = 0.1
DEFAULT_SETTINGS: Final = {"down_after_ms": 500, "min_replicas": 0, "wait": 0}
FAILOVER_TIMEOUT_MS: Final = 3000
PROGRAMS: Final = {"redis-server": "redis-server"}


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
            result = await primary.invoke(op, key, args, timeout_s)
            if op != "get" and (replicas := self._system.settings["wait"]):
                await _wait_for_replicas(primary, replicas, timeout_s)
            return result
        except Rejected, OutcomeUnknown:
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
            self._primary = RespClient(address, ifeq=False)
            self._node = node
        return self._primary

    async def close(self) -> None:
        await self._sentinel.close()
        if self._primary is not None:
            await self._primary.close()


async def _wait_for_replicas(primary: RespClient, replicas: int, timeout_s: float) -> None:
    try:
        (reply,) = await primary.send([("WAIT", replicas, 0)], timeout_s)
    except Rejected as error:
        reply = error
    if not isinstance(reply, int) or reply < replicas:
        raise OutcomeUnknown(f"WAIT failed: {reply}")


class RedisReplicated(ProcessSystem):
    """Redis with Sentinel failover as the system under test."""

    name = "redis-replicated"
    operations = frozenset(
        {"get", "set", "ttl", "cas", "incr", "del", "txn", "append", "batch", "order", "commands"}
    )
    protocols: tuple[str, ...] = ("resp",)
    programs: Mapping[str, str] = PROGRAMS
    services = ("redis", "sentinel")
    guarantees_liveness = False
    ttl_slack_ms = 2.0
    ttl_drift = 0.05

    def __init__(self, options: SystemOptions) -> None:
        super().__init__(options.nodes, NamespaceNetwork())
        self._durable = options.durable
        # Wipes are not supported: Redis gives no guarantees after the loss of a disk.
        supported = (PROCESS_FAULTS - {FaultKind.WIPE}) | {FaultKind.TRANSFER}
        self.faults = supported | self.network.faults
        self.settings = dict(DEFAULT_SETTINGS)
        for name, value in options.settings.items():
            if name not in self.settings or not value.isdigit():
                raise StartError(
                    f"{name}={value}: expected an integer for one of {', '.join(self.settings)}"
                )
            self.settings[name] = int(value)

    async def prepare(self) -> None:
        """Write the configuration files, which Redis and Sentinel rewrite after a failover."""
        self._configure_servers()
        quorum = len(self.nodes) // 2 + 1
        for node in self.nodes:
            host, port = self.network.reach(node, self.nodes[0], "redis")
            lines = [
                f"sentinel monitor cache {host} {port} {quorum}",
                f"sentinel down-after-milliseconds cache {self.settings['down_after_ms']}",
                f"sentinel failover-timeout cache {FAILOVER_TIMEOUT_MS}",
                "sentinel parallel-syncs cache 5",
            ]
            for other in self.nodes[1:]:
                # Otherwise Sentinel takes 10 s to discover the replicas.
                host, port = self.network.reach(node, other, "redis")
                lines.append(f"sentinel known-replica cache {host} {port}")
            self._write_config(node, "sentinel", lines)

    def _configure_servers(self) -> None:
        first = self.nodes[0]
        for node in self.nodes:
            lines = [
                f'dir "{self.data_dir(node)}"',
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
        server = ["redis-server", str(self._config(node, "redis"))]
        limits = f"--min-replicas-to-write {self.settings['min_replicas']} --min-replicas-max-lag 1"
        sentinel = ["redis-server", str(self._config(node, "sentinel")), "--sentinel"]
        return [[*server, *limits.split()], sentinel]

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
        """Return whether the server has synchronized and its Sentinel has discovered all peers."""
        if not (info := await self._sentinel_view(node)):
            return False
        others = str(len(self.nodes) - 1)
        if not info["num-other-sentinels"] == info["num-slaves"] == others:
            return False
        role = await self._query(node, "redis", ("ROLE",))
        return isinstance(role, list) and (role[0] == "master" or role[3] == "connected")

    async def leaders(self) -> list[str]:
        """Return the primary of the newest configuration that a Sentinel has."""
        views = [view for node in self.nodes if (view := await self._sentinel_view(node))]
        newest = max(views, key=lambda view: int(view["config-epoch"]), default={})
        return [x for x in self.nodes if self.network.reach(x, x, "redis")[0] == newest.get("ip")]

    async def _sentinel_view(self, node: str) -> dict[str, str]:
        fields = await self._query(node, "sentinel", ("SENTINEL", "master", "cache")) or []
        return dict(zip(fields[::2], fields[1::2], strict=True))

    async def transfer(self, group: int, target: str | None) -> None:
        """Force a failover on the first Sentinel that accepts it. Sentinel selects the primary."""
        del group, target
        for node in self.nodes:
            if await self._query(node, "sentinel", ("SENTINEL", "failover", "cache")) == "OK":
                return

    async def _query(self, node: str, service: str, command: tuple[str, ...]) -> Any:
        """Send a command to a node and return the reply, or None on any failure."""
        if not self.running(node) or node in self._paused:
            return None
        client = RespClient(self.network.client(node, service), ifeq=False)
        try:
            (reply,) = await client.send([command], STATUS_TIMEOUT_S)
        except Rejected, OutcomeUnknown:
            return None
        finally:
            await client.close()
        return None if isinstance(reply, Error) else reply
