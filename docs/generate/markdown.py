"""Markdown formatting shared by the generators."""

import re
import textwrap
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final

type Row = tuple[str, ...]

_LITERAL: Final = re.compile(
    r"""
    `[^`]*`
    | (?<![\w/:-]) (?:
        raftcache\ (?:demo|bootstrap|remove-node|status) | raftcache\[\w+\] | force-recovery
        | (?:unix:/|[a-z0-9]+://) (?:\S*[\w/])?     # URLs
        | [\w=:-]*(?:/[\w:-]+-host:port) | [\w:,-]+\*[:*]* | \*\*
        | /[\w./]*\w                                # paths
        | --[a-z][a-z-]*                            # flags
        | [A-Za-z]+(?:_[A-Za-z0-9]+)+               # settings and environment variables
        | \w+\.(?:crt|key|crl) | KEY | NAME | VALUE
        | \[\[\w+\]\] | \{\w+\} | \* | @@ | @FILE | HOST:PORT | ID=HOST
    ) (?!\w)
    """,
    re.VERBOSE,
)


def prose(text: str) -> str:
    """Convert a paragraph of help text or of a docstring to one line of Markdown.

    Flags, setting names, paths and URLs are formatted as code.
    """
    line = " ".join(text.replace("``", "`").split())
    return _LITERAL.sub(lambda found: f"`{found[0].strip('`')}`", line)


def wrap(line: str) -> str:
    """Wrap a paragraph at 120 columns."""
    return textwrap.fill(line, 120, break_long_words=False, break_on_hyphens=False)


def paragraphs(text: str) -> list[str]:
    """Convert each paragraph of ``text`` with ``prose``, and wrap it."""
    return [wrap(prose(each)) for each in text.split("\n\n") if each.strip()]


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a table, or an empty string if there are no rows."""
    body = ["| " + " | ".join(row) + " |" for row in rows]
    return "\n".join([f"| {' | '.join(header)} |", "|---" * len(header) + "|", *body] * bool(body))


def shared_rows(rows: Iterable[Row]) -> list[Row]:
    """Return the rows that occur 3 or more times, and for each name only the most frequent."""
    by_name: dict[str, Row] = {}
    for row, count in Counter(rows).most_common():
        if count > 2:
            by_name.setdefault(row[0], row)
    return sorted(by_name.values(), key=lambda row: row[0].strip("`").lower())


def table_without(shared: Sequence[Row], link: str, header: Row, rows: Sequence[Row]) -> str:
    """Return a table of the rows that are not shared, then ``link`` and the others' names."""
    names = ", ".join(row[0] for row in rows if row in shared)
    return join(
        table(header, (row for row in rows if row not in shared)),
        wrap(f"{link}: {names}.") if names else "",
    )


def codes(names: Iterable[object], separator: str = ", ") -> str:
    """Format each name as code, and join them."""
    return separator.join(f"`{name}`" for name in names)


def join(*blocks: str) -> str:
    """Join the non-empty blocks of a page with blank lines."""
    return "\n\n".join(block.strip() for block in blocks if block)
