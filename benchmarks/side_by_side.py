"""Compares clusters that run at the same time and take turns: two versions, or two settings.

    python benchmarks/side_by_side.py one:groups=1 four:groups=4 eight:groups=8
    python benchmarks/side_by_side.py old:path=../old new:path=. [--turns 12] [--durable]

Each cluster is ``NAME:KEY=VALUE,...``. ``path`` is the directory of its ``raftcache`` package, such
as another checkout; every other key is a setting. In each turn every cluster
gets every load for a short time, so that other work on the machine disturbs all of them alike.
Clusters that wait take next to no CPU time. All are compared with the first one, by the median and
the quartiles of the ratios of all turns.
"""

from __future__ import annotations

import argparse
import contextlib
import signal
import statistics
import sys
from collections.abc import Sequence
from typing import Any

from measuring import machine
from measuring.figures import number, rate, text_table
from measuring.wire import BENCH, REDIS_BENCHMARK, WireRunning
from peers import Load, Through
from peers.raftcache_nodes import MAX_MEMORY, leader_first, of_checkout

from raftcache.testing.local_cluster import Cluster, Plan
from raftcache.tools.loadgen.protocols import DIALECTS
from raftcache.tools.loadgen.workload import Workload

HEADS = ("load", "cluster", "ops/s", "of the first", "quartiles", "CPU us/op", "of the first")


def plan(text: str, durable: bool) -> tuple[str, Plan]:
    """Parse ``NAME:KEY=VALUE,...``."""
    name, _, rest = text.partition(":")
    pairs = [each.partition("=") for each in rest.split(",") if each]
    if not name or not all(key and sign for key, sign, _ in pairs):
        raise argparse.ArgumentTypeError(f"{text!r} is not NAME:KEY=VALUE,...")
    settings = {key: value for key, _, value in pairs}
    path = settings.pop("path", None)
    environment = {} if path is None else of_checkout(path)
    groups = int(settings.pop("groups", "1"))
    settings = {"max_memory": MAX_MEMORY} | settings
    return name, Plan(
        groups=groups, port=0, memory=not durable, settings=settings, environment=environment
    )


class Turns:
    """Runs the turns. ``runs`` has the results of each load and cluster, one per turn."""

    def __init__(self, clusters: dict[str, Cluster], args: argparse.Namespace) -> None:
        self._args = args
        self._running = {
            name: WireRunning(
                cluster.pids,
                lambda cluster=cluster: leader_first(cluster, args.protocol),
                DIALECTS[args.protocol],
                redis_benchmark=("set", "get") if args.protocol == "resp" else (),
            )
            for name, cluster in clusters.items()
        }
        self.runs: dict[str, dict[str, list[dict[str, Any]]]] = {}

    def turn(self, number: int) -> None:
        """Measure every load on every cluster. Each turn begins with another cluster."""
        names = list(self._running)
        first = number % len(names)
        for load in loads(self._args):
            for name in [*names[first:], *names[:first]]:
                self._measure(name, self._running[name], load)

    def _measure(self, name: str, running: WireRunning, load: Load) -> None:
        generators = running.generators(load)
        generator = REDIS_BENCHMARK if REDIS_BENCHMARK in generators else BENCH
        runs = self.runs.setdefault(load.name, {}).setdefault(name, [])
        if not runs:
            # This writes the keys to read, moves the leaders to the clients, and tells
            # redis-benchmark how many requests a turn takes.
            running.fill(load)
            first = Load(load.workload, load.clients, self._args.warm_up, load.through)
            running.run(BENCH, first)
            running.run(generator, load)
        with machine.Watch(running.pids) as watch:
            run = running.run(generator, load)
        run["cpu_us"] = watch.servers_s * 1e6 / max(1, run["operations"])
        runs.append(run)

    def rows(self) -> list[list[str]]:
        """The rows of the table."""
        rows = []
        for load, clusters in self.runs.items():
            first = next(iter(clusters.values()))
            for name, runs in clusters.items():
                speeds = _ratios(runs, first, "ops_per_s")
                low, _, high = statistics.quantiles(speeds, n=4) if len(runs) > 1 else speeds * 3
                rows.append(
                    [
                        load,
                        name,
                        rate(statistics.median(run["ops_per_s"] for run in runs)),
                        f"{statistics.median(speeds):.0%}",
                        f"{low:.0%}, {high:.0%}",
                        number(statistics.median(run["cpu_us"] for run in runs), 1),
                        f"{statistics.median(_ratios(runs, first, 'cpu_us')):.0%}",
                    ]
                )
        return rows


def _ratios(runs: Sequence[dict[str, Any]], first: Sequence[dict[str, Any]], what: str) -> Any:
    return [a[what] / b[what] for a, b in zip(runs, first, strict=False)]


def loads(args: argparse.Namespace) -> list[Load]:
    """The loads of a turn."""
    found = []
    for text in args.loads.split(","):
        operation = text.rstrip("0123456789")
        depth = int(text[len(operation) :] or 1)
        workload = Workload(operation, args.keys, args.value_bytes, 0.0, depth)
        found.append(Load(workload, args.clients, args.seconds, Through(args.through)))
    return found


def main() -> int:
    """The command line."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("clusters", nargs="+", metavar="NAME:KEY=VALUE,...")
    parser.add_argument(
        "--loads", default="set,set16,get,get16", help="operations, with depths of pipelines"
    )
    parser.add_argument("--protocol", choices=list(DIALECTS), default="resp")
    parser.add_argument("--through", choices=[each.value for each in Through], default="leader")
    parser.add_argument("--clients", type=int, default=50)
    parser.add_argument("--keys", type=int, default=10_000)
    parser.add_argument("--value-bytes", type=int, default=100)
    parser.add_argument("--turns", type=int, default=12)
    parser.add_argument(
        "--seconds", type=float, default=1.0, help="duration of each load in a turn"
    )
    parser.add_argument(
        "--warm-up", type=float, default=3.0, help="seconds before the first turn, for each load"
    )
    parser.add_argument("--durable", action="store_true", help="keep the data on disk")
    args = parser.parse_args()
    try:
        plans = dict(plan(text, args.durable) for text in args.clusters)
    except argparse.ArgumentTypeError as error:
        parser.error(str(error))
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    with contextlib.ExitStack() as stack:
        clusters = {}
        for name, made in plans.items():
            clusters[name] = stack.enter_context(Cluster(made))
            clusters[name].wait_until_ready()
        turns = Turns(clusters, args)
        for turn in range(args.turns):
            print(f"turn {turn + 1} of {args.turns}", file=sys.stderr, flush=True)
            turns.turn(turn)
        print(text_table(HEADS, turns.rows(), 2))
    return 0


if __name__ == "__main__":
    sys.exit(main())
