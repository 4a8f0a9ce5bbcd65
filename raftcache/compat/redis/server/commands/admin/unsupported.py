"""Explanations for Redis commands that raftcache does not support, and a stub of ``MODULE``."""

from functools import partial
from typing import Final

from raftcache.compat.redis.commands.spec import SERVER, CommandSpec
from raftcache.compat.redis.server.plans import Plan
from raftcache.compat.redis.server.replies import EMPTY, RedisError
from raftcache.compat.redis.server.session import Session

_command = partial(CommandSpec, "server")

UNSUPPORTED_REASONS: Final = {
    name: reason
    for reason, names in {
        "raftcache does not support swapping databases": "swapdb",
        "raftcache manages persistence automatically": "save bgsave bgrewriteaof waitaof",
        "raftcache manages replication automatically": "replicaof slaveof failover"
        " psync sync replconf migrate restore-asking",
        "raftcache does not support Redis Functions; use EVAL": "function fcall fcall_ro",
        "raftcache does not support hash field TTLs; use separate keys with TTLs": "hexpire"
        " hpexpire hexpireat hpexpireat hgetex hsetex",
        "not supported by raftcache": "debug lolwut pfdebug pfselftest",
    }.items()
    for name in names.split()
}


def unsupported_hint(name: bytes) -> str:
    """Return the explanation to append to an unknown-command error, which may be empty."""
    reason = UNSUPPORTED_REASONS.get(name[:128].decode(errors="replace").lower())
    return "" if reason is None else f": {reason}"


@_command(
    "module",
    -2,
    SERVER,
    secret_at=2,
    subcommands={"list": 2, "load": -3, "loadex": -3, "unload": 3},
    admin="list load loadex unload",
    summary="Lists the loaded modules, of which there are none.",
)
def module(session: Session, args: list[bytes]) -> Plan:
    if args[1].upper() == b"LIST":
        return EMPTY
    raise RedisError("ERR raftcache does not support modules")
