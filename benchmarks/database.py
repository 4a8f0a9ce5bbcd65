"""Compare a Django application without a cache, with django-cachalot on Redis, and with raftcache.

See docs/development/benchmarking.md for the method.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import statistics
import sys
import textwrap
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
OPERATION_S, MIXED_S = 0.15, 4.0
MIXED, CRASH = "Mixed load", "Stale after a writer is killed at `COMMIT`"


class Application:
    """The processes and the database of one configuration."""

    def __init__(
        self, stack: ExitStack, db: psycopg.Connection, *apps: str, **settings: Any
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
        self._seed = 0
        self._postmaster = db.execute(POSTMASTER).fetchone()
        self.operations = self._main("install").result()
        for reader in self._readers:
            reader("repeat", self.operations[0], 0).result()

    def measure(self, workload: str) -> stats.RunResult:
        if workload == CRASH:
            return {"stale": self._main("is_stale_after_crash").result(), "reads": 1}
        self._main("vacuum").result()
        if workload == MIXED:
            return self._mixed()
        requests = self._main("count_requests", workload).result()  # also warms up
        durations = self._main("repeat", workload, OPERATION_S).result()
        return {"ms": statistics.mean(durations) * 1000, "requests": requests}

    def _mixed(self) -> stats.RunResult:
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


def start(stack: ExitStack, db: psycopg.Connection, redis_server: str) -> dict[str, Application]:
    sys.path.append(str(packages.directory("cachalot", *LIBRARIES)))
    (port,) = start_valkey(stack, program=redis_server, replicas=0).ports()
    cluster = start_raftcache(stack, protocol="http", near_cache_prefixes="django:")
    urls = [f"http://{HOST}:{each}" for each in cluster.ports()]

    def with_raftcache(near: int) -> Application:
        cache = {"BACKEND": "raftcache.django.Cache", "LOCATION": urls, "OPTIONS": {"near": near}}
        settings = {"CACHES": {"default": cache}, "RAFTCACHE_MODELS": ["django_shop.Product"]}
        return Application(stack, db, "raftcache.postgres.django", **settings)

    cache = {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": f"redis://{HOST}:{port}"}
    cachalot = {
        "CACHES": {"default": cache},
        "CACHALOT_ONLY_CACHABLE_TABLES": ["django_shop_product"],
    }
    return {
        "No cache": Application(stack, db),
        "django-cachalot": Application(stack, db, "cachalot", **cachalot),
        "raftcache": with_raftcache(0),
        "raftcache, near cache": with_raftcache(10_000),
    }


def table(runs: stats.Runs) -> str:
    def milliseconds(rounds: list[stats.RunResult], metric: str = "ms") -> str:
        requests = round(statistics.median(stats.metric_values(rounds, "requests") or [0]))
        text = f"{statistics.median(stats.metric_values(rounds, metric)):.2f} ms"
        return f"{text} ({requests})" if requests else text

    def stale(rounds: list[stats.RunResult]) -> str:
        return " of ".join(f"{sum(stats.metric_values(rounds, x)):,}" for x in ("stale", "reads"))

    rows = [(name, name, milliseconds) for name in runs if name not in (MIXED, CRASH)]
    rows += [
        (f"{MIXED}: read", MIXED, milliseconds),
        (f"{MIXED}: database CPU per read", MIXED, partial(milliseconds, metric="database_ms")),
        (f"{MIXED}: stale reads", MIXED, stale),
        (CRASH, CRASH, stale),
    ]
    cells = [[label, *map(cell, runs[workload].values())] for label, workload, cell in rows]
    return stats.markdown_table(["Mean time (cache requests)", *runs[MIXED]], cells)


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
            for workload in (*applications["No cache"].operations, MIXED, CRASH)
        }
        runs = stats.interleave(plan, args.rounds)
        conditions = (
            f"The mixed load has {READS_PER_S} reads of 10 aggregates and {WRITES_PER_S} write per"
            f" second. django-cachalot {CACHALOT} uses one Redis"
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
