"""An in-process node that serves the memcached protocol, and a real memcached."""

import asyncio
import subprocess
from collections.abc import AsyncIterator, Iterator

import pytest

from raftcache.compat.memcached import MemcachedServer
from raftcache.config import Member, Settings
from raftcache.node import Node
from raftcache.runtime.effects import AsyncioRuntime
from raftcache.server.acl import Access
from raftcache.server.net.context import ServerContext
from raftcache.server.net.limits import ConnectionLimiter
from raftcache.testing.ports import free_ports
from tests.support.memcached.server import LIMITS, MemcachedFixture, Wire, wait_for_port
from tests.support.programs import program


@pytest.fixture
async def served(request: pytest.FixtureRequest) -> AsyncIterator[MemcachedFixture]:
    """Yield a running server. An indirect parameter sets its password."""
    member = Member(id="n1", peer=f"127.0.0.1:{free_ports(1)[0]}", http="127.0.0.1:1")
    settings = Settings(node="n1", members=(member,), memory=True, groups=4, fixed_membership=True)
    runtime = AsyncioRuntime()
    node = Node(settings, runtime)
    node.open()
    await node.start()
    async with asyncio.timeout(10):
        while node.not_ready_reason() is not None or not all(
            group.budget_bytes for group in node.status().groups
        ):
            await asyncio.sleep(0.001)
    clients = ConnectionLimiter(50)
    access = Access(getattr(request, "param", None), node.metrics.auth_failures)
    counters = node.metrics.front_end("memcached")
    server = MemcachedServer(ServerContext(node, LIMITS, clients, access), counters)
    running = MemcachedFixture(node, server, clients, await server.start("127.0.0.1", 0))
    yield running
    running.close()
    server.close()
    node.close()
    runtime.close()


@pytest.fixture(scope="module")
def memcached_port() -> Iterator[int]:
    """Start a real memcached and yield its port."""
    (port,) = free_ports(1)
    command = [program("memcached", "memcached"), "-l", "127.0.0.1", "-p", str(port), "-U", "0"]
    process = subprocess.Popen([*command, "-u", "nobody"])
    wait_for_port(port)
    yield port
    process.kill()
    process.wait()


@pytest.fixture
async def real_memcached(memcached_port: int) -> AsyncIterator[Wire]:
    wire = await Wire.open(memcached_port)
    yield wire
    wire.writer.close()
