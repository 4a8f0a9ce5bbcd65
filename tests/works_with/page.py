"""The tables of docs/works-with.md."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Final

from tests.support.clients.runner import Result, Use
from tests.support.docs.pages import read
from tests.support.paths import ROOT
from tests.works_with.uses import uses

PAGE: Final = "docs/works-with.md"
_HEADINGS: Final = {
    "python": "Python",
    "node": "Node",
    "debian": "PHP, Ruby, Go, Java, Perl and tools",
    "failover": "When a node dies",
    "jobs": "A thousand jobs",
}
_DETAILS: Final = re.compile(r", with args beginning|: raftcache has no| script: |; it was")


def program(use: Use) -> str:
    """The first columns of a use: what was run."""
    return f"| [{use.software}](../{use.path.relative_to(ROOT)}) | {use.what} |"


def outcome(use: Use, result: Result) -> str:
    """The result."""
    if result.works:
        return "works"
    return f"not yet, needs {use.needs}" if use.needs else "**fails**"


def row(use: Use, result: Result) -> str:
    """A use in its table. With what fails there is the first error that the server answered."""
    answer = ""
    if not result.works and result.answers:
        answer = f": `{_DETAILS.split(result.answers[0])[0]}`"
    return f"{program(use)} {outcome(use, result)}{answer} |"


def written(use: Use) -> str:
    """The row that the page has; empty if it has none."""
    start = program(use)
    return next((line for line in read(PAGE).splitlines() if line.startswith(start)), "")


def write(rows: Mapping[Use, str]) -> None:
    """Put these rows into the page, and leave the others. What works comes first."""
    text = read(PAGE).partition("\n## ")[0]
    for room, heading in _HEADINGS.items():
        found = [rows.get(use) or written(use) for use in uses() if use.room == room]
        found = sorted(filter(None, found), key=lambda line: not line.endswith("| works |"))
        text += f"\n## {heading}\n\n| program | what was run | result |\n|---|---|---|\n"
        text += "".join(f"{line}\n" for line in found)
    (ROOT / PAGE).write_text(text)
