"""Measure capacity and throughput while one cluster grows from 3 to 6 to 12 nodes.

    python benchmarks/scale_out.py [--quota 0.12] [--max-memory 128mb]

Every node has the same memory and CPU quota, so that one machine can stand in for many. Clients
that route send writes to a group's leader and reads to its replicas, as the Python client does.
Other clients send any key to any node. Each load runs with a constant total of clients, and with a
constant number per node. The quotas require root and cgroups.
"""

import argparse
import os
import random
import sys
import time
from functools import partial
from typing import Any

import redis
import uvloop
from measuring import labels, load, machine
from measuring.stats import BenchmarkError, RunResult, Runs, interleave, print_tables

from raftcache.cluster.slots import SlotMap
from raftcache.common.units import parse_size
from raftcache.config.memory import capacity_bytes
from raftcache.testing.local_cluster import ClusterSpec, LocalCluster, cluster_status
from raftcache.tools.loadgen.load import fill, parse_address
from raftcache.tools.loadgen.protocols import DIALECTS, http_message
from raftcache.tools.loadgen.workload import Workload

GROUPS = {3: 2, 6: 2, 12: 4}
"""The number of groups for each number of nodes, as ``docs/operate/sizing.md`` advises."""
CLIENTS_PER_NODE = 64
CLIENTS = CLIENTS_PER_NODE * min(GROUPS)
"""The constant total, which is divisible by every number of targets."""
KEYS = [f"hot:{number}" for number in range(2400)]
VALUE = b"v" * 100
FILLER_BYTES = 1000
GROWTH_TIMEOUT_S = 300.0


def grow(cluster: LocalCluster, nodes: int) -> None:
    """Add nodes, and wait until the groups have split and spread over all of them."""
    while len(cluster.nodes) < nodes:
        cluster.add_node({"groups": GROUPS[nodes]})
    deadline = time.monotonic() + GROWTH_TIMEOUT_S
    settled = 0
    while settled < 3:
        if time.monotonic() > deadline:
            raise SystemExit(f"scale_out.py: not balanced after {GROWTH_TIMEOUT_S:.0f} s")
        time.sleep(1)
        if status := cluster_status(cluster.urls[0]):
            groups = status["placement"]
            used = len({node for group in groups for node in group["replicas"]})
            print(f"  {len(groups)} groups on {used} of {nodes} nodes", end="\r", file=sys.stderr)
            done = (len(groups), used) == (GROUPS[nodes], nodes) and not status["move"]
            settled = settled + 1 if done else 0


def count_keys_held(cluster: LocalCluster, max_memory: int) -> int:
    """Write more than fits, followed by ``KEYS``, and return how many keys remain."""
    addresses = [parse_address(each) for each in cluster.resp]
    count = len(addresses) * capacity_bytes(max_memory) // 2 // FILLER_BYTES
    uvloop.run(fill(DIALECTS["resp"], addresses, Workload("get", count, FILLER_BYTES)))
    with redis.Redis(*addresses[0]) as client:
        held = client.dbsize()
        client.mset(dict.fromkeys(KEYS, VALUE))
    return held


def run_load(
    cluster: LocalCluster, method: str, routed: bool, clients: int, seconds: float
) -> RunResult:
    status: Any = cluster_status(cluster.urls[0])
    urls = {node.id: node.url for node in cluster.nodes}
    targets = [(node, KEYS) for node in urls]
    if routed:
        slots = SlotMap(len(status["placement"]))
        targets = [
            (node, [key for key in KEYS if slots.group_of(key.encode()) == group["group"]])
            for group in status["placement"]
            for node in (group["replicas"] if method == "GET" else [group["leader"]])
        ]
    body = (VALUE,) if method == "PUT" else ()
    requests = {key: load.Request(http_message(method, f"/v1/keys/{key}", *body)) for key in KEYS}
    plan = [
        (parse_address(urls[node])[1], [requests[key] for key in random.sample(keys, len(keys))])
        for node, keys in targets
    ]
    return load.generate("http", plan, cluster.pids, clients, seconds)


def build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--quota", type=float, default=0.12, help="cores per node")
    parser.add_argument("--max-memory", default="128mb")
    parser.add_argument("--seconds", type=float, default=4, help="duration of each measurement")
    parser.add_argument("--rounds", type=int, default=3)
    return parser


def measure(args: argparse.Namespace) -> Runs:
    """Return the results by workload and cluster size."""
    if os.geteuid() != 0:
        raise BenchmarkError("CPU quotas require root")
    settings = {"max_memory": args.max_memory}
    runs: Runs = {labels.KEYS_HELD: {}}
    with LocalCluster(ClusterSpec(2, GROUPS[3], port=0, settings=settings)) as cluster:
        cluster.wait_until_ready()
        # With the new half of the nodes, this one forms the majority that raises ``groups``.
        cluster.add_node({"groups": max(GROUPS.values())})
        cluster.wait_until_ready()
        for nodes in GROUPS:
            grow(cluster, nodes)
            label = f"{nodes} nodes"
            held = count_keys_held(cluster, parse_size(args.max_memory))
            runs[labels.KEYS_HELD][label] = [{"keys": held}]
            counts = {
                f"{CLIENTS} clients": CLIENTS,
                f"{CLIENTS_PER_NODE} clients per node": CLIENTS_PER_NODE * nodes,
            }
            plan = {
                f"{method} per second, {'routed' if routed else 'not routed'}, {name}": {
                    label: partial(run_load, cluster, method, routed, clients, args.seconds)
                }
                for name, clients in counts.items()
                for routed in (True, False)
                for method in ("GET", "PUT")
            }
            with machine.cpu_quota(cluster.pids, args.quota):
                for workload, results in interleave(plan, args.rounds).items():
                    runs.setdefault(workload, {}).update(results)
    return runs


def main() -> int:
    """Run the benchmark and print the results."""
    args = build_parser().parse_args()
    print(machine.format_description(machine.describe()))
    runs = measure(args)
    print_tables({labels.KEYS_HELD: runs.pop(labels.KEYS_HELD)}, keys="Capacity")
    print()
    return print_tables(runs, ops_per_s="Throughput", server_cpu_us_per_op="CPU µs per request")


if __name__ == "__main__":
    sys.exit(main())
