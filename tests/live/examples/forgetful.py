"""Example of a custom system under test, which is deliberately incorrect::

    python -m jepsen_like run --system tests.live.examples.forgetful:system --seconds 10

Each node serves reads from its own memory and copies each write to the other nodes before
acknowledging it. An unreachable node simply misses the write, so a partition makes it stale.

A system defines how a node is started (``commands``), when it is ready (``is_serving``), and how a
client connects to it (``connect``). ``ProcessSystem`` handles processes, logs and faults.
``jepsen_like/live/system.py`` describes the full interface.
"""

import asyncio
import json
import sys
from collections.abc import Sequence
from typing import Any

from jepsen_like.clients.http_connection import HttpConnection
from jepsen_like.clients.target import OutcomeUnknown, Rejected
from jepsen_like.live.system import SystemOptions
from jepsen_like.live.systems.processes import PROCESS_FAULTS, ProcessSystem
from jepsen_like.live.systems.proxy import ProxyNetwork


class StoreClient:
    """A client for one node.

    ``HttpConnection`` raises ``Rejected`` if it cannot connect, since nothing was applied, and
    ``OutcomeUnknown`` if there is no response.
    """

    def __init__(self, address: tuple[str, int]) -> None:
        self._connection = HttpConnection(address)

    async def invoke(self, op: str, key: str, args: tuple[Any, ...], timeout_s: float) -> Any:
        """Execute one of ``Store.operations``."""
        if op == "get":
            response = await self._connection.request("GET", f"/{key}", b"", timeout_s)
            return response.body.decode() or None
        await self._connection.request("PUT", f"/{key}", args[0].encode(), timeout_s)
        return None  # this store does not report whether the key existed

    async def close(self) -> None:
        self._connection.abort()


class Store(ProcessSystem):
    """A cluster of in-memory nodes, connected through the fault proxy."""

    name = "forgetful"
    operations = frozenset({"get", "set"})
    protocols = ("http",)
    services = ("http",)

    def __init__(self, options: SystemOptions) -> None:
        super().__init__(options.nodes, ProxyNetwork(options.seed))
        self.faults = PROCESS_FAULTS | self.network.faults

    def commands(self, node: str) -> Sequence[Sequence[str]]:
        """Return a node's command line, with its listen address and its peers' addresses."""
        others = [self.network.reach(node, x, "http") for x in self.nodes if x != node]
        return [
            [sys.executable, __file__, json.dumps([self.network.listen(node, "http"), *others])]
        ]

    def connect(self, node: str, protocol: str) -> StoreClient:
        return StoreClient(self.network.client(node, "http"))

    async def is_serving(self, node: str) -> bool:
        client = StoreClient(self.network.client(node, "http"))
        try:
            await client.invoke("get", "", (), 0.5)
        except Rejected, OutcomeUnknown:
            return False
        finally:
            await client.close()
        return True


system = Store


async def node(address: tuple[str, int], others: Sequence[tuple[str, int]]) -> None:
    """Run one node of the store."""
    from aiohttp import ClientSession, ClientTimeout, web

    values: dict[str, str] = {}

    async def get(request: web.Request) -> web.Response:
        return web.Response(text=values.get(request.path, ""))

    async def put(request: web.Request) -> web.Response:
        values[request.path] = await request.text()
        if "copy" not in request.query:
            copies = (copy(other, request.path) for other in others)
            await asyncio.gather(*copies, return_exceptions=True)
        return web.Response()

    async def copy(other: tuple[str, int], path: str) -> None:
        url = "http://{}:{}{}?copy".format(*other, path)
        async with session.put(url, data=values[path]):
            pass

    app = web.Application()
    app.add_routes([web.get("/{key:.*}", get), web.put("/{key:.*}", put)])
    async with ClientSession(timeout=ClientTimeout(0.2)) as session:
        runner = web.AppRunner(app)
        await runner.setup()
        await web.TCPSite(runner, *address).start()
        await asyncio.Event().wait()


if __name__ == "__main__":
    listen_address, *rest = json.loads(sys.argv[1])
    asyncio.run(node(listen_address, rest))
