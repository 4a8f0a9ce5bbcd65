"""Render the Redis command table of docs/redis.md from the command declarations."""

from __future__ import annotations

import re
from collections import defaultdict
from typing import Final

from raftcache.server.resp.dispatch import TABLE

PAGE: Final = "docs/redis.md"
PLACE: Final = re.compile(
    r"(<!-- commands: make docs -->\n).*?(<!-- end of commands -->\n)", re.DOTALL
)
NAMES: Final = {
    "string": "strings",
    "bitmap": "bits",
    "hash": "hashes",
    "list": "lists",
    "set": "sets",
    "sorted-set": "sorted sets",
    "stream": "streams",
    "geo": "places",
    "hyperloglog": "HyperLogLogs",
    "generic": "keys",
    "transactions": "transactions",
    "scripting": "scripts",
    "pubsub": "messages",
    "connection": "connection",
    "server": "server",
    "cluster": "server",
    "sentinel": "Sentinel",
}
"""Redis's groups as the page calls them, in its order. Those of other types come first."""


def table() -> str:
    """A row for each group."""
    order = [*NAMES]
    rows: defaultdict[str, list[str]] = defaultdict(list)
    for each in sorted(
        TABLE.values(),
        key=lambda each: (order.index(each.group) if each.group in order else -1, each.name),
    ):
        options = " ".join(f"`{option}`" for option in each.options.split())
        shown = f"`{each.name.upper()}`" + (f" ({options})" if options else "")
        rows[NAMES.get(each.group, each.group)].append(shown)
    lines = [f"| {name} | {' '.join(commands)} |" for name, commands in rows.items()]
    return "\n".join(["| group | commands |", "|---|---|", *lines, ""])


def written(page: str) -> str:
    """The text of the page, with the table as it is now."""
    return PLACE.sub(lambda found: found[1] + table() + found[2], page)
