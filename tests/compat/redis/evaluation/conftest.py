"""Fixtures for tests of a simulated cluster."""

import pytest

from tests.support.cluster.stage import Stage


@pytest.fixture
def stage() -> Stage:
    return Stage()
