"""Fixtures for tests of a simulated cluster."""

from __future__ import annotations

import pytest

from tests.support.cluster.stage import Stage


@pytest.fixture
def stage() -> Stage:
    return Stage()
