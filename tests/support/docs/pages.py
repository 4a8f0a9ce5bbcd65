"""Extraction and checking of the examples in documentation pages.

Shell examples have two forms:

- In an ``sh`` block, each line is a command. It may end with a comment that states the expected
  result: the HTTP status for ``curl`` (``# 201``), the exit status (``# exit 1``), or the last line
  of output as shown in a terminal (``# "hello"``).
- In a ``console`` block, a command starts with ``$ `` and is followed by its output. Every line
  shown must appear in the actual output, in order, but the actual output may have more lines.
  ``...`` matches any text. A number with 8 or more digits, such as a version, matches any such
  number, and later commands of the page that repeat it use the actual value. A comment after the
  command is an explanation, unless it states an exit status or an HTTP status.

Blocks may be indented, as they are in tabs and numbered steps.
"""

import re
import textwrap
from dataclasses import dataclass
from typing import Final

from tests.support.paths import ROOT

PAGES: Final = tuple(
    str(path.relative_to(ROOT))
    for pattern in ("*.md", "docs/**/*.md", "docker/*.md")
    for path in sorted(ROOT.glob(pattern))
)
LONG_NUMBER: Final = re.compile(r"\d{8,}")
_BLOCK_OR_HEADING: Final = re.compile(
    r"^( *)```(?P<language>\w*)[^\n]*\n(?P<text>.*?)^\1```$|^#+ (?P<heading>[^\n]*)$", re.M | re.S
)


@dataclass(frozen=True, slots=True)
class ShellExample:
    """A documented command and the lines of output that the page shows for it."""

    line: str
    output: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class CodeBlock:
    """A fenced code block and the heading of the section that contains it."""

    heading: str
    language: str
    text: str


def read(page: str) -> str:
    """Return the text of a page, given its path relative to the repository root."""
    return (ROOT / page).read_text()


def blocks(page: str, *languages: str) -> list[CodeBlock]:
    """Return the code blocks of a page that are in one of ``languages``, in order."""
    found = []
    heading = ""
    for part in _BLOCK_OR_HEADING.finditer(read(page)):
        if part["heading"] is not None:
            heading = part["heading"].strip()
        elif part["language"] in languages:
            found.append(CodeBlock(heading, part["language"], textwrap.dedent(part["text"])))
    return found


def shell_examples(page: str, *headings: str) -> list[ShellExample]:
    """Return the shell examples of a page, limited to the sections ``headings`` if given.

    Comment lines are dropped, and backslash continuations are joined.
    """
    examples: list[ShellExample] = []
    for block in blocks(page, "sh", "console"):
        if headings and block.heading not in headings:
            continue
        text = re.sub(r"\\\n\s*", "", block.text)
        if block.language == "sh":
            examples += (ShellExample(x) for x in text.splitlines() if x.strip() and x[0] != "#")
            continue
        for part in re.split(r"^\$ ", text, flags=re.MULTILINE)[1:]:
            line, *output = part.splitlines()
            line = re.sub(r"\s+# (?!exit \d+$|\d{3}$).*", "", line)
            examples.append(ShellExample(line, tuple(x for x in output if x.strip())))
    return examples


def shell_lines(page: str, *headings: str) -> list[str]:
    """Return the commands of ``shell_examples``, without their output."""
    return [example.line for example in shell_examples(page, *headings)]


def match_output(expected: tuple[str, ...], output: str) -> dict[str, str]:
    """Assert that ``output`` contains the ``expected`` lines of a ``console`` block.

    Returns:
        The actual value of each long number in ``expected``.
    """
    numbers: dict[str, str] = {}
    actual = (" ".join(line.split()) for line in output.splitlines())
    for line in expected:
        if line.strip() == "...":
            continue
        pattern = re.escape(" ".join(line.split())).replace(re.escape("..."), ".*")
        pattern = LONG_NUMBER.sub(lambda _: r"(\d{8,})", pattern)
        match = next(filter(None, map(re.compile(pattern).fullmatch, actual)), None)
        assert match, f"missing line: {line}\nactual output:\n{output}"
        numbers.update(zip(LONG_NUMBER.findall(line), match.groups(), strict=True))
    return numbers


def split_expected_result(line: str) -> tuple[str, str]:
    """Split a line into its command and the expected result in its trailing comment."""
    command, *comment = re.split(r"\s+# ", line, maxsplit=1)
    return command, comment[0].strip() if comment else ""


def with_status_output(command: str) -> str:
    """Modify a ``curl`` command to print the HTTP status as its last line."""
    return command.replace("curl ", r"curl -s -w '\n%{http_code}' ", 1)


def check(line: str, code: int, stdout: str, stderr: str = "") -> None:
    """Assert that a command's exit status and output match the expected result in ``line``."""
    expected = split_expected_result(line)[1]
    exit_match = re.fullmatch(r"exit (\d+)", expected)
    assert code == (int(exit_match[1]) if exit_match else 0), f"{line}\n{stdout}\n{stderr}"
    if expected and not exit_match:
        last = (stdout.splitlines() or [""])[-1]
        unquoted = re.sub(r'^\(integer\) |^\(nil\)$|^"|"$', "", expected)
        assert last == unquoted, f"{line}\n{stdout}\n{stderr}"
