"""Commands of Redis that raftcache does not have: errors that say so, and empty answers for tools
that list modules."""

from __future__ import annotations

from functools import partial
from typing import Final

from raftcache.server.resp.plans import Plan
from raftcache.server.resp.replies import (
    EMPTY,
    RedisError,
)
from raftcache.server.resp.session import Session
from raftcache.server.resp.table import SERVER, declare

_command = partial(declare, "server")

WHY_NOT: Final = {
    name: why
    for why, names in {
        "databases of raftcache cannot be exchanged": "swapdb",
        "what raftcache has acknowledged needs no saving": "save bgsave bgrewriteaof",
        "nodes of raftcache replicate to each other by themselves": "replicaof slaveof failover"
        " psync sync replconf migrate restore-asking",
        "raftcache has no such command": "debug lolwut pfdebug pfselftest",
    }.items()
    for name in names.split()
}
"""Redis's commands that are not there, and what the error says about each."""


def why_not(name: bytes) -> str:
    """The end of the error about an unknown command: empty if Redis does not know it either."""
    why = WHY_NOT.get(name[:128].decode(errors="replace").lower())
    return "" if why is None else f": {why}"


@_command(
    "module",
    -2,
    SERVER,
    secret_at=2,
    subcommands={"list": 2, "load": -3, "loadex": -3, "unload": 3},
    admin="list load loadex unload",
)
def module(session: Session, args: list[bytes]) -> Plan:
    """``MODULE``: there are none."""
    if args[1].upper() == b"LIST":
        return EMPTY
    raise RedisError("ERR raftcache has no modules")
