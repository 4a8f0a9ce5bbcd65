"""Skips the tests of the C extension under the pure-Python opt-in, and only then."""

import pytest

from raftcache.native import ENABLED


def pytest_runtest_setup() -> None:
    if not ENABLED:
        pytest.skip("pure Python was selected with RAFTCACHE_PURE_PYTHON=1")
