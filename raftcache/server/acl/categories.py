"""The names of commands in rules, such as ``get`` and ``config|set``, and their categories.

Each Redis command is registered by its declaration. Those of Redis that raftcache does not have are
known, too: rules that were written for Redis name them, and endpoints of HTTP count as some.
"""

from __future__ import annotations

from typing import Final

CATEGORIES: Final = (
    *("keyspace", "read", "write", "set", "sortedset", "list", "hash", "string", "bitmap"),
    *("hyperloglog", "geo", "stream", "pubsub", "admin", "fast", "slow", "blocking", "dangerous"),
    *("connection", "transaction", "scripting"),
)
"""Redis's categories of commands, in its order."""
ADMIN: Final = "admin dangerous slow"
CATEGORIES_OF: Final[dict[str, frozenset[str]]] = {}
"""The categories of each command and subcommand."""


def register(name: str, categories: str) -> None:
    """Let rules name a command. ``categories`` are separated by spaces."""
    CATEGORIES_OF[name] = frozenset(categories.split())


def has_subcommands(name: str) -> bool:
    """Whether the first argument of a command is part of its name."""
    return f"{name}|help" in CATEGORIES_OF


_OTHER_CLUSTER: Final = (
    "addslots addslotsrange bumpepoch cancelslotmigrations count-failure-reports delslots"
    " delslotsrange failover flushslot flushslots forget getslotmigrations meet migrateslots"
    " migration replicas replicate reset saveconfig set-config-epoch setslot slaves syncslots"
)
for _categories, _names in {
    ADMIN: "metrics bgrewriteaof bgsave commandlog debug failover pfdebug pfselftest psync replconf"
    " replicaof save slaveof sync " + " ".join(f"cluster|{x}" for x in _OTHER_CLUSTER.split()),
    "keyspace write dangerous slow": "migrate restore-asking swapdb",
    "slow": "client|capa client|import-source cluster|myshardid cluster|slot-stats clusterscan"
    " lolwut msetex script|debug script|show waitaof xackdel xdelex",
}.items():
    for _name in _names.split():
        register(_name, _categories)
