"""Replies to the Redis commands and scripts that a state machine cannot evaluate alone."""

import re
from collections.abc import Iterable
from typing import Final

from raftcache.compat.redis.server.parser import split_inline
from tests.support.cluster.stage import Stage
from tests.support.paths import ROOT
from tests.support.resp.simulated_client import Client

SCRIPTS: Final = "strings", "bitmaps", "keys", "transactions", "lua", "lua_libraries"
_VARIES: Final = re.compile(
    r"\bP?TTL\b|TIME|RANDOM|SCAN|^KEYS|HELLO|HELP|INFO|MEMORY|/0|'-1', 16", re.I
)
"""Commands whose replies depend on the clock, the hash seed, the release or the CPU."""


def lines_of(name: str) -> list[str]:
    text = (ROOT / f"tests/compat/redis/server/scripts/{name}.txt").read_text()
    return [x for x in text.splitlines() if x and x[0] != "#" and not _VARIES.search(x)]


def send(lines: Iterable[str]) -> dict[str, str]:
    """Return the reply to each numbered line. An error is reduced to its code."""
    client = Client(Stage(durable=False, size=1, groups=1, native=True), "n1")
    replies = {}
    for line in lines:
        (reply,) = client.pipeline((*split_inline(line.encode())[1:],))
        replies[line] = re.sub(r"(?m)^(-[A-Z]+) [^\r]*", r"\1", reply.decode("latin-1"))
    return replies


def record() -> dict[str, str]:
    lines = (line for name in SCRIPTS for line in ("RESET", "FLUSHALL", *lines_of(name)))
    return send(f"{number} {line}" for number, line in enumerate(lines))
