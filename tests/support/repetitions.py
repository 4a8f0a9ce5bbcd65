"""Repetition counts of randomized tests. The nightly tier runs more repetitions than the others."""

import os
from typing import Any

import pytest

DEFAULT_EXAMPLES = 30
EXAMPLES = int(os.environ.get("RAFTCACHE_EXAMPLES", DEFAULT_EXAMPLES))
"""Default number of examples per Hypothesis property. Other counts are multiples of this one.

``tests/test_properties.py`` and the sanitizer runs set other values.
"""


def nightly(*values: Any) -> Any:
    """Return a case for ``pytest.mark.parametrize`` that runs only in the nightly tier."""
    return pytest.param(*values, marks=pytest.mark.nightly)


def seeds(regular: int, total: int) -> list[Any]:
    """Return the seeds below ``total``. Those from ``regular`` onward are in the nightly tier."""
    return [*range(regular), *map(nightly, range(regular, total))]
