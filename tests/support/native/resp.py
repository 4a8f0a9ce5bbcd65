"""Send a byte stream to the RESP server, with or without the C fast path."""

from __future__ import annotations

from functools import cache
from typing import Any, cast

from raftcache.server.resp import RespServer
from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import front_end
from tests.support.resp.wire import command
from tests.support.server.transport import Transport

GROUPS = 3


@cache
def served(native: bool, groups: int = GROUPS) -> tuple[Stage, RespServer]:
    stage = Stage(durable=False, size=1, groups=groups)
    return stage, front_end(stage, "n1", native)


def replies(
    native: bool, pieces: list[tuple[bytes, int, bool]], groups: int = GROUPS
) -> tuple[bytes, bool]:
    stage, server = served(native, groups)
    client, connection = Transport(), server.connection()
    connection.connection_made(cast(Any, client))
    connection.data_received(command("FLUSHALL"))
    stage.wait(0.1)
    for data, cut, waits in pieces:
        for part in (data[:cut], data[cut:]):
            if part and not client.closed:
                connection.data_received(part)
        if waits:
            stage.wait(0.05)
    stage.wait(0.3)
    connection.connection_lost(None)
    return client.data, client.closed
