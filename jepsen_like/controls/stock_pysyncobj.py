"""Unmodified PySyncObj as a system under test: a ``ReplDict`` served by ``stock_node`` processes.

Data is kept in a journal and a dump file by default, or in memory with ``--memory``. ``--setting``
accepts:

- ``reads=local``: reads return the node's local state, like ``ReplDict.get``. With the default,
  ``barrier``, the node first waits for one of its own commands to pass through the log, so the
  check detects only data that PySyncObj loses.
- ``compaction=N``: sets PySyncObj's ``logCompactionMinEntries`` (default 5,000).
"""

import json
import sys
from collections.abc import Sequence
from dataclasses import asdict
from typing import Any, Final

from jepsen_like.clients.connection import RequestConnection
from jepsen_like.clients.target import OutcomeUnknown, Rejected
from jepsen_like.controls.stock_node import StockNodeConfig
from jepsen_like.live.system import FaultKind, StartError, SystemOptions
from jepsen_like.live.systems.processes import PROCESS_FAULTS, ProcessSystem
from jepsen_like.live.systems.proxy import ProxyNetwork

STATUS_TIMEOUT_S: Final = 0.5


class LineParser:
    """A ``connection.ReplyParser`` for JSON lines."""

    def __init__(self) -> None:
        self._buffer = b""

    def feed(self, data: bytes) -> list[Any]:
        *lines, self._buffer = (self._buffer + data).split(b"\n")
        return [*map(json.loads, lines)]


class StockClient:
    """A ``target.Client`` for the JSON line protocol of ``stock_node``."""

    def __init__(self, address: tuple[str, int]) -> None:
        self._connection = RequestConnection(address, LineParser)

    async def invoke(self, op: str, key: str, args: tuple[Any, ...], timeout_s: float) -> Any:
        match op:
            case "get":
                return (await self.send({"op": "get", "key": key}, timeout_s))["value"]
            case "set":
                await self.send({"op": "set", "key": key, "value": args[0]}, timeout_s)
                return None
            case "del":
                response = await self.send({"op": "pop", "key": key}, timeout_s)
                return response["value"] is not None
        raise ValueError(f"unsupported operation for ReplDict: {op}")

    async def send(self, request: dict[str, Any], timeout_s: float) -> dict[str, Any]:
        """Return the response to ``request``, or raise ``Rejected`` or ``OutcomeUnknown``."""
        line = json.dumps(request | {"timeout_s": timeout_s}).encode() + b"\n"
        response: dict[str, Any] = (await self._connection.exchange(line, timeout_s))[0]
        if "rejected" in response:
            raise Rejected(response["rejected"])
        if "unknown" in response:
            raise OutcomeUnknown(response["unknown"])
        return response

    async def close(self) -> None:
        self._connection.abort()


class StockPySyncObj(ProcessSystem):
    """A cluster of unmodified PySyncObj nodes as the system under test."""

    name = "pysyncobj"
    operations = frozenset({"get", "set", "del"})
    protocols: tuple[str, ...] = ("lines",)
    services = ("peer", "lines")
    guarantees_liveness = False

    def __init__(self, options: SystemOptions) -> None:
        super().__init__(options.nodes, ProxyNetwork(options.seed))
        # Wipes are not supported: PySyncObj gives no guarantees after the loss of a disk. In memory
        # mode, a killed node loses its data.
        self.faults = (PROCESS_FAULTS - {FaultKind.WIPE}) | self.network.faults
        self._durable = options.durable
        reads = options.settings.get("reads", "barrier")
        if reads not in ("barrier", "local"):
            raise StartError(f"the reads setting must be barrier or local, got {reads}")
        self._barrier = reads == "barrier"
        entries = options.settings.get("compaction")
        self._compaction_entries = None if entries is None else int(entries)

    def commands(self, node: str) -> Sequence[Sequence[str]]:
        net = self.network
        journal = self.data_dir(node) / "journal"
        config = StockNodeConfig(
            node=node,
            addresses={x: "{}:{}".format(*net.listen(x, "peer")) for x in self.nodes},
            peer_addresses={x: net.reach(node, x, "peer") for x in self.nodes if x != node},
            client_address=net.listen(node, "lines"),
            barrier=self._barrier,
            journal=str(journal) if self._durable else None,
            dump=str(self.data_dir(node) / "dump") if self._durable else None,
            compaction_entries=self._compaction_entries,
        )
        module = "jepsen_like.controls.stock_node"
        return [[sys.executable, "-P", "-m", module, json.dumps(asdict(config))]]

    def connect(self, node: str, protocol: str) -> StockClient:
        del protocol
        return StockClient(self.network.client(node, "lines"))

    async def is_serving(self, node: str) -> bool:
        return bool((await self._status(node)).get("ready"))

    async def leaders(self) -> list[str]:
        """Return the leader that most nodes report."""
        reported = [(await self._status(node)).get("leader") for node in self.nodes]
        known = [name for name in reported if name is not None]
        return sorted(set(known), key=lambda name: (-known.count(name), name))[:1]

    async def _status(self, node: str) -> dict[str, Any]:
        client = StockClient(self.network.client(node, "lines"))
        try:
            return await client.send({"op": "status"}, STATUS_TIMEOUT_S)
        except Rejected, OutcomeUnknown:
            return {}
        finally:
            await client.close()
