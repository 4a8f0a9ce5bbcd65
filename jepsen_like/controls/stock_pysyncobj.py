"""PySyncObj as shipped, a control: a ``ReplDict`` in one process per node (``stock_node``).

It keeps data in memory (``--memory``), or in its journal and dump file (the default).
``--setting``:

- ``reads=local``: reads return what the node has, as ``ReplDict.get`` does it. By default
  (``barrier``) the node first waits for a command of its own to come back through the log, so that
  only data that PySyncObj loses is found.
- ``compaction=N``: PySyncObj's setting ``logCompactionMinEntries`` (default 5,000).
"""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
from dataclasses import asdict
from typing import Any, Final

from jepsen_like.clients.request_connection import RequestConnection
from jepsen_like.clients.target import Refused, Unknown
from jepsen_like.controls.stock_node import Config
from jepsen_like.live.system import FaultKind, Options, StartError
from jepsen_like.live.systems.processes import PROCESS_FAULTS, ProcessSystem
from jepsen_like.live.systems.proxy import ProxyNetwork

STATUS_TIMEOUT_S: Final = 0.5


class LineParser:
    """Implements ``request_connection.Parser`` for lines of JSON."""

    def __init__(self) -> None:
        self._buffer = b""

    def feed(self, data: bytes, wanted: int) -> dict[str, Any] | None:
        """Parse one line."""
        del wanted
        self._buffer += data
        if not self._buffer.endswith(b"\n"):
            return None
        answer: dict[str, Any] = json.loads(self._buffer)
        self._buffer = b""
        return answer


class StockClient:
    """Implements ``target.Client``."""

    def __init__(self, address: tuple[str, int]) -> None:
        self._connection = RequestConnection(address, LineParser)

    async def invoke(
        self, op: str, key: str, args: tuple[Any, ...], timeout_s: float, once: str | None = None
    ) -> Any:
        """Implements ``Client.invoke``."""
        match op:
            case "get":
                return (await self.ask({"op": "get", "key": key}, timeout_s))["value"]
            case "set":
                await self.ask({"op": "set", "key": key, "value": args[0]}, timeout_s)
                return None
            case "del":
                answer = await self.ask({"op": "pop", "key": key}, timeout_s)
                return answer["value"] is not None
        raise ValueError(f"a ReplDict cannot {op}")

    async def ask(self, request: dict[str, Any], timeout_s: float) -> dict[str, Any]:
        """Send a request, and return the answer. ``Refused`` and ``Unknown`` are also raised when
        the node answers so."""
        line = json.dumps(request | {"patience_s": timeout_s}).encode() + b"\n"
        answer: dict[str, Any] = await self._connection.exchange(line, timeout_s)
        if "refused" in answer:
            raise Refused(answer["refused"])
        if "unknown" in answer:
            raise Unknown(answer["unknown"])
        return answer

    async def close(self) -> None:
        """Drop the connection."""
        self._connection.abort()


class StockPySyncObj(ProcessSystem):
    """Implements ``system.System``."""

    name = "pysyncobj"
    operations = frozenset({"get", "set", "del"})
    protocols: tuple[str, ...] = ("lines",)
    services = ("peer", "lines")
    promises_liveness = False

    def __init__(self, options: Options) -> None:
        super().__init__(options.nodes, ProxyNetwork(options.seed))
        # No wipe: no promise covers the loss of a disk. In memory mode a killed node loses its
        # data.
        self.faults = (PROCESS_FAULTS - {FaultKind.WIPE}) | self.network.faults
        self._durable = options.durable
        reads = options.settings.get("reads", "barrier")
        if reads not in ("barrier", "local"):
            raise StartError(f"reads={reads}: it should be barrier or local")
        self._barrier = reads == "barrier"
        entries = options.settings.get("compaction")
        self._compaction_entries = None if entries is None else int(entries)

    def commands(self, node: str) -> Sequence[Sequence[str]]:
        """The process of a node."""
        net, journal = self.network, self.data(node) / "journal"
        config = Config(
            node=node,
            addresses={x: "{}:{}".format(*net.listen(x, "peer")) for x in self.nodes},
            reaches={x: net.reach(node, x, "peer") for x in self.nodes if x != node},
            clients=net.listen(node, "lines"),
            barrier=self._barrier,
            journal=str(journal) if self._durable else None,
            dump=str(self.data(node) / "dump") if self._durable else None,
            compaction_entries=self._compaction_entries,
        )
        module = "jepsen_like.controls.stock_node"
        return [[sys.executable, "-m", module, json.dumps(asdict(config))]]

    def connect(self, node: str, protocol: str) -> StockClient:
        del protocol
        return StockClient(self.network.client(node, "lines"))

    async def serves(self, node: str) -> bool:
        return bool((await self._status(node)).get("ready"))

    async def leaders(self) -> list[str]:
        """The leaders that the nodes name, beginning with the one that most of them name."""
        named = [(await self._status(node)).get("leader") for node in self.nodes]
        believed = [name for name in named if name is not None]
        return sorted(set(believed), key=lambda name: (-believed.count(name), name))

    async def _status(self, node: str) -> dict[str, Any]:
        client = StockClient(self.network.client(node, "lines"))
        try:
            return await client.ask({"op": "status"}, STATUS_TIMEOUT_S)
        except (Refused, Unknown):
            return {}
        finally:
            await client.close()


def pysyncobj(options: Options) -> StockPySyncObj:
    """Creates the system of ``--system pysyncobj``."""
    return StockPySyncObj(options)
