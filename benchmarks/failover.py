"""Measure write unavailability after a group leader is killed, stopped or paused.

    python benchmarks/failover.py [--trials 20] [--memory]

The cluster has default settings, so one of three nodes leads all groups. In each trial, that node
receives SIGKILL, SIGTERM or SIGSTOP. Meanwhile, one client for each group and each other node
writes with a 250 ms timeout. The result of a trial is the longest time for which any group
acknowledged no write.
"""

import argparse
import asyncio
import dataclasses
import itertools
import signal
import sys
import time
from functools import partial

import uvloop
from measuring import labels
from measuring.stats import BenchmarkError, RunResult, Runs, interleave, print_tables
from measuring.systems import DEFAULTS, group_leaders, leader_first, wait_for

from raftcache.cluster.slots import SlotMap
from raftcache.testing.local_cluster import LocalCluster
from raftcache.tools.loadgen.load import parse_address, run_load
from raftcache.tools.loadgen.protocols import HttpClient, LoadRun, http_message

FAULTS = {
    "Crash (SIGKILL)": signal.SIGKILL,
    "Graceful shutdown (SIGTERM)": signal.SIGTERM,
    "Unresponsive (SIGSTOP)": signal.SIGSTOP,
}
SETTLE_S = 0.5
OBSERVE_S = 1.2
"""Minimum duration of the load after the fault."""
RESUMED_S = 0.25
"""A trial ends only when every group has acknowledged a write in the last ``RESUMED_S`` seconds."""
TIMEOUT_S = 20.0


async def observe(cluster: LocalCluster, fault: signal.Signals) -> RunResult:
    """Send ``fault`` to the leader while clients write through the other nodes."""
    leader, *followers = leader_first(cluster)
    slots = SlotMap(len(group_leaders(cluster)))
    keys = {slots.group_of(b"key-%d" % n): f"key-{n}" for n in range(1000)}
    addresses = [parse_address(node.url) for node in followers]
    acknowledged: dict[str, list[float]] = {key: [] for key in keys.values()}
    assignments = [key for key in acknowledged for _ in addresses]

    class Writer(HttpClient):
        def __init__(self, run: LoadRun) -> None:
            super().__init__(run)
            self._key = assignments.pop()
            request = http_message("PUT", f"/v1/keys/{self._key}?timeout=250ms", b"v" * 100)
            self.next_request = lambda: request

        def is_hit(self, data: bytes, head: int, end: int) -> bool:
            acknowledged[self._key].append(time.perf_counter())
            return True

    async def wait_for_writes() -> None:
        while not all(x and x[-1] > time.perf_counter() - RESUMED_S for x in acknowledged.values()):
            if load.done():
                raise BenchmarkError(f"a group accepted no writes after {TIMEOUT_S:.0f} s")
            await asyncio.sleep(0.05)

    run = LoadRun(iter(()), depth=1, replies=1)
    load = asyncio.create_task(run_load(Writer, addresses, run, len(assignments), TIMEOUT_S))
    await wait_for_writes()
    await asyncio.sleep(SETTLE_S)
    if {*await asyncio.to_thread(group_leaders, cluster)} != {leader.id}:
        raise BenchmarkError("the leader changed before the fault")
    leader.process.send_signal(fault)
    fault_time = time.perf_counter()
    await asyncio.sleep(OBSERVE_S)
    await wait_for_writes()
    run.stopped = True
    load.cancel()
    await asyncio.sleep(0.05)  # each client disconnects after its next response
    gaps = [
        end - start
        for times in acknowledged.values()
        for start, end in itertools.pairwise(times)
        if end > fault_time
    ]
    return {"gap_ms": max(gaps) * 1000, "failed_requests": run.report.errors}


def run_trial(fault: signal.Signals, memory: bool) -> RunResult:
    """Measure one failover in a new cluster.

    A cluster cannot be reused, because leadership does not return to a failed node for 30 s.
    """
    with LocalCluster(dataclasses.replace(DEFAULTS, memory=memory)) as cluster:
        try:
            cluster.wait_until_ready()
            wait_for("one node to lead all groups", lambda: len({*group_leaders(cluster)}) == 1)
            return uvloop.run(observe(cluster, fault))
        finally:
            cluster.kill()


def measure(trials: int, memory: bool = False) -> Runs:
    """Run ``trials`` trials of each fault, alternating between the faults."""
    label = f"{labels.RAFTCACHE}, in memory" if memory else labels.RAFTCACHE
    plan = {name: {label: partial(run_trial, fault, memory)} for name, fault in FAULTS.items()}
    return interleave(plan, trials)


def main() -> int:
    """Run the benchmark and print the results."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--trials", type=int, default=20)
    parser.add_argument("--memory", action="store_true", help="disable persistence")
    args = parser.parse_args()
    runs = measure(args.trials, args.memory)
    return print_tables(runs, gap_ms="Longest gap in ms", failed_requests="Failed requests")


if __name__ == "__main__":
    sys.exit(main())
