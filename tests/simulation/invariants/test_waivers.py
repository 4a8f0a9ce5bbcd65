"""Tests that waivers are counted, and end where the documented exceptions do."""

from collections import Counter
from math import inf

import pytest

from jepsen_like.simulation.coverage import summary
from jepsen_like.waivers import WAIVERS, waive
from jepsen_like.workloads.queues import QueueOperation, QueueRound, check_round


def test_summary_lists_unused_waivers() -> None:
    counts = Counter[str]()
    used, unused, *_ = WAIVERS
    assert waive(counts, used)
    assert not waive(counts, unused, False)
    lines = {" ".join(line.split()) for line in summary([counts, counts])}
    assert {f"waived: {used} 2 in 2 runs", f"waived: {unused} 0 in 0 runs"} <= lines


@pytest.mark.parametrize(
    ("moves", "arrived", "valid"), [(0, [], True), (1, ["a"], True), (1, [], False)]
)
def test_unknown_move_may_not_lose_its_element(moves: int, arrived: list[str], valid: bool) -> None:
    history = QueueRound([QueueOperation(["q"], "a", 0, 1)], arrived=arrived)
    history.indeterminate_pops = [inf]
    history.indeterminate_moves = moves
    assert any(check_round(history, counts := Counter[str]())) is not valid
    assert counts.total() == 1 - moves
