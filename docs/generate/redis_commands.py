"""Generator of the Redis command reference, from the command declarations."""

from collections import defaultdict
from typing import Final

from docs.generate.markdown import Row, codes, join, table, wrap
from docs.generate.missing import require
from raftcache.compat.redis.commands.spec import CommandSpec
from raftcache.compat.redis.server.commands.admin.unsupported import UNSUPPORTED_REASONS
from raftcache.compat.redis.server.dispatch import TABLE

_INTRODUCTION: Final = (
    "This page lists the {count} Redis commands that raftcache implements, with their subcommands"
    " and options. For their syntax, see the command references of"
    " [Redis](https://redis.io/docs/latest/commands/) and [Valkey](https://valkey.io/commands/)."
    " For guarantees and limits, see [Differences from Redis](redis-compatibility.md)."
    " `ACL CAT` lists the commands of each ACL category."
)
_GROUPS: Final = {
    "string": ("String", "strings-bitmaps-and-hyperloglogs"),
    "bitmap": ("Bitmap", "strings-bitmaps-and-hyperloglogs"),
    "hash": ("Hash", "hashes-and-sets"),
    "list": ("List", "lists"),
    "set": ("Set", "hashes-and-sets"),
    "sorted-set": ("Sorted set", "sorted-sets"),
    "stream": ("Stream", "streams"),
    "geo": ("Geospatial", "sorted-sets"),
    "hyperloglog": ("HyperLogLog", "strings-bitmaps-and-hyperloglogs"),
    "generic": ("Keyspace", "consistency"),
    "transactions": ("Transactions", "transactions"),
    "scripting": ("Scripting", "lua-scripts"),
    "pubsub": ("Pub/Sub", "pubsub"),
    "connection": ("Connection", "client-types"),
    "server": ("Server", "monitoring-commands"),
    "cluster": ("Cluster", "cluster-clients"),
    "sentinel": ("Sentinel", "sentinel-clients"),
}
"""The title of each command group and its anchor in ``redis-compatibility.md``, in page order."""
_REJECTED: Final = ("config|rewrite", "module|load", "module|loadex", "module|unload")
"""Subcommands that are declared only so that they can return a specific error."""
_REJECTED_COMMANDS: Final = ("shutdown",)
"""Commands that are declared for the same reason."""


def render() -> str:
    """Return the Markdown of the page."""
    rows: dict[str, list[Row]] = {group: [] for group in _GROUPS}
    commands = [x for x in TABLE.values() if x.name not in _REJECTED_COMMANDS]
    for command in sorted(commands, key=lambda command: command.name):
        require(
            command.group in rows,
            f"the command {command.name} has no section",
            f"Add its group, {command.group}, to _GROUPS in docs/generate/redis_commands.py",
        )
        require(
            command.summary,
            f"the command {command.name} has no description",
            "Add a summary to its declaration",
        )
        rows[command.group].append(_row(command))
    sections = (
        join(
            f"## {title}",
            f"See also the [differences from Redis](redis-compatibility.md#{anchor}).",
            table(("Command", "Summary", "Subcommands and options"), rows[group]),
        )
        for group, (title, anchor) in _GROUPS.items()
    )
    introduction = wrap(_INTRODUCTION.format(count=len(commands)))
    return join("# Redis commands", introduction, *sections, _unsupported())


def _row(command: CommandSpec) -> Row:
    subcommands = [x for x in sorted(command.subcommands) if f"{command.name}|{x}" not in _REJECTED]
    arguments = dict.fromkeys([*map(str.upper, subcommands), *command.options.split()])
    return f"`{command.name.upper()}`", command.summary, codes(arguments, " ")


def _unsupported() -> str:
    names_by_reason = defaultdict(list)
    for name, reason in UNSUPPORTED_REASONS.items():
        names_by_reason[reason].append(name.upper())
    rejected = codes(name.upper().replace("|", " ") for name in (*_REJECTED_COMMANDS, *_REJECTED))
    return join(
        "## Unsupported commands",
        "The following commands return `ERR unknown command` with an explanation:",
        table(
            ("Commands", "Explanation"),
            ((codes(names), reason) for reason, names in names_by_reason.items()),
        ),
        f"These commands also return an error: {rejected}.",
    )
