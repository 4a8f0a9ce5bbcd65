"""Grow a simulated cluster, and report the peer messages that each idle node sends.

    python benchmarks/idle_messages.py [--nodes 3 12 48]

The groups split automatically. The rates are per simulated second, so they do not depend on the
machine.
"""

import argparse
import sys
from collections import Counter
from unittest.mock import patch

from measuring.stats import format_spread, markdown_table

from jepsen_like.simulation import cluster as simulated
from jepsen_like.simulation.env.scheduler import Scheduler
from raftcache.raft.transport.peers import Peers

IDLE_S = 4
SETTLE_S = 3
GROWTH_TIMEOUT_S = 300
SETTINGS = (("dead_node_timeout", 3.0),)


def grow(cluster: simulated.Cluster, nodes: int) -> None:
    """Add nodes, and wait until no split or move has been pending for ``SETTLE_S``."""
    scheduler = cluster.scheduler
    settled_s = 0
    for number in range(len(cluster.names), nodes):
        cluster.join(f"n{number + 1}")
    for _ in range(GROWTH_TIMEOUT_S):
        scheduler.run(scheduler.now + 1)
        if scheduler.violations:
            raise SystemExit(f"idle_messages.py: {scheduler.violations[0]}")
        status = cluster.nodes["n1"].status()
        used = len({node for group in status.placement for node in group.replicas})
        print(f"  {cluster.groups} groups on {used} of {nodes} nodes", end="\r", file=sys.stderr)
        settled_s = 0 if status.split or status.move or not cluster.all_ready() else settled_s + 1
        if settled_s == SETTLE_S:
            return
    raise SystemExit(f"idle_messages.py: not balanced after {GROWTH_TIMEOUT_S} simulated seconds")


def message_rates(scheduler: Scheduler) -> list[float]:
    counts = Counter[str]()
    flush = Peers._flush

    def counting(peers: Peers) -> None:
        counts[peers.node] += sum(map(len, peers._queues.values()))
        flush(peers)

    with patch.object(Peers, "_flush", counting):
        scheduler.run(scheduler.now + IDLE_S)
    return [count / IDLE_S for count in counts.values()]


def main() -> int:
    """Run the simulation and print the results."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--nodes", type=int, nargs="+", default=[3, 12, 48])
    sizes = sorted(parser.parse_args().nodes)
    with patch.object(simulated, "SPARE_MACHINES", sizes[-1]):
        cluster = simulated.Cluster(Scheduler(1), 3, 2, durable_mode=False, settings=SETTINGS)
    cluster.small_memory = False
    simulated.trace_logs(cluster)
    cluster.start_all()
    rows = []
    for nodes in sizes:
        grow(cluster, nodes)
        rates = message_rates(cluster.scheduler)
        rows.append([str(nodes), str(cluster.groups), format_spread(rates)])
    print(markdown_table(["Nodes", "Groups", "Messages per node and second"], rows))
    return 0


if __name__ == "__main__":
    sys.exit(main())
