"""The clients of a simulated run."""

from __future__ import annotations

import pytest

from jepsen_like.simulation.options import Options
from jepsen_like.simulation.run import run

pytestmark = pytest.mark.integration


def test_no_value_is_written_twice() -> None:
    """The checkers rely on it, and idempotency tokens have the same source. Without faults the
    clients are replaced twice."""
    history = run(1, Options(seconds=2.0, groups=1, families=())).history
    values = [operation.args[0] for operation in history if operation.op == "set"]
    assert len(set(values)) == len(values) > 0
