"""The test files of the default tier, relative to the repository root."""

from typing import Final

from tests.support.paths import ROOT

_LINES: Final = (ROOT / "tests/default_tier.txt").read_text().splitlines()
DEFAULT_FILES: Final = frozenset(line for line in _LINES if line and not line.startswith("#"))
