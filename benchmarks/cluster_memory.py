"""Measure the resident memory of real nodes, per entry and relative to ``--max-memory``.

    python benchmarks/cluster_memory.py [--entries 1000000] [--max-memory 512mb]

Fills three nodes beyond their capacity with 16-byte keys and 100-byte values, and compares the RSS
growth of each process with the limit. Linux only.
"""

from __future__ import annotations

import argparse
import os
import sys
from pathlib import Path

import uvloop

from raftcache.testing.local_cluster import ClusterSpec, LocalCluster, cluster_status
from raftcache.tools.loadgen.load import fill, parse_address
from raftcache.tools.loadgen.protocols import DIALECTS
from raftcache.tools.loadgen.workload import Workload
from raftcache.units import parse_size


def resident_bytes(pid: int) -> int:
    """Return the resident set size of a process in bytes."""
    pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE")


def report(cluster: LocalCluster, baseline_rss: list[int], limit: int, phase: str) -> None:
    """Print the entry count and RSS growth of each node."""
    for node, before in zip(cluster.nodes, baseline_rss, strict=True):
        status = cluster_status(node.url)
        assert status is not None
        entries = sum(group["entries"] for group in status["groups"])
        rss_growth = resident_bytes(node.process.pid) - before
        print(
            f"{phase:<12}{node.id:<6}{entries:>12,}{rss_growth / 2**20:>10.1f} MiB"
            f"{rss_growth / entries:>9.0f} B/entry{rss_growth / limit:>8.1%} of max_memory"
        )


def main() -> int:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--entries", type=int, default=1_000_000)
    parser.add_argument("--max-memory", default="512mb")
    args = parser.parse_args()
    settings = {"max_memory": args.max_memory}
    with LocalCluster(
        ClusterSpec(nodes=3, groups=4, port=0, memory=True, settings=settings)
    ) as cluster:
        cluster.wait_until_ready()
        baseline_rss = [resident_bytes(pid) for pid in cluster.pids]
        print("empty:", ", ".join(f"{size / 2**20:.0f} MiB" for size in baseline_rss))
        for fraction in (0.5, 1.0):
            load = Workload("get", int(args.entries * fraction), 100)
            uvloop.run(fill(DIALECTS["resp"], [parse_address(each) for each in cluster.resp], load))
            report(cluster, baseline_rss, parse_size(args.max_memory), f"{fraction:.0%} written")
    return 0


if __name__ == "__main__":
    sys.exit(main())
