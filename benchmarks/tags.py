"""Measure a hit of a cached function with 0, 3 and 30 tags.

    python benchmarks/tags.py [--rounds 9] [--requests 500]

One blocking client calls a local cluster of three nodes. The variants alternate in rounds, so that
background load affects them equally.
"""

import argparse
import contextlib
import dataclasses
import sys
from collections.abc import Callable
from functools import partial

import cachetools
from measuring import machine
from measuring.stats import Runs, interleave, print_tables
from measuring.systems import DEFAULTS
from python_client import VALUE, time_calls

import raftcache
from raftcache.testing.local_cluster import LocalCluster

TAG_COUNTS = (0, 3, 30)
NEAR_PREFIXES = "near:,raftcache:tag:near:"
NEAR_HITS_PER_REQUEST = 20


def cached_function(
    client: raftcache.Client, prefix: str, count: int, *, is_added: bool
) -> Callable[[], bytes]:
    """Return a call whose result has ``count`` tags, from its argument or from ``add_tags``."""
    templates = [f"{prefix}{number}:{{id}}" for number in range(count)]

    @client.cached(f"{prefix}{count}:{{id}}", ttl=3600, tags=() if is_added else templates)
    def page(id: int) -> bytes:
        client.add_tags(*(each.format(id=id) for each in templates))
        return VALUE

    return partial(page, 7)


def measure(rounds: int, requests: int) -> Runs:
    with contextlib.ExitStack() as stack:
        settings = {**DEFAULTS.settings, "near_cache_prefixes": NEAR_PREFIXES}
        spec = dataclasses.replace(DEFAULTS, settings=settings)
        cluster = stack.enter_context(LocalCluster(spec))
        cluster.wait_until_ready()
        plain = stack.enter_context(raftcache.Client(cluster.urls))
        near = stack.enter_context(raftcache.Client(cluster.urls, near=cachetools.LRUCache(100)))
        plan = {}
        for name, client, prefix, is_added, calls in (
            ("Tags from the arguments", plain, "declared:", False, requests),
            ("Added tags", plain, "added:", True, requests),
            ("Near cache", near, "near:", False, requests * NEAR_HITS_PER_REQUEST),
        ):
            plan[name] = {
                f"{count} tags": partial(
                    time_calls, calls, cached_function(client, prefix, count, is_added=is_added)
                )
                for count in TAG_COUNTS
            }
        return interleave(plan, rounds)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--rounds", type=int, default=9, help="number of rounds (default: 9)")
    parser.add_argument(
        "--requests", type=int, default=500, help="calls per measurement (default: 500)"
    )
    args = parser.parse_args()
    print(machine.format_description(machine.describe()))
    runs = measure(args.rounds, args.requests)
    return print_tables(runs, us="Duration in µs", cpu_us="Client CPU time in µs")


if __name__ == "__main__":
    sys.exit(main())
