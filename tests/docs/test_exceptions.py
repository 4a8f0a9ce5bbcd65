"""Tests that warnings about lost, repeated or stale data refer to a list of exceptions."""

from __future__ import annotations

import re

from tests.support.paths import ROOT

ADMONITION = re.compile(r"^( *)!!! .*\n(?:\n*\1    .*\n)*", re.MULTILINE)
ADMISSION = re.compile(
    r"\b((is|are|be) (lost|stale)|twice|applied again|outdated value|not linearizable"
    r"|part(ial)?ly applied|(lose|discard|erase)s? (acknowledged|a job|data|writes))\b"
)
GENERATED_FROM_HELP = ROOT / "docs/reference/cli.md"


def test_warnings_about_weaker_guarantees_link_to_exceptions() -> None:
    warnings = [
        f"{path.name}: {' '.join(found[0].split())}"
        for path in sorted((ROOT / "docs").rglob("*.md"))
        if path != GENERATED_FROM_HELP
        for found in ADMONITION.finditer(path.read_text())
    ]
    admissions = [text for text in warnings if ADMISSION.search(text)]
    assert admissions
    assert [text for text in admissions if ".md#exceptions" not in text] == []
