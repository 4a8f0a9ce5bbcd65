"""Fuzz target for Redis commands, given one per line in inline syntax.

Every command must get a reply, whatever its arguments, and none may cause an internal error.
"""

import re
from functools import cache
from typing import Any, cast

from raftcache.compat.redis.server.parser import split_inline
from raftcache.compat.redis.server.replies import ProtocolError
from raftcache.compat.redis.server.server import RespServer
from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import front_end
from tests.support.resp.wire import command, end_of_reply
from tests.support.server.transport import Transport

SILENT = re.compile(rb"(?i)quit|shutdown|post|host:|reply|kill")
"""Commands that close the connection or suppress replies."""
GROUPS = 2
RESET_COMMANDS = command("FLUSHALL") + command("SCRIPT", "FLUSH")


@cache
def shared_server() -> tuple[Stage, RespServer]:
    """Return a simulated node and its RESP server, shared by all inputs."""
    stage = Stage(durable=False, size=1, groups=GROUPS)
    return stage, front_end(stage, "n1")


def run(data: bytes) -> None:
    commands = []
    for line in data.split(b"\n"):
        try:
            args = split_inline(line)
        except ProtocolError:
            continue
        if args and not any(SILENT.fullmatch(arg) for arg in args[:2]):
            commands.append(command(*args))
    stage, server = shared_server()
    client = Transport()
    connection = server.connection()
    connection.connection_made(cast(Any, client))
    connection.data_received(RESET_COMMANDS + b"".join(commands))
    connection.eof_received()
    stage.until(lambda: client.closed)
    connection.connection_lost(None)
    replies = client.data
    offset = 0
    for _ in range(len(commands) + 2):
        end = end_of_reply(replies, offset)
        assert end is not None, "a command got no reply"
        assert not replies.startswith(b"-ERR internal error;", offset), replies[offset:end]
        offset = end
    assert offset == len(replies)
