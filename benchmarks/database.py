"""Compare a Django application without a cache, with django-cachalot on Redis, and with raftcache.

See docs/development/benchmarking.md for the method.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import re
import statistics
import sys
import textwrap
import time
import urllib.request
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import django_shop
import psycopg
from measuring import machine, prerequisites, stats
from measuring.systems import start_raftcache, start_valkey

from jepsen_like.database.postgres import postgres
from raftcache.testing.ports import HOST

sys.path.append(str(ROOT := Path(__file__).parents[1]))
from tests.support.clients import packages
from tests.support.programs import program

PAGE = ROOT / "docs/develop/database.md"
BEGIN, END = "<!-- table: benchmarks/database.py --write -->", "<!-- end of table -->"
CACHALOT = "2.9.1"
LIBRARIES = "--no-deps", f"django-cachalot=={CACHALOT}", "django-redis==7.0.0"
POSTMASTER = r"SELECT split_part(pg_read_file('postmaster.pid'), E'\n', 1)::int"
READERS, READS_PER_S, WRITES_PER_S = 2, 100, 1
OPERATION_S, HOT_ROW_S, MIXED_S = 0.3, 1.0, 4.0
COMMITS = 100_000
PROPOSED = re.compile(rb"(?m)^raftcache_group_proposed_operations_total\S* (\S+)")


class Application:
    """The processes and the database of one configuration."""

    def __init__(
        self,
        stack: ExitStack,
        db: psycopg.Connection,
        *apps: str,
        nodes: Sequence[str] = (),
        **settings: Any,
    ) -> None:
        db.execute(f"CREATE DATABASE shop{id(self)}")
        database = {x.upper(): getattr(db.info, x) for x in ("host", "port", "user", "password")}
        database |= {"ENGINE": "django.db.backends.postgresql", "NAME": f"shop{id(self)}"}
        settings |= {"DATABASES": {"default": database}, "INSTALLED_APPS": ["django_shop", *apps]}
        context = multiprocessing.get_context("spawn")
        pools = (
            ProcessPoolExecutor(1, context, django_shop.start, (settings,))
            for _ in range(1 + READERS)
        )
        self._main, *self._readers = (
            partial(stack.enter_context(pool).submit, django_shop.call) for pool in pools
        )
        self._seed, self._nodes = 0, nodes
        self._postmaster = db.execute(POSTMASTER).fetchone()
        self._main("install").result()
        for reader in self._readers:
            reader("repeat", 0, "row").result()

    def measure(self, workload: str) -> stats.RunResult:
        self._main("execute", "VACUUM").result()
        method, *arguments = WORKLOADS[workload]
        return method(self, *arguments)

    def latency(self, *operations: str) -> stats.RunResult:
        self._main("repeat", 0, *operations).result()  # warms up
        durations = self._main("repeat", OPERATION_S, *operations).result()
        return {"ms": statistics.mean(durations) * 1000}

    def miss(self) -> stats.RunResult:
        latency, before = self.latency("update", "row"), self._replicated_writes()
        misses = len(self._main("repeat", OPERATION_S, "update", "row").result())
        return {**latency, "writes": (self._replicated_writes() - before) / misses}

    def _replicated_writes(self) -> float:
        if self._nodes:
            time.sleep(1.1)  # a node caches its metrics for 1 second
        total = 0.0
        for url in self._nodes:
            with urllib.request.urlopen(f"{url}/metrics") as response:
                total += sum(map(float, PROPOSED.findall(response.read())))
        return total

    def hot_row(self, operation: str) -> stats.RunResult:
        started = time.perf_counter()
        writers = [each("repeat", HOT_ROW_S, operation) for each in (self._main, *self._readers)]
        commits = sum(len(each.result()) for each in writers)
        return {"rate": commits / (time.perf_counter() - started)}

    def old_snapshot(self) -> stats.RunResult:
        self._readers[0]("execute", "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT").result()
        try:
            self._main("commit_many", COMMITS).result()
            return {
                "hit_ms": self.latency("total")["ms"],
                "update_ms": self.latency("update")["ms"],
            }
        finally:
            self._readers[0]("execute", "ROLLBACK").result()

    def staleness(self, check: str) -> stats.RunResult:
        return {"stale": self._main(check).result(), "reads": 1}

    def mixed(self) -> stats.RunResult:
        self._seed += 1 + READERS
        self._readers[0]("read", 1000, 0.03, 0).result()  # fills the cache
        before_s = machine.cpu_seconds(self._postmaster)
        readers = [
            reader("read", READS_PER_S / READERS, MIXED_S, seed)
            for seed, reader in enumerate(self._readers, self._seed + 1)
        ]
        writes = self._main("write", WRITES_PER_S, MIXED_S, self._seed).result()
        reads = [read for reader in readers for read in reader.result()]
        return {
            "database_ms": (machine.cpu_seconds(self._postmaster) - before_s) * 1000 / len(reads),
            "ms": statistics.mean(end - start for start, _, end in reads) * 1000,
            "reads": len(reads),
            "stale": sum(
                any(returned < start and result < total for returned, total in writes)
                for start, result, _ in reads
            ),
        }


WORKLOADS: dict[str, tuple[Any, ...]] = {
    "Repeated read of one row": (Application.latency, "row"),
    "Repeated aggregate of 10,000 rows": (Application.latency, "total"),
    "Repeated aggregate in a transaction": (Application.latency, "atomic total"),
    "Repeated aggregate on a new connection": (Application.latency, "reconnect", "total"),
    "Read of one row after a write": (Application.miss,),
    "Update of one row": (Application.latency, "update"),
    "Old snapshot": (Application.old_snapshot,),
    "Hot row, Django": (Application.hot_row, "update"),
    "Hot row, plain SQL": (Application.hot_row, "SQL update"),
    "Mixed load": (Application.mixed,),
    "Write in plain SQL": (Application.staleness, "is_stale_after_sql"),
    "Writer killed at `COMMIT`": (Application.staleness, "is_stale_after_crash"),
}
METRICS = {
    "ms": ("", "{:.2f} ms"),
    "writes": (": replicated writes", "{:.1f}"),
    "hit_ms": (": repeated aggregate", "{:.2f} ms"),
    "update_ms": (": update of one row", "{:.2f} ms"),
    "rate": (": commits per second", "{:,.0f}"),
    "database_ms": (": database CPU per read", "{:.2f} ms"),
    "stale": (": stale reads", "{:,} of {:,}"),
}
"""The end of each row's label, and the format of its cells."""


def start(stack: ExitStack, db: psycopg.Connection, redis_server: str) -> dict[str, Application]:
    sys.path.append(str(packages.directory("cachalot", *LIBRARIES)))
    (port,) = start_valkey(stack, program=redis_server, replicas=0).ports()
    cluster = start_raftcache(stack, protocol="http", near_cache_prefixes="django:")
    urls = [f"http://{HOST}:{each}" for each in cluster.ports()]

    def with_raftcache(near: int) -> Application:
        cache = {"BACKEND": "raftcache.django.Cache", "LOCATION": urls, "OPTIONS": {"near": near}}
        settings = {"CACHES": {"default": cache}, "RAFTCACHE_MODELS": ["django_shop.Product"]}
        return Application(stack, db, "raftcache.postgres.django", nodes=urls, **settings)

    cache = {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": f"redis://{HOST}:{port}"}
    return {
        "No cache": Application(stack, db),
        "django-cachalot": Application(stack, db, "cachalot", CACHES={"default": cache}),
        "raftcache": with_raftcache(0),
        "raftcache, near cache": with_raftcache(10_000),
    }


def table(runs: stats.Runs) -> str:
    def figures(rounds: list[stats.RunResult], metric: str) -> list[float]:
        if metric == "stale":
            return [sum(stats.metric_values(rounds, x)) for x in ("stale", "reads")]
        return [statistics.median(stats.metric_values(rounds, metric))]

    rows = [
        [workload + label, *(form.format(*figures(x, metric)) for x in each.values())]
        for workload, each in runs.items()
        for metric, (label, form) in METRICS.items()
        if metric in each["No cache"][0]
    ]
    return stats.markdown_table(["Workload", *runs["Mixed load"]], rows)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--write", action="store_true", help=f"update {PAGE.relative_to(ROOT)}")
    args = parser.parse_args()
    print(machine.format_description(machine.describe()))
    redis_server = program("redis-server", "redis-server")
    with ExitStack() as stack:
        url = stack.enter_context(postgres(max_parallel_workers_per_gather=0, autovacuum="off"))
        db = stack.enter_context(psycopg.connect(url, autocommit=True))
        applications = start(stack, db, redis_server)
        plan = {
            workload: {name: partial(x.measure, workload) for name, x in applications.items()}
            for workload in WORKLOADS
        }
        runs = stats.interleave(plan, args.rounds)
        conditions = (
            f"The old snapshot has stayed open for {COMMITS:,} commits, as during `pg_dump`."
            f" The hot row has {1 + READERS} writers. The mixed load has {READS_PER_S} reads of 10"
            f" aggregates and {WRITES_PER_S} write per second, and shows the time of a read."
            f" django-cachalot {CACHALOT} uses one Redis"
            f" {prerequisites.version_of(redis_server)} in memory, and raftcache three nodes on"
            f" disk. They share {os.cpu_count()} cores with Django and PostgreSQL"
            f" {db.info.server_version // 10_000}."
        )
    if stats.error_messages(runs):
        return 1
    print(text := f"{table(runs)}\n\n{textwrap.fill(conditions, 120, break_on_hyphens=False)}")
    if args.write:
        before, rest = PAGE.read_text().split(BEGIN)
        PAGE.write_text(f"{before}{BEGIN}\n{text}\n{END}{rest.split(END)[1]}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
