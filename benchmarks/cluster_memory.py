"""Resident memory of real nodes, compared with ``--max-memory``, and per entry.

    python benchmarks/cluster_memory.py [--entries 1000000] [--max-memory 512mb]

Fills three nodes with more entries than fit, with keys of 16 bytes and values
of 100. Compares how much the resident memory of each process grows with the limit. Linux only."""

from __future__ import annotations

import argparse
import os
import sys
from pathlib import Path

import uvloop

from raftcache.config.units import parse_size
from raftcache.testing.local_cluster import Cluster, Plan, cluster_status
from raftcache.tools.loadgen.load import address, fill
from raftcache.tools.loadgen.protocols import DIALECTS
from raftcache.tools.loadgen.workload import Workload


def resident(pid: int) -> int:
    """Resident memory of a process, in bytes."""
    pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
    return pages * os.sysconf("SC_PAGE_SIZE")


def report(cluster: Cluster, empty: list[int], limit: int, when: str) -> None:
    """Print a line for each node."""
    for node, before in zip(cluster.nodes, empty, strict=True):
        status = cluster_status(node.url)
        assert status is not None
        entries = sum(group["entries"] for group in status["groups"])
        grown = resident(node.process.pid) - before
        print(
            f"{when:<12}{node.id:<6}{entries:>12,}{grown / 2**20:>10.1f} MiB"
            f"{grown / entries:>9.0f} B/entry{grown / limit:>8.1%} of max_memory"
        )


def main() -> int:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--entries", type=int, default=1_000_000)
    parser.add_argument("--max-memory", default="512mb")
    args = parser.parse_args()
    settings = {"max_memory": args.max_memory}
    with Cluster(Plan(nodes=3, groups=4, port=0, memory=True, settings=settings)) as cluster:
        cluster.wait_until_ready()
        empty = [resident(pid) for pid in cluster.pids]
        print("empty:", ", ".join(f"{size / 2**20:.0f} MiB" for size in empty))
        for part in (0.5, 1.0):
            load = Workload("get", int(args.entries * part), 100)
            uvloop.run(fill(DIALECTS["resp"], [address(each) for each in cluster.resp], load))
            report(cluster, empty, parse_size(args.max_memory), f"{part:.0%} written")
    return 0


if __name__ == "__main__":
    sys.exit(main())
