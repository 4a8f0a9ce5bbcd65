"""Measure goodput against offered load, compared with etcd and Valkey.

    python benchmarks/overload.py [--rounds 3] [--seconds 2]

A connection pool offers a rising load, and then the lowest one again. Each round starts new
servers. Their CPU quotas, which require root, keep the load generator from being the bottleneck.
"""

import argparse
import os
import sys
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from functools import partial

import redis
from measuring import labels, load, machine
from measuring.stats import BenchmarkError, RunResult, Runs, interleave, print_tables
from measuring.systems import System, start_etcd, start_raftcache, start_valkey

from raftcache.testing.ports import HOST

RATES = (1000, 2000, 4000, 8000, 16_000, 32_000)
QUOTA = 0.2
POOL_SIZE = 3000
ROUNDS = 3
SECONDS = 2.0
RECOVERY_S = 3
PASSWORD = b"correct horse battery staple"


def run_round(start: Callable[[ExitStack], System], seconds: float) -> RunResult:
    """Return the goodput by offered load."""
    with ExitStack() as stack:
        system = start(stack)
        ports = system.ports()  # queried while no password is needed
        password = b""
        if system.protocol == "resp":
            password = PASSWORD
            with redis.Redis(HOST, ports[0]) as client:
                client.execute_command("ACL SETUSER", "default", b">" + password)
        pool = load.Pool(stack, replace(system, ports=lambda: ports), POOL_SIZE, password)
        stack.enter_context(machine.cpu_quota(system.pids, QUOTA, weight=100))
        stack.enter_context(machine.cpu_quota([pool.process.pid], 1, weight=100))
        goodput = {}
        for rate in RATES:
            pool.offer(rate, seconds)
            goodput[f"{rate:,}"] = pool.offer(rate, seconds)
        pool.offer(RATES[0], RECOVERY_S)
        return goodput | {f"{RATES[0]:,} again": pool.offer(RATES[0], seconds)}


def measure(rounds: int, seconds: float) -> Runs:
    if os.geteuid() != 0:
        raise BenchmarkError("CPU quotas require root")
    os.environ["GOMAXPROCS"] = "1"  # more threads would waste etcd's quota
    systems = {
        labels.RAFTCACHE: start_raftcache,
        labels.ETCD: start_etcd,
        labels.VALKEY: start_valkey,
        labels.VALKEY_ALONE: partial(start_valkey, replicas=0),
    }
    plan = {name: partial(run_round, start, seconds) for name, start in systems.items()}
    runs: Runs = {}
    for name, results in interleave({"Overload": plan}, rounds)["Overload"].items():
        for result in results:
            if "errors" in result:
                raise BenchmarkError(f"cannot measure {name}: {result['first_error']}")
            for offered, goodput in result.items():
                runs.setdefault(offered, {}).setdefault(name, []).append({"ops_per_s": goodput})
    return runs


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--rounds", type=int, default=ROUNDS)
    parser.add_argument(
        "--seconds", type=float, default=SECONDS, help="duration of each measurement"
    )
    args = parser.parse_args()
    print(machine.format_description(machine.describe()))
    return print_tables(measure(args.rounds, args.seconds), ops_per_s=labels.OFFERED)


if __name__ == "__main__":
    sys.exit(main())
