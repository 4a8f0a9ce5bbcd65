"""Compare versions or configurations by running their clusters concurrently in interleaved rounds.

    python benchmarks/side_by_side.py one:groups=1 four:groups=4 eight:groups=8
    python benchmarks/side_by_side.py old:path=../old new:path=. [--rounds 12] [--durable]

Specify each cluster as ``NAME:KEY=VALUE,...``. ``path`` is the directory that contains its
``raftcache`` package, such as another checkout. Every other key is a node setting.

Each round runs every workload briefly against every cluster, so background load affects all
clusters equally. Idle clusters use negligible CPU time. Results are relative to the first cluster,
reported as the median and quartiles of the per-round ratios.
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
from measuring.stats import format_number, format_rate, text_table
from measuring.wire import BENCH, REDIS_BENCHMARK, SocketSystem
from systems import BenchmarkLoad, TargetNodes
from systems.raftcache_nodes import MAX_MEMORY, checkout_environment, leader_first

from raftcache.testing.local_cluster import ClusterSpec, LocalCluster
from raftcache.tools.loadgen.protocols import DIALECTS
from raftcache.tools.loadgen.workload import Workload

HEADERS = (
    "load",
    "cluster",
    "ops/s",
    "vs. first",
    "quartiles",
    "p99 ms",
    "CPU us/op",
    "vs. first",
)


def parse_cluster_spec(text: str, durable: bool) -> tuple[str, ClusterSpec]:
    """Parse ``NAME:KEY=VALUE,...`` into a cluster name and its configuration."""
    name, _, rest = text.partition(":")
    pairs = [each.partition("=") for each in rest.split(",") if each]
    if not name or not all(key and separator for key, separator, _ in pairs):
        raise argparse.ArgumentTypeError(f"invalid cluster {text!r}: expected NAME:KEY=VALUE,...")
    settings = {key: value for key, _, value in pairs}
    path = settings.pop("path", None)
    environment = {} if path is None else checkout_environment(path)
    groups = int(settings.pop("groups", "1"))
    settings = {"max_memory": MAX_MEMORY} | settings
    return name, ClusterSpec(
        groups=groups, port=0, memory=not durable, settings=settings, environment=environment
    )


class InterleavedComparison:
    """Benchmark driver that measures several running clusters in alternation.

    ``runs[load][cluster]`` lists the results of one workload on one cluster, one per repetition.
    """

    def __init__(self, clusters: dict[str, LocalCluster], args: argparse.Namespace) -> None:
        self._args = args
        self._running = {
            name: SocketSystem(
                cluster.pids,
                lambda cluster=cluster: leader_first(cluster, args.protocol),
                DIALECTS[args.protocol],
                redis_benchmark=("set", "get") if args.protocol == "resp" else (),
            )
            for name, cluster in clusters.items()
        }
        self.runs: dict[str, dict[str, list[dict[str, Any]]]] = {}

    def run_round(self, number: int) -> None:
        """Measure every workload once on every cluster.

        ``number`` is the index of this repetition. It selects the cluster that is measured first,
        so that the order rotates.
        """
        names = list(self._running)
        first = number % len(names)
        for load in build_loads(self._args):
            for name in [*names[first:], *names[:first]]:
                self._measure(name, self._running[name], load)

    def _measure(self, name: str, running: SocketSystem, load: BenchmarkLoad) -> None:
        generators = running.generators(load)
        generator = REDIS_BENCHMARK if REDIS_BENCHMARK in generators else BENCH
        runs = self.runs.setdefault(load.name, {}).setdefault(name, [])
        if not runs:
            # Warm up: preload the keys, let leaders move to the clients' node, and calibrate the
            # number of redis-benchmark requests per round.
            running.fill(load)
            warm_up = BenchmarkLoad(load.workload, load.clients, self._args.warm_up, load.through)
            running.run(BENCH, warm_up)
            running.run(generator, load)
        with machine.CpuMonitor(running.pids) as watch:
            run = running.run(generator, load)
        run["cpu_us"] = watch.server_cpu_s * 1e6 / max(1, run["operations"])
        runs.append(run)

    def rows(self) -> list[list[str]]:
        """Return the rows of the result table."""
        rows = []
        for load, clusters in self.runs.items():
            baseline = next(iter(clusters.values()))
            for name, runs in clusters.items():
                ratios = _ratios(runs, baseline, "ops_per_s")
                low, _, high = statistics.quantiles(ratios, n=4) if len(runs) > 1 else ratios * 3
                rows.append(
                    [
                        load,
                        name,
                        format_rate(statistics.median(run["ops_per_s"] for run in runs)),
                        f"{statistics.median(ratios):.0%}",
                        f"{low:.0%}, {high:.0%}",
                        format_number(statistics.median(run["p99_ms"] for run in runs), 1),
                        format_number(statistics.median(run["cpu_us"] for run in runs), 1),
                        f"{statistics.median(_ratios(runs, baseline, 'cpu_us')):.0%}",
                    ]
                )
        return rows


def _ratios(runs: Sequence[dict[str, Any]], baseline: Sequence[dict[str, Any]], metric: str) -> Any:
    return [a[metric] / b[metric] for a, b in zip(runs, baseline, strict=False)]


def build_loads(args: argparse.Namespace) -> list[BenchmarkLoad]:
    """Return the workloads to run against every cluster."""
    loads = []
    for text in args.loads.split(","):
        operation = text.rstrip("0123456789")
        depth = int(text[len(operation) :] or 1)
        workload = Workload(operation, args.keys, args.value_bytes, 0.0, depth)
        loads.append(BenchmarkLoad(workload, args.clients, args.seconds, TargetNodes(args.through)))
    return loads


def main() -> int:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("clusters", nargs="+", metavar="NAME:KEY=VALUE,...")
    parser.add_argument(
        "--loads",
        default="set,set16,get,get16",
        help="comma-separated operations, each with an optional pipeline depth",
    )
    parser.add_argument("--protocol", choices=list(DIALECTS), default="resp")
    parser.add_argument("--through", choices=[each.value for each in TargetNodes], default="leader")
    parser.add_argument("--clients", type=int, default=50)
    parser.add_argument("--keys", type=int, default=10_000)
    parser.add_argument("--value-bytes", type=int, default=100)
    parser.add_argument("--rounds", type=int, default=12)
    parser.add_argument(
        "--seconds",
        type=float,
        default=1.0,
        help="duration of each measurement of a workload, in seconds",
    )
    parser.add_argument(
        "--warm-up",
        type=float,
        default=3.0,
        help="warm-up time for each workload before its first measurement, in seconds",
    )
    parser.add_argument("--durable", action="store_true", help="persist data on disk")
    args = parser.parse_args()
    try:
        plans = dict(parse_cluster_spec(text, args.durable) for text in args.clusters)
    except argparse.ArgumentTypeError as error:
        parser.error(str(error))
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    with contextlib.ExitStack() as stack:
        clusters = {}
        for name, spec in plans.items():
            clusters[name] = stack.enter_context(LocalCluster(spec))
            clusters[name].wait_until_ready()
        comparison = InterleavedComparison(clusters, args)
        for round_index in range(args.rounds):
            print(f"round {round_index + 1} of {args.rounds}", file=sys.stderr, flush=True)
            comparison.run_round(round_index)
        print(text_table(HEADERS, comparison.rows(), 2))
    return 0


if __name__ == "__main__":
    sys.exit(main())
