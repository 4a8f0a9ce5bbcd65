"""Tests that warnings about lost, repeated or stale data refer to a list of exceptions."""

import re

from tests.support.paths import ROOT

ADMONITION = re.compile(r"^( *)!!! .*\n(?:\n*\1    .*\n)*", re.MULTILINE)
ADMISSION = re.compile(
    r"\b((is|are|be) (lost|stale)|twice|applied again|outdated value|not linearizable"
    r"|part(ial)?ly applied|(lose|discard|erase)s? (acknowledged|a job|data|writes))\b"
)
GENERATED_FROM_HELP = ROOT / "docs/reference/cli.md"
EXCEPTIONS = (ROOT / "docs/concepts/consistency.md").read_text().partition("\n## Exceptions\n")[2]


def test_warnings_about_weaker_guarantees_link_to_exceptions() -> None:
    warnings = [
        f"{path.name}: {' '.join(found[0].split())}"
        for path in sorted((ROOT / "docs").rglob("*.md"))
        if path != GENERATED_FROM_HELP
        for found in ADMONITION.finditer(path.read_text())
    ]
    admissions = [text for text in warnings if ADMISSION.search(text)]
    assert admissions
    headings = ["Exceptions", *re.findall(r"^#+ (.+)", EXCEPTIONS, re.MULTILINE)]
    links = [f".md#{heading.lower().replace(',', '').replace(' ', '-')})" for heading in headings]
    assert [text for text in admissions if not any(link in text for link in links)] == []


def test_every_exception_has_a_remedy() -> None:
    cases = EXCEPTIONS.split("\n#### ")[1:]
    assert cases
    assert [case for case in cases if "**What to do:**" not in case] == []
