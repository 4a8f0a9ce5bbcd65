"""Compare the latency and CPU time of PostgreSQL queries and of ``PostgresCache``.

    python benchmarks/database.py [--rounds 5] [--seconds 0.5]

One client sends one request at a time to PostgreSQL and three durable nodes on this machine. The
CPU time of the servers excludes what they use when idle, which is printed separately.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import statistics
import sys
import time
from collections.abc import Callable
from functools import partial

import cachetools
import psycopg
from measuring import machine, stats
from measuring.systems import NEAR_CACHE

import raftcache
from jepsen_like.database.postgres import postgres
from raftcache.cli.demo import NEAR_CACHE_PREFIX
from raftcache.postgres import PostgresCache
from raftcache.testing.local_cluster import LocalCluster

SCHEMA = """CREATE TABLE product (id int PRIMARY KEY, name text, price int);
    INSERT INTO product SELECT n, md5(n::text), n % 1000 FROM generate_series(1, 100000) n"""
BY_KEY = "SELECT * FROM product WHERE id = 7"
AGGREGATE = "SELECT price / 100, count(*) FROM product GROUP BY 1"
UPDATE = "UPDATE product SET price = price + 1 WHERE id = 8"
POSTMASTER = r"SELECT split_part(pg_read_file('postmaster.pid'), E'\n', 1)::int"
IDLE_S = 3.0
COLUMNS = ("Latency", "Total CPU", "Client", "Nodes", "PostgreSQL")


class Meter:
    """Measures calls, and the CPU time that they cause in each group of server processes."""

    def __init__(self, servers: dict[str, list[int]], seconds: float) -> None:
        self._servers, self._seconds = servers, seconds
        before = self._cpu()
        time.sleep(IDLE_S)
        self.idle_cores = {name: (cpu - before[name]) / IDLE_S for name, cpu in self._cpu().items()}

    def _cpu(self) -> dict[str, float]:
        servers = {name: machine.cpu_seconds(pids) for name, pids in self._servers.items()}
        return {"Client": time.process_time(), **servers}

    def measure(self, call: Callable[[], object]) -> stats.RunResult:
        """Return the mean of each of ``COLUMNS``, in microseconds."""
        for _ in range(3):
            call()
        before, started, count = self._cpu(), time.perf_counter(), 0
        while (elapsed := time.perf_counter() - started) < self._seconds:
            call()
            count += 1
        used = {
            name: max(0.0, cpu - before[name] - self.idle_cores[name] * elapsed)
            for name, cpu in self._cpu().items()
        }
        totals = {"Latency": elapsed, "Total CPU": sum(used.values()), **used}
        return {name: total / count * 1e6 for name, total in totals.items()}


def operations(db: psycopg.Connection, client: raftcache.Client) -> dict[str, Callable[[], object]]:
    remote = PostgresCache(client.namespace("shop:", codec=json, ttl=300))
    near = PostgresCache(client.namespace(NEAR_CACHE_PREFIX, codec=json, ttl=300))
    new_keys = map(str, itertools.count())

    def load() -> object:
        return db.execute(BY_KEY).fetchone()

    def update(*keys: str) -> None:
        with db.transaction():
            db.execute(UPDATE)
            if keys:
                remote.invalidate(db, *keys)

    return {
        "Primary key query": load,
        "Aggregate of 100,000 rows": lambda: db.execute(AGGREGATE).fetchall(),
        "Near cache hit": lambda: near.read(db, "product:7", load),
        "Near cache hit with a tag": lambda: near.read(db, "page", load, tags=["catalog"]),
        "Remote hit": lambda: remote.read(db, "product:7", load),
        "Remote hit with a tag": lambda: remote.read(db, "page", load, tags=["catalog"]),
        "Miss, with a primary key query": lambda: remote.read(db, next(new_keys), load),
        "Update": update,
        "Update with invalidation": lambda: update("product:8"),
    }


def main() -> int:
    """Run the benchmark and return the exit status."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=5, help="number of rounds (default: 5)")
    parser.add_argument(
        "--seconds", type=float, default=0.5, help="duration of a measurement (default: 0.5)"
    )
    args = parser.parse_args()
    print(machine.format_description(machine.describe()))
    with contextlib.ExitStack() as stack:
        enter = stack.enter_context
        # The CPU time of a worker process would be lost when it exits.
        url = enter(postgres(max_parallel_workers_per_gather=0, autovacuum="off"))
        db = enter(psycopg.connect(url, autocommit=True))
        cluster = enter(LocalCluster(NEAR_CACHE))
        cluster.wait_until_ready()
        db.execute(SCHEMA)
        db.execute("VACUUM ANALYZE product")
        print("PostgreSQL", db.info.parameter_status("server_version"))
        client = enter(raftcache.Client(cluster.urls, near=cachetools.LRUCache(100)))
        nodes = [node.process.pid for node in cluster.nodes]
        [(postmaster,)] = db.execute(POSTMASTER)
        meter = Meter({"Nodes": nodes, "PostgreSQL": [postmaster]}, args.seconds)
        plan = {name: partial(meter.measure, call) for name, call in operations(db, client).items()}
        runs = stats.interleave({"database": plan}, args.rounds)
    if stats.error_messages(runs):
        return 1
    rows = [
        [name, *(f"{statistics.median(stats.metric_values(each, x)):,.0f}" for x in COLUMNS)]
        for name, each in runs["database"].items()
    ]
    print(f"The idle nodes use {meter.idle_cores['Nodes']:.0%} of a core.\n")
    print(stats.markdown_table(["µs per operation", *COLUMNS], rows))
    return 0


if __name__ == "__main__":
    sys.exit(main())
