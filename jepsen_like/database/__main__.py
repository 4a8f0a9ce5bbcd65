"""Count stale reads and failed writes of an application while its writers and its cache fail."""

from __future__ import annotations

import argparse
import itertools
import os
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Final

import psycopg

from examples import shop
from jepsen_like.database.postgres import postgres
from jepsen_like.database.programs import ProgramError
from jepsen_like.database.workers import PRODUCTS, READERS, WRITERS, Application
from raftcache.postgres import install, remove
from raftcache.testing.cluster import Cluster

STRATEGIES: Final = {
    "aside": "Ordinary cache-aside",
    "remote": "PostgresCache",
    "near": "PostgresCache, near cache",
}
FAULTS: Final = {
    "kill": "cache leader killed",
    "pause": "cache leader paused",
    "partition": "cache leader partitioned",
    "outage": "whole cache paused",
}
HEALTHY_S: Final = 4.0
FAULT_S: Final = 3.0
ROW: Final = "{:26}{:>8}{:>7}{:>13}{:>11}{:>9}{:>15}"


def measure(application: Application, cluster: Cluster, options: argparse.Namespace) -> None:
    """Run ``application`` under faults until it has reached the requested faults and reads."""
    total = application.total
    with ThreadPoolExecutor() as executor:
        supervisor = executor.submit(application.supervise)
        try:
            for rounds, fault in enumerate(itertools.cycle(options.faults), start=1):
                time.sleep(HEALTHY_S)
                if fault == "outage":
                    cluster.pause(1, 2, 3)
                else:
                    getattr(cluster, fault)(cluster.leader())
                commits = total("commits")
                application.has_fault.value = True
                time.sleep(FAULT_S)
                application.has_fault.value = False
                print(
                    f"  {total('reads'):7,} reads, {total('stale'):,} stale,"
                    f" writers killed: {total('kills')}; {FAULTS[fault]},"
                    f" commits in the next {FAULT_S:.0f} s: {total('commits') - commits}",
                    flush=True,
                )
                cluster.heal()
                is_complete = rounds >= options.rounds and total("reads") >= options.reads
                if is_complete or supervisor.done():
                    break
        finally:
            application.stopped = True
        supervisor.result()


def report(results: dict[str, Application]) -> int:
    """Print the results, and return the exit status."""
    print()
    print(ROW.format("", "Reads", "Stale", "Uncommitted", "Hit ratio", "Commits", "Failed writes"))
    for strategy, application in results.items():
        total = application.total
        reads = (f"{total(counter):,}" for counter in ("reads", "stale", "uncommitted"))
        ratio = f"{total('hits') / max(1, total('reads')):.1%}"
        writes = total("commits"), total("failed_writes")
        print(ROW.format(STRATEGIES[strategy], *reads, ratio, *writes))
    print("\nA read is stale if it misses an earlier commit, or a write of its own transaction.")
    print("A write has failed if it raised an error, even after its commit.")
    checked = [application for strategy, application in results.items() if strategy != "aside"]
    if any(each.total("stale") or each.total("uncommitted") for each in checked):
        print("FAILED: PostgresCache returned stale or uncommitted data.")
        return 1
    if any(each.total("failed_writes") for each in checked):
        print("FAILED: a write to a listed table raised an error.")
        return 1
    if not all(each.total("hits") and each.total("commits") for each in checked):
        print("UNDECIDED: PostgresCache had no hits or no commits.")
        return 2
    return 0


def main() -> int:
    """Return 0 if ``PostgresCache`` is correct, 1 on a violation, and 2 if undecided."""
    parser = argparse.ArgumentParser(
        prog="python -m jepsen_like.database",
        description=__doc__,
        formatter_class=argparse.ArgumentDefaultsHelpFormatter,
    )
    add = parser.add_argument
    add("--strategies", nargs="+", choices=STRATEGIES, default=[*STRATEGIES], help="caches to run")
    add("--faults", nargs="+", choices=FAULTS, default=["outage", "kill"], help="cache faults")
    add("--rounds", type=int, default=2, help="minimum number of faults per strategy")
    add("--reads", type=int, default=0, help="minimum number of reads per strategy")
    options = parser.parse_args()
    print("Starting PostgreSQL and 3 raftcache nodes ...", flush=True)
    with (
        postgres() as database_url,
        psycopg.connect(database_url, autocommit=True) as db,
        Cluster(near_cache_prefixes=["near:"]) as cluster,
    ):
        db.execute(shop.SCHEMA)
        db.execute("INSERT INTO product SELECT generate_series(0, %s - 1), 100", [PRODUCTS])
        print(
            f"{READERS} readers and {WRITERS} writers run {os.path.relpath(shop.__file__)}"
            f" on {PRODUCTS} rows.\nSome queries stall, some transactions roll back,"
            " and some writers are killed.\nWith PostgresCache, writers use only psycopg."
        )
        cache_urls = [node.http_url for node in cluster.nodes]
        results = {each: Application(each, database_url, cache_urls) for each in options.strategies}
        for strategy, application in results.items():
            print(f"\n{STRATEGIES[strategy]}", flush=True)
            if strategy == "aside":
                remove(db)
            else:
                install(db, "product")
            measure(application, cluster, options)
    return report(results)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    signal.signal(signal.SIGHUP, signal.default_int_handler)
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)
    except ProgramError as error:
        print(error, file=sys.stderr)
        sys.exit(2)
