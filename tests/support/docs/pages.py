"""Commands and code that readers can paste from a page of documentation, and the way to run them.

A line of shell may end with a comment that says what to expect: the status of a ``curl``
(``# 201``), the exit status (``# exit 1``), or else the last line printed, as a terminal shows it
(``# "hello"``, ``# (integer) 5``).
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

from tests.support.paths import ROOT

PAGES: Final = tuple(
    str(path.relative_to(ROOT))
    for pattern in ("*.md", "docs/*.md", "docker/*.md")
    for path in sorted(ROOT.glob(pattern))
)


@dataclass(frozen=True, slots=True)
class Block:
    """A fenced block of a page. ``heading``: of the section it is in."""

    heading: str
    language: str
    text: str


def read(page: str) -> str:
    """The text of a page, named by its path in the repository."""
    return (ROOT / page).read_text()


def blocks(page: str, language: str) -> list[Block]:
    """All fenced blocks of a page in this language, in order."""
    found, heading = [], ""
    for part in re.finditer(r"^```(\w*)\n(.*?)^```$|^#+ ([^\n]*)$", read(page), re.M | re.S):
        if part[3] is not None:
            heading = part[3].strip()
        elif part[1] == language:
            found.append(Block(heading, language, part[2]))
    return found


def shell_lines(page: str, *headings: str) -> list[str]:
    """The lines of a page's shell blocks, or of those under ``headings``; comments of a whole line
    are left out, and what a backslash continues is one line."""
    text = "".join(
        block.text for block in blocks(page, "sh") if not headings or block.heading in headings
    )
    lines = re.sub(r"\\\n\s*", "", text).splitlines()
    return [line for line in lines if line.strip() and not line.startswith("#")]


def expected_end(line: str) -> tuple[str, str]:
    """A line's command, and the comment behind it."""
    command, *comment = re.split(r"\s+# ", line, maxsplit=1)
    return command, comment[0].strip() if comment else ""


def showing_status(command: str) -> str:
    """A ``curl`` whose last line is the status of the answer."""
    return command.replace("curl ", r"curl -s -w '\n%{http_code}' ", 1)


def check(line: str, code: int, printed: str, errors: str = "") -> None:
    """Compare how a command ended with what its line says."""
    expected = expected_end(line)[1]
    exits = re.fullmatch(r"exit (\d+)", expected)
    assert code == (int(exits[1]) if exits else 0), f"{line}\n{printed}\n{errors}"
    if expected and not exits:
        last = (printed.splitlines() or [""])[-1]
        plain = re.sub(r'^\(integer\) |^\(nil\)$|^"|"$', "", expected)
        assert last == plain, f"{line}\n{printed}\n{errors}"
