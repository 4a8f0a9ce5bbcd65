"""A node of unmodified PySyncObj that serves a ``ReplDict`` to clients over TCP.

Usage: ``python -m jepsen_like.controls.stock_node CONFIG``, where ``CONFIG`` is a
``StockNodeConfig`` in JSON. The transport, threads, elections and journal are PySyncObj's own, with
default settings. Requests and responses are JSON lines, and each connection has its own thread:

    {"op": "get", "key": "k", "timeout_s": 1.0}              {"value": "v" or null}
    {"op": "set", "key": "k", "value": "v", "timeout_s": 1}  {}, {"rejected": "..."} or
    {"op": "pop", "key": "k", "timeout_s": 1}                {"unknown": "..."}
    {"op": "status"}                                         {"ready": true, "leader": "n2"}
"""

import json
import logging
import socketserver
import sys
from dataclasses import dataclass
from typing import Any, Final, cast

from pysyncobj import FAIL_REASON, SyncObj, SyncObjConf, SyncObjException
from pysyncobj.batteries import ReplDict
from pysyncobj.node import TCPNode

NOT_APPLIED_REASONS: Final = frozenset(
    {FAIL_REASON.QUEUE_FULL, FAIL_REASON.MISSING_LEADER, FAIL_REASON.REQUEST_DENIED}
)
"""PySyncObj failure reasons that prove that a command was not applied.

With any other reason, PySyncObj may still apply the command later, so the outcome is recorded as
unknown. Otherwise, the checker would report a command that took effect late as a violation.
"""
BARRIER_KEY: Final = "\0barrier"
"""Unused key whose removal, before each read, waits for all earlier log entries to be applied."""


@dataclass(frozen=True, slots=True)
class StockNodeConfig:
    node: str
    addresses: dict[str, str]
    """Each node's listen address, which is also its identity."""
    peer_addresses: dict[str, tuple[str, int]]
    """The address at which this node reaches each other node."""
    client_address: tuple[str, int]
    barrier: bool
    """Whether each read first waits for a no-op write, which should make it linearizable."""
    journal: str | None
    dump: str | None
    compaction_entries: int | None


class ProxiedPeer(TCPNode):  # type: ignore[misc]
    """A peer that PySyncObj identifies by ``address``, but reaches at ``connect_address``."""

    def __init__(self, address: str, connect_address: tuple[str, int]) -> None:
        super().__init__(address)
        self._connect_address = connect_address

    @property
    def ip(self) -> str:
        return self._connect_address[0]

    @property
    def port(self) -> int:
        return self._connect_address[1]


class ReplDictStore:
    """A PySyncObj node that executes client requests on one ``ReplDict``."""

    def __init__(self, config: StockNodeConfig) -> None:
        self._config = config
        self._values = ReplDict()
        conf: dict[str, Any] = {"journalFile": config.journal, "fullDumpFile": config.dump}
        if config.compaction_entries is not None:
            conf["logCompactionMinEntries"] = config.compaction_entries
        others = [
            ProxiedPeer(address, config.peer_addresses[node])
            for node, address in config.addresses.items()
            if node != config.node
        ]
        local_node = TCPNode(config.addresses[config.node])
        self._sync = SyncObj(local_node, others, SyncObjConf(**conf), consumers=[self._values])

    def execute(self, request: dict[str, Any]) -> dict[str, Any]:
        try:
            return self._execute(request)
        except SyncObjException as error:
            reason = error.errorCode
            return {
                "rejected" if reason in NOT_APPLIED_REASONS else "unknown": f"PySyncObj: {reason}"
            }

    def _execute(self, request: dict[str, Any]) -> dict[str, Any]:
        options = {"sync": True, "timeout": request.get("timeout_s")}
        match request["op"]:
            case "get":
                if self._config.barrier:
                    self._values.pop(BARRIER_KEY, None, **options)
                return {"value": self._values.get(request["key"])}
            case "set":
                self._values.set(request["key"], request["value"], **options)
                return {}
            case "pop":
                return {"value": self._values.pop(request["key"], None, **options)}
            case "status":
                leader = self._sync.getStatus()["leader"]
                names = {address: node for node, address in self._config.addresses.items()}
                ready = self._sync.isReady() and leader is not None
                return {"ready": ready, "leader": leader and names[leader.address]}
        raise ValueError(request["op"])


class _Handler(socketserver.StreamRequestHandler):
    def handle(self) -> None:
        server = cast(StockNodeServer, self.server)
        for line in self.rfile:
            response = server.store.execute(json.loads(line))
            self.wfile.write(json.dumps(response).encode() + b"\n")


class StockNodeServer(socketserver.ThreadingTCPServer):
    allow_reuse_address = True
    daemon_threads = True
    request_queue_size = 128

    def __init__(self, address: tuple[str, int], store: ReplDictStore) -> None:
        self.store = store
        super().__init__(address, _Handler)

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Ignore clients that have disconnected."""


def main(config: StockNodeConfig) -> None:
    """Run the node until it is killed."""
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
    store = ReplDictStore(config)
    with StockNodeServer((config.client_address[0], config.client_address[1]), store) as server:
        server.serve_forever()


if __name__ == "__main__":
    main(StockNodeConfig(**json.loads(sys.argv[1])))
