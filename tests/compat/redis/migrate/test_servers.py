"""Failover of the client that ``raftcache import`` uses for a Redis Cluster."""

from collections.abc import Sequence
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from raftcache.compat.redis.migrate import servers


@pytest.mark.parametrize(("nodes", "promoted"), [(n, i) for n in (2, 3, 4) for i in range(1, n)])
@pytest.mark.parametrize("queried", [0, 1])
async def test_failover_finds_the_only_reachable_node(
    monkeypatch: pytest.MonkeyPatch, nodes: int, promoted: int, queried: int
) -> None:
    reachable = [*range(nodes)]  # ports, with the master first

    async def connect(address: servers.RedisAddress, _login: object) -> Mock:
        async def execute(commands: Sequence[Sequence[object]]) -> list[Any]:
            if address.port not in reachable:
                raise ConnectionRefusedError
            slots = [[0, 16383, *([b"host", port] for port in reachable)]]
            return [slots if name == "CLUSTER" else address.port for name, *_ in commands]

        return Mock(execute=execute, database=0, run_id="id")

    monkeypatch.setattr(servers.RedisConnection, "open", connect)
    # A further retry raises an exception.
    monkeypatch.setattr(servers._RetryState, "wait", AsyncMock(side_effect=[None] * 2 * nodes))
    server = servers.RedisServer([servers.RedisAddress("host", queried)], Mock(), print)
    await server.find_masters(first=True)
    reachable[:] = [promoted]
    assert await server.run(0, [(b"key", [("GET", b"key")])]) == [[promoted]]
