"""Helpers that send a byte stream to the RESP server, with or without the C fast path."""

from functools import cache
from typing import Any, cast

from raftcache.compat.redis.server.server import RespServer
from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import front_end
from tests.support.resp.wire import command
from tests.support.server.transport import Transport

GROUPS = 3


@cache
def shared_server(native: bool, groups: int = GROUPS) -> tuple[Stage, RespServer]:
    stage = Stage(durable=False, size=1, groups=groups)
    return stage, front_end(stage, "n1", native)


def replies(
    native: bool, chunks: list[tuple[bytes, int, bool]], groups: int = GROUPS
) -> tuple[bytes, bool]:
    stage, server = shared_server(native, groups)
    client = Transport()
    connection = server.connection()
    connection.connection_made(cast(Any, client))
    connection.data_received(command("FLUSHALL"))
    stage.wait(0.1)
    for data, split, wait in chunks:
        for part in (data[:split], data[split:]):
            if part and not client.closed:
                connection.data_received(part)
        if wait:
            stage.wait(0.05)
    stage.wait(0.3)
    connection.connection_lost(None)
    return client.data, client.closed
