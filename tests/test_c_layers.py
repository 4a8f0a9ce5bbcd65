"""Tests of the check of the C layers in ``make lint``."""

import runpy
from pathlib import Path

import pytest

from tests.support.paths import ROOT

HIGHER = "enum { LIMIT };\nstatic int table[1] = {1};\nstatic int helper(void) { return 1; }\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("directory", "source", "message"),
    [
        ("base", '#include "../compat/higher.h"', "includes ../compat/higher.h"),
        ("base", "static int use(void) { return helper(); }", "base does not compile"),
        ("base", "static int limit = LIMIT;", "base does not compile"),
        ("base", "static void use(void) { int helper(void); }", "base does not compile"),
        ("base", "static int helper(void);", "declares helper, which belongs to compat"),
        ("base", "static int other, table[1];", "declares table, which belongs to compat"),
        ("extras", "", "extras is not listed"),
    ],
)
def test_check_reports_violation(tmp_path: Path, directory: str, source: str, message: str) -> None:
    for name, text in ("compat/higher.h", HIGHER), (f"{directory}/lower.h", source):
        (tmp_path / name).parent.mkdir()
        (tmp_path / name).write_text(text)
    violations = runpy.run_path(str(ROOT / ".ci" / "check_layers.py"))["violations"]
    assert message in next(violations(tmp_path))
