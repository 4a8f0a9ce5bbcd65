"""Faults that make a node of a ``Stage`` slow."""

from collections.abc import Callable, Iterable

from jepsen_like.faults.partitions import bidirectional_links
from tests.support.cluster.stage import Stage


def delay(stage: Stage, node: str, *peers: str, round_trip_s: float = 0.2) -> None:
    """Delay the links to ``peers``, or to all nodes."""
    stage.cluster.network.delay_spread = 0.2
    for link in bidirectional_links([node], peers or stage.cluster.names):
        stage.cluster.network.delay(*link, round_trip_s / 2)


def lose(stage: Stage, node: str) -> None:
    network = stage.cluster.network
    transit_time = stage.cluster.network.transit_time

    def with_loss(source: str, target: str) -> float:
        is_lost = node in (source, target) and network.random.random() < 0.1
        return transit_time(source, target) + 0.2 * is_lost

    network.transit_time = with_loss  # type: ignore[method-assign]


def throttle(stage: Stage, nodes: Callable[[], Iterable[str]], seconds: int) -> None:
    """Let ``nodes`` run for 5 ms of every 100 ms, as a CPU quota does."""
    for _ in range(10 * seconds):
        processes = [process for name in nodes() if (process := stage.cluster.process(name))]
        for process in processes:
            process.pause()
        stage.wait(0.095)
        for process in processes:
            process.resume()
        stage.wait(0.005)


def pause(stage: Stage, node: str) -> None:
    if process := stage.cluster.process(node):
        process.pause()
        stage.scheduler.call_later(0.24, process.resume)
        stage.scheduler.call_later(1.0, pause, stage, node)
