"""Tests that a finished run is freed."""

import gc
from collections.abc import Iterator

from jepsen_like.simulation.cleanup import freed_on_exit
from jepsen_like.simulation.cluster import SimNode
from jepsen_like.simulation.options import Options
from jepsen_like.simulation.run import run
from raftcache.cache.engine import fiber
from tests.support.cluster.stage import Stage


def unfreed_nodes() -> int:
    """Count the nodes of the last run. Weak references would miss resurrected ones."""
    return sum(type(each) is SimNode for each in gc.get_objects())


def test_run_is_freed() -> None:
    assert run(1, Options(seconds=1.0, groups=1, families=())).violations == []
    assert unfreed_nodes() == 0


def test_node_with_suspended_fiber_is_freed() -> None:
    def suspend(node: SimNode) -> None:
        fiber.Fiber(node.runtime.tick, lambda: (node, fiber.wait(lambda _: None))).start()

    with freed_on_exit():
        suspend(Stage(size=1).node())
        assert unfreed_nodes() == 1
    assert unfreed_nodes() == 0


def test_garbage_that_finalizers_resurrect_is_freed() -> None:
    def blocked(cycle: list[object], resurrections: int) -> Iterator[None]:
        try:
            yield
        finally:
            if resurrections:
                block(cycle, resurrections - 1)

    def block(cycle: list[object], resurrections: int) -> None:
        steps = blocked(cycle, resurrections)
        next(steps)
        cycle.append(steps)

    with freed_on_exit():
        block([Stage(size=1).node()], 4)
    assert unfreed_nodes() == 0
