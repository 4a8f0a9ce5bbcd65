"""Progress reports of replica moves."""

from types import SimpleNamespace
from typing import Any

from raftcache.cluster.control.rebalance import Rebalancer


def test_time_estimate_excludes_the_wait_for_the_first_bytes() -> None:
    report = SimpleNamespace(learner="n4", copied_bytes=0)
    node: Any = SimpleNamespace(leader_report=lambda _: ("n1", report), sizes=[1000])
    move: Any = SimpleNamespace(group=0, source="n2", target="n4")
    rebalancer = Rebalancer(node, node, node, 0.0)
    estimates = []
    for now, copied in [(0.0, 0), (8.0, 0), (9.0, 100), (10.0, 200)]:
        report.copied_bytes = copied
        estimates.append(rebalancer._status(node, [move], now).seconds_left)
    assert estimates == [None, None, 9.0, 8.0]
