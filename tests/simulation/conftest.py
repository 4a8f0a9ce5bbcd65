"""Fixtures for the simulator tests."""

import pytest

from tests.support.jepsen.world import World


@pytest.fixture
def world() -> World:
    result = World()
    for name in "abc":
        result.start(name)
    return result
