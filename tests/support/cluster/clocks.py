"""Wall clock faults and restarts for a ``Stage``."""

from collections.abc import Sequence

from jepsen_like.simulation.env.process import START_TIME
from tests.support.cluster.stage import Stage

DAY_S = 86_400.0


def step_all(stage: Stage, seconds: float) -> None:
    for name in stage.cluster.names:
        stage.cluster.step_clock(name, seconds)


def time_error_s(stage: Stage) -> float:
    """Return the largest error of any node's cluster time."""
    return max(
        abs(x.wall() - START_TIME - stage.scheduler.now) for x in stage.cluster.nodes.values()
    )


def restart(stage: Stage, down_s: float = 0.1, names: Sequence[str] = ()) -> None:
    """Restart ``names``, or all nodes, without waiting for a leader."""
    names = names or stage.cluster.names
    for name in names:
        stage.cluster.crash(name, power=False)
    stage.wait(down_s)
    for name in names:
        stage.cluster.start(name)
    stage.until(lambda: {*names} <= stage.cluster.nodes.keys())
