"""Tests for the workers of a simulated run."""

import pytest

from jepsen_like.simulation.options import Options
from jepsen_like.simulation.run import run

pytestmark = pytest.mark.integration


def test_workers_write_unique_values() -> None:
    """The checkers rely on uniqueness, even across the worker replacements of a fault-free run."""
    history = run(1, Options(seconds=2.0, groups=1, families=())).history
    writes = [(each.args[0], each.key, each.start) for each in history if each.op == "set"]
    assert len({(value, key) for value, key, _ in writes}) == len(writes) > 0
    # A multi-key command is recorded once per key, and only those records may share a value.
    assert len({(value, start) for value, _, start in writes}) == len({x[0] for x in writes})
