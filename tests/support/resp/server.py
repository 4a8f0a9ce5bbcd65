"""An in-process node that serves RESP on the loopback interface."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from raftcache.compat.redis.components import RedisComponents
from raftcache.compat.redis.server.server import RespServer
from raftcache.config import Member, Settings
from raftcache.config.limits import Limits
from raftcache.node import Node
from raftcache.runtime.effects import AsyncioRuntime
from raftcache.server.net.context import ServerContext
from raftcache.server.net.limits import ConnectionLimiter
from raftcache.testing.ports import free_ports
from tests.support.resp.wire import Wire

GROUPS = 4


def free_port() -> int:
    return free_ports(1)[0]


class Served:
    """A running node, its RESP server, and the connections opened to it."""

    def __init__(self, node: Node, server: RespServer) -> None:
        self.redis = server.backend.redis
        self.node = node
        self.server = server
        self.port = server.traffic.port
        self._wires: list[Wire] = []

    async def connect(self) -> Wire:
        wire = await Wire.open(self.port)
        self._wires.append(wire)
        return wire

    async def call(self, *args: bytes | str | int) -> bytes:
        """Run one command on a new connection and return its reply."""
        wire = await self.connect()
        return await wire.call(*args)

    def close(self) -> None:
        for wire in self._wires:
            wire.close()


SMALL = Limits(
    max_value_bytes=100_000,
    max_key_bytes=200,
    max_response_bytes=250_000,
    max_script_keys=5000,
    max_script_memory=12_000_000,
    max_script_steps=3_000_000,
    max_command_time=10.0,  # allow for a busy machine
)


@pytest.fixture
async def served(request: pytest.FixtureRequest) -> AsyncIterator[Served]:
    """Yield a running node.

    An indirect parameter is the group count or a dictionary of settings.
    """
    param = getattr(request, "param", GROUPS)
    overrides = param if isinstance(param, dict) else {"groups": param}
    peer, resp = free_ports(2)
    member = Member(id="n1", peer=f"127.0.0.1:{peer}", http="127.0.0.1:1", resp=f"127.0.0.1:{resp}")
    overrides = {"groups": GROUPS, "fixed_membership": True} | overrides
    overrides.setdefault("max_value_bytes", SMALL.max_value_bytes)
    settings = Settings(node="n1", members=(member,), memory=True, **overrides)
    runtime = AsyncioRuntime()
    node = Node(settings, runtime)
    redis = RedisComponents(node)
    node.open()
    await node.start()
    async with asyncio.timeout(10):
        while node.not_ready_reason() is not None or not all(
            group.budget_bytes for group in node.status().groups
        ):
            await asyncio.sleep(0.001)
    context = ServerContext(node, SMALL, ConnectionLimiter(50))
    server = context.servers["resp"] = RespServer(context, redis)
    await server.start("127.0.0.1", resp)
    running = Served(node, server)
    yield running
    running.close()
    server.close()
    node.close()
    runtime.close()
