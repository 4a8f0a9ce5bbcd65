"""Feature flags that are read from memory and are never stale.

    .venv/bin/python examples/feature_flags.py [--readers 3] [--seconds 3]

The example starts a three-node cluster. Several processes read a flag as fast as they can, while
the main process keeps raising the flag's revision. It then kills the leader, and partitions one
reader from the cluster. A read is stale if it returns a revision below one that had been
acknowledged before the read began.
"""

import argparse
import contextlib
import json
import multiprocessing
import sys
import time
from typing import Any
from urllib.parse import urlsplit

import cachetools

import raftcache
from raftcache.testing.cluster import Cluster
from raftcache.testing.ports import free_ports
from raftcache.testing.relay import RelayProcess

WRITE_INTERVAL_S = 0.2
ROW = "{:<26}{:>14}{:>13}{:>14}{:>8}{:>16}"


def read_flags(urls: list[str], acknowledged: Any, counts: Any) -> None:
    """Read the flag forever, and count all reads, stale reads and failed reads."""
    # Without discovery, the reader uses only these URLs, so the example can partition it.
    cache = raftcache.Client(urls, near=cachetools.LRUCache(1000), discover=False, timeout=2)
    flags = cache.namespace("flags:", codec=json)
    while True:
        expected = acknowledged.value
        try:
            flag = flags.get("checkout")
        except raftcache.Unavailable:  # a partitioned reader fails once its lease has expired
            counts[2] += 1
            continue
        counts[0] += 1
        if flag["revision"] < expected:
            counts[1] += 1


class Writer:
    """Changes the flag, and publishes each acknowledged revision in shared memory."""

    def __init__(self, cache: raftcache.Client, acknowledged: Any) -> None:
        self._flags = cache.namespace("flags:", codec=json)
        self._acknowledged = acknowledged

    def write(self) -> float:
        """Toggle the flag, and return the duration of the write in seconds."""
        started = time.monotonic()
        revision = self._acknowledged.value + 1
        self._flags.set("checkout", {"enabled": revision % 2 == 0, "revision": revision})
        self._acknowledged.value = revision
        return time.monotonic() - started


def run_phase(name: str, seconds: float, writer: Writer, counts: list[Any]) -> None:
    """Change the flag repeatedly for ``seconds``, and print what the readers have observed."""
    before = [sum(column) for column in zip(*counts, strict=True)]
    started = time.monotonic()
    durations = []
    while time.monotonic() - started < seconds:
        durations.append(writer.write())
        time.sleep(WRITE_INTERVAL_S)
    after = [sum(column) for column in zip(*counts, strict=True)]
    reads, stale, failed = (new - old for old, new in zip(before, after, strict=True))
    rate = reads / (time.monotonic() - started)
    slowest = max(durations) * 1000
    print(ROW.format(name, f"{rate:,.0f}", stale, failed, len(durations), f"{slowest:.0f} ms"))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--readers", type=int, default=3, help="reader processes (default: 3)")
    parser.add_argument("--seconds", type=float, default=3, help="time per phase (default: 3)")
    args = parser.parse_args()
    if args.readers < 1 or args.seconds <= 0:
        parser.error("--readers and --seconds must be positive")
    context = multiprocessing.get_context("spawn")
    acknowledged = context.RawValue("q")
    counts = [context.RawArray("q", 3) for _ in range(args.readers)]

    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(
            Cluster(nodes=3, near_cache_prefixes="flags:", no_evict_prefixes="flags:")
        )
        writer = Writer(cluster.client(timeout=20), acknowledged)
        writer.write()

        # The first reader reaches the nodes through relays, which can stop forwarding.
        urls = [node.http_url for node in cluster.nodes]
        relays = stack.enter_context(contextlib.closing(RelayProcess()))
        routes = dict(zip(free_ports(3), (urlsplit(url).port for url in urls), strict=True))
        relays.route(routes)
        relayed = [f"http://127.0.0.1:{port}" for port in routes]
        readers = []
        for number, own in enumerate(counts):
            arguments = (urls if number else relayed, acknowledged, own)
            readers.append(context.Process(target=read_flags, args=arguments, daemon=True))
            readers[-1].start()
            stack.callback(readers[-1].kill)
        while not all(own[0] for own in counts) and all(x.is_alive() for x in readers):
            time.sleep(0.05)

        print(ROW.format("", "reads/s", "stale reads", "failed reads", "writes", "slowest write"))
        run_phase("All nodes are up", args.seconds, writer, counts)
        cluster.kill(cluster.leader())
        run_phase("The leader is killed", args.seconds, writer, counts)
        relays.route(dict.fromkeys(routes))
        run_phase("A reader is partitioned", args.seconds, writer, counts)
        relays.route(routes)
        run_phase("The partition has healed", args.seconds, writer, counts)
        if not all(reader.is_alive() for reader in readers):
            sys.exit("A reader has failed.")

    reads, stale, _ = (sum(column) for column in zip(*counts, strict=True))
    print(f"\n{stale} of {reads:,} reads were stale.")
    return 1 if stale else 0


if __name__ == "__main__":
    sys.exit(main())
