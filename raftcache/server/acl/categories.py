"""Command names that ACL rules can refer to, such as ``get`` and ``config|set``, with their
categories.

Each Redis command registers itself when it is declared. Redis commands that raftcache does not
implement are registered too, because rules written for Redis refer to them and some HTTP endpoints
are authorized under their names.
"""

from __future__ import annotations

from typing import Final

from raftcache.compat.redis.commands.spec import CATEGORIES as CATEGORIES
from raftcache.compat.redis.commands.spec import COMMAND_CATEGORIES as COMMAND_CATEGORIES

ADMIN: Final = "admin dangerous slow"


def register(name: str, categories: str) -> None:
    """Register the ACL categories of a name that is not a declared command.

    ``categories`` is a space-separated list.
    """
    COMMAND_CATEGORIES[name] = frozenset(categories.split())


def has_subcommands(name: str) -> bool:
    """Return whether ``name`` is a container command, such as ``config``."""
    return f"{name}|help" in COMMAND_CATEGORIES


_UNSUPPORTED_CLUSTER_SUBCOMMANDS: Final = (
    "addslots addslotsrange bumpepoch cancelslotmigrations count-failure-reports delslots"
    " delslotsrange failover flushslot flushslots forget getslotmigrations meet migrateslots"
    " migration replicas replicate reset saveconfig set-config-epoch setslot slaves syncslots"
)
for _categories, _names in {
    ADMIN: "metrics bgrewriteaof bgsave commandlog debug failover pfdebug pfselftest psync replconf"
    " replicaof save slaveof sync "
    + " ".join(f"cluster|{x}" for x in _UNSUPPORTED_CLUSTER_SUBCOMMANDS.split()),
    "keyspace write dangerous slow": "migrate restore-asking swapdb",
    "slow": "client|capa client|import-source cluster|myshardid cluster|slot-stats clusterscan"
    " lolwut msetex script|debug script|show waitaof xackdel xdelex",
}.items():
    for _name in _names.split():
        register(_name, _categories)
