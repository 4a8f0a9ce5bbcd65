"""Tests of the check of the C layers in ``make lint``."""

import runpy
from pathlib import Path

import pytest

from tests.support.paths import ROOT

HIGHER = "static int table[1] = {1};\nstatic int helper(void) { return 1; }\n"


@pytest.mark.parametrize(
    ("directory", "source", "message"),
    [
        ("base", '#include "../compat/higher.h"', "includes ../compat/higher.h"),
        ("base", "static int helper(void);", "both declare helper"),
        ("base", "static int other, table[1];", "both declare table"),
        ("compat", "int helper(void);", "both declare helper"),
        ("extras", "", "extras is not listed"),
    ],
)
def test_check_reports_violation(tmp_path: Path, directory: str, source: str, message: str) -> None:
    for name, text in ("compat/higher.h", HIGHER), (f"{directory}/lower.h", source):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    violations = runpy.run_path(str(ROOT / ".ci" / "check_layers.py"))["violations"]
    assert message in next(violations(tmp_path))
