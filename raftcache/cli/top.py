"""The ``top`` command, which shows the usage report."""

import json
import os
import re
import time
from base64 import b64decode
from collections.abc import Iterator, Mapping
from typing import Annotated, Any, Final
from urllib.parse import urlencode

import typer
lazy from rich.console import RenderableType

from raftcache.cli.options import UrlsOption
from raftcache.cli.status import new_console, new_table
from raftcache.common.terminal import echo, printable_key
from raftcache.common.units import format_bytes
from raftcache.tools import http_client
from raftcache.tools.errors import EXIT_FAILURE, CommandError, UsageError
from raftcache.tools.formatting import format_list

REFRESH_S: Final = 2.0
_COLUMNS: Final = ("keys", "bytes", "protected_bytes", "reads", "writes", "hit_ratio", "evictions")
_ESCAPE: Final = re.compile(rb"\\\\|\\x([0-9a-fA-F]{2})")


def top(
    prefix: Annotated[
        str,
        typer.Argument(
            metavar="[PREFIX]", help="The prefix to open, as it is printed.", show_default=False
        ),
    ] = "",
    limit: Annotated[int, typer.Option(metavar="N", help="Maximum number of prefixes.")] = 20,
    watch: Annotated[bool, typer.Option("--watch", help="Refresh until interrupted.")] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print the report as JSON.")] = False,
    url: UrlsOption = None,
) -> None:
    """Show keys, memory and traffic by prefix, and the hottest and largest keys.

    The report covers all nodes and protocols. Traffic is that of the last minute, and ~ marks an
    estimate. In names, unprintable bytes are hexadecimal escapes, and backslashes are doubled.

    Exit status: 0 on success; 1 if the report is partial; 2 on a usage error; 3 if no node is
    reachable or the request is denied.
    """
    urls = http_client.base_urls(url)
    console = new_console(markup=False)
    name = _ESCAPE.sub(lambda x: bytes([int(x[1], 16)]) if x[1] else b"\\", os.fsencode(prefix))
    path = f"/v1/usage?{urlencode({'prefix': name, 'limit': limit})}"
    for report in _reports(urls, path):
        if as_json:
            echo(json.dumps(report, indent=None if watch else 2))
        else:
            if watch:
                console.clear()
            console.print(*_render(report), sep="\n")
        if not watch:
            raise typer.Exit(
                EXIT_FAILURE if report["missing_nodes"] + report["missing_groups"] else 0
            )


def _reports(urls: list[str], path: str) -> Iterator[Any]:
    """Yield reports forever. Only the first request must succeed."""

    def fetch() -> Any:
        response = http_client.request(urls, "GET", path)
        if response.status != 200:
            error = UsageError if response.status == 400 else http_client.UnavailableError
            raise error(response.detail)
        return response.json

    yield fetch()
    while True:
        time.sleep(REFRESH_S)
        try:
            yield fetch()
        except CommandError as error:
            echo(f"Cannot refresh the report: {error}", err=True)


def _render(report: Mapping[str, Any]) -> Iterator[RenderableType]:
    sums = [{"prefix": f"({name})", **report[name]} for name in ("other", "total")]
    for title, field, rows, columns, estimated in (
        ("Prefixes", "prefix", report["prefixes"] + sums, _COLUMNS, report["estimated"]),
        ("Hottest sampled keys", "key", report["hottest"], ("reads", "writes"), _COLUMNS),
        ("Largest sampled keys", "key", report["largest"], ("bytes",), ()),
    ):
        headings = [each.removesuffix("_bytes").replace("_", " ") for each in columns]
        table = new_table(title, [field], headings)
        table.min_width = len(title)
        for row in rows:
            table.add_row(_name(row, field), *(_cell(x, row[x], x in estimated) for x in columns))
        if rows:
            yield table
    yield f"Traffic is that of the last {report['window_s']} s. ~ marks an estimate."
    if report["restricted"]:
        yield "Only the prefixes that this user may read are included."
    if nodes := report["missing_nodes"]:
        yield f"Partial report: the traffic of {format_list(nodes)} is missing."
    if groups := report["missing_groups"]:
        yield f"Partial report: the keys of these groups are missing: {format_list(groups)}."


def _cell(column: str, value: Any, estimated: bool) -> str:
    if value is None:
        return "-"
    number = format(value, ".1%" if column == "hit_ratio" else ",")
    return "~" * estimated + (format_bytes(value) if column.endswith("bytes") else number)


def _name(row: Mapping[str, Any], field: str) -> str:
    """Return a name without any character that could control the terminal."""
    name = row[field].encode() if field in row else b64decode(row[f"{field}_base64"])
    text = printable_key(name.decode(errors="surrogateescape"))
    return text + ("..." if row.get("truncated") else "")
