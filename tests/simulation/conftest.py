"""Fixtures for tests of the simulator."""

from __future__ import annotations

import pytest

from tests.support.jepsen.world import World


@pytest.fixture
def world() -> World:
    made = World()
    for name in "abc":
        made.start(name)
    return made
