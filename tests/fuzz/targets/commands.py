"""Commands of Redis clients, a line each, quoted as people type them: every one is answered,
whatever its arguments are, and none with a bug."""

from __future__ import annotations

import re
from functools import cache
from typing import Any, cast

from raftcache.server.resp import RespServer
from raftcache.server.resp.parser import split_inline
from raftcache.server.resp.replies import ProtocolError
from tests.support.cluster.stage import Stage
from tests.support.resp.simulated_client import front_end
from tests.support.resp.wire import command, end_of_reply
from tests.support.server.transport import Transport

SILENT = re.compile(rb"(?i)quit|shutdown|post|host:|reply|kill")
"""Commands that end the connection, or its replies."""
GROUPS = 2
EMPTY = command("FLUSHALL") + command("SCRIPT", "FLUSH")


@cache
def served() -> tuple[Stage, RespServer]:
    """A node in virtual time, and its front end."""
    stage = Stage(durable=False, size=1, groups=GROUPS)
    return stage, front_end(stage, "n1")


def run(data: bytes) -> None:
    """See above."""
    commands = []
    for line in data.split(b"\n"):
        try:
            words = split_inline(line)
        except ProtocolError:
            continue
        if words and not any(SILENT.fullmatch(word) for word in words[:2]):
            commands.append(command(*words))
    stage, server = served()
    client, connection = Transport(), server.connection()
    connection.connection_made(cast(Any, client))
    connection.data_received(EMPTY + b"".join(commands))
    connection.eof_received()
    stage.until(lambda: client.closed)
    connection.connection_lost(None)
    answer, at = client.data, 0
    for _ in range(len(commands) + 2):
        end = end_of_reply(answer, at)
        assert end is not None, "a command was not answered"
        assert not answer.startswith(b"-ERR a bug", at), answer[at:end]
        at = end
    assert at == len(answer)
