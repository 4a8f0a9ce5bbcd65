"""Reader and writer of the tables in docs/reference/client-compatibility.md."""

import re
from collections.abc import Mapping
from typing import Final

from tests.support.clients.runner import Example, ExampleResult
from tests.support.docs.pages import read
from tests.support.paths import ROOT
from tests.works_with.uses import find_examples

PAGE: Final = "docs/reference/client-compatibility.md"
_HEADINGS: Final = {
    "python": "Python",
    "node": "Node.js",
    "debian": "PHP, Ruby, Go, Java, Perl and tools",
    "failover": "Client failover",
    "jobs": "Job queues under failures",
}
_TABLE_HEADER: Final = "| Software | Tested features | Program | Result |\n|---|---|---|---|\n"
_TABLE: Final = re.compile(r"(?:^\|.*\n)+", re.MULTILINE)
_DETAILS: Final = re.compile(
    r", with args beginning|: raftcache |: not supported by| script: |; it was"
)


def description_cells(example: Example) -> str:
    """Return the first three table cells of an example: the library, what was tested, and the name
    of the program.
    """
    return f"| {example.software} | {example.description} | `{example.name}` |"


def outcome(example: Example, result: ExampleResult) -> str:
    """Return the text of the result cell."""
    if result.works:
        return "works"
    return f"not yet, needs {example.needs}" if example.needs else "**fails**"


def row(example: Example, result: ExampleResult) -> str:
    """Return the table row of an example. A failure includes the server's first error."""
    error = ""
    if not result.works and result.server_errors:
        error = f": `{_DETAILS.split(result.server_errors[0])[0]}`"
    return f"{description_cells(example)} {outcome(example, result)}{error} |"


def current_row(example: Example) -> str:
    """Return the example's current row on the page, or an empty string if it has none."""
    start = description_cells(example)
    return next((line for line in read(PAGE).splitlines() if line.startswith(start)), "")


def write(rows: Mapping[Example, str]) -> None:
    """Update ``rows`` on the page and keep the other rows. Passing examples are listed first."""
    text = read(PAGE)
    for category, heading in _HEADINGS.items():
        found = [
            rows.get(example) or current_row(example)
            for example in find_examples()
            if example.category == category
        ]
        found = sorted(filter(None, found), key=lambda line: not line.endswith("| works |"))
        old = _TABLE.search(text, text.index(f"\n## {heading}\n"))
        assert old, f"no table under the heading {heading}"
        table = _TABLE_HEADER + "".join(f"{line}\n" for line in found)
        text = text[: old.start()] + table + text[old.end() :]
    (ROOT / PAGE).write_text(text)
