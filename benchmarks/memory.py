"""Compare the resident memory of a state machine with its own memory accounting, and with Valkey.

By default, a new process stores values of each type and size, and the result is a Markdown table of
bytes per key. It includes the ``used_memory`` of Valkey.

With ``--churn``, a new process fills a state machine with strings under each eviction policy, and
then churns the keyspace with inserts, reads and overwrites.

With ``--cachetools``, the server's table and ``cachetools.LRUCache`` each receive twice as many new
keys as they hold. The result is the memory per key and the CPU time of the longest write.

This benchmark calibrates ``ENTRY_BYTES`` and ``Collection.size``. Linux only.

    python benchmarks/memory.py [--megabytes 16] [--shape hash]
    python benchmarks/memory.py --churn [--entries 1000000] [--policy lru] [--value 100] [--ttl]
    python benchmarks/memory.py --cachetools [--entries 1000000] [--value 100]
"""

import argparse
import ctypes
import gc
import multiprocessing
import os
import random
import subprocess
import sys
import time
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import redis
from cachetools import LRUCache
from measuring.prerequisites import program
from measuring.shapes import (
    SHAPES,
    apply_logged,
    charged_bytes,
    commands_for_keys,
    configured,
    fill,
    key_name,
)
from measuring.stats import Runs, print_tables
from measuring.systems import start_valkey

from raftcache.cache import Machine
from raftcache.cache.ops import LogCommand, Set
from raftcache.native import core
from raftcache.tools.loadgen.protocols import resp_command

CASES = [
    ("allkeys-lru", 100, False),
    ("allkeys-lru", 100, True),
    ("allkeys-lru", 10, False),
    ("allkeys-lru", 1000, False),
    ("allkeys-lru", 10_000, False),
    ("allkeys-s3fifo", 100, False),
]


def resident_bytes() -> int:
    """Return the resident set size of this process in bytes, after releasing unused memory."""
    while core.release_huge() or core.release_extents(0):
        pass
    if trim := getattr(ctypes.CDLL(None), "malloc_trim", None):
        trim(0)
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def in_new_process(function: Callable[..., Any], *args: object) -> Any:
    """Call ``function`` in a forked process with a node's allocator, and return its result."""
    with multiprocessing.get_context("fork").Pool(1, core.install_allocator) as pool:
        result = pool.apply(function, args)
        pool.close()  # otherwise it gets SIGTERM, whose handler it inherits from publish.py
        pool.join()
    return result


def measure_shape(shape: str, megabytes: int) -> tuple[int, float, float]:
    """Return the number of keys stored, and the resident and the charged bytes per key."""
    commands = SHAPES[shape]()
    keys = max(1, megabytes * 2**20 // charged_bytes(commands))
    first = configured(Machine())
    machine = configured(Machine())
    fill(first, commands, keys // 4 + 1)  # uses up the free memory that the process has inherited
    base = resident_bytes()
    fill(machine, commands, keys)
    return keys, (resident_bytes() - base) / keys, machine.stats.bytes / keys


def measure_valkey(shape: str, keys: int) -> float | None:
    """Return the growth of ``used_memory`` per key, or None if Valkey cannot store the shape."""
    template = b"".join(resp_command(*each) for each in commands_for_keys(SHAPES[shape](), 1))
    data = b"".join([template.replace(key_name(0), key_name(n)) for n in range(keys)])
    with ExitStack() as stack:
        [port] = start_valkey(stack, replicas=0).ports()
        client = stack.enter_context(redis.Redis(port=port))
        before = client.info("memory")["used_memory"]
        pipe = [program("valkey-cli"), "-p", str(port), "--pipe"]
        if subprocess.run(pipe, input=data, capture_output=True, check=False).returncode:
            return None
        time.sleep(0.3)  # for incremental rehashing
        return float(client.info("memory")["used_memory"] - before) / keys


def measure(shapes: Iterable[str], megabytes: int) -> Runs:
    """Return the resident and the charged bytes per key of each shape, and those of Valkey."""
    runs: Runs = {}
    for shape in shapes:
        print(f"  {shape}", file=sys.stderr, flush=True)
        keys, resident, charged = in_new_process(measure_shape, shape, megabytes)
        runs[shape] = {
            "raftcache, resident": [{"bytes": resident}],
            "raftcache, charged": [{"bytes": charged}],
            "Valkey": [{"bytes": in_new_process(measure_valkey, shape, keys)}],
        }
    return runs


def measure_churn(policy: str, entries: int, value: int, ttl: bool) -> None:
    """Measure the memory usage for one eviction policy, value size and TTL option, and print a
    table row per phase.
    """
    gc.freeze()
    gc.set_threshold(100_000, 50, 100)
    rng = random.Random(1)
    machine = configured(Machine())
    blob = os.urandom(value)
    base = resident_bytes()

    def apply(keys: list[int], touched: tuple[int, ...] = ()) -> None:
        ttl_ms = rng.randrange(10**7, 10**8) if ttl else 0
        ops = tuple(Set(b"key:%012d" % key, blob, ttl_ms) for key in keys)
        touches = tuple(b"key:%012d" % key for key in touched)
        apply_logged(machine, LogCommand(1_700_000_000_000, touches, ops))

    def report(phase: str) -> None:
        stats = machine.stats
        rss_growth = resident_bytes() - base
        print(
            f"{policy:7} {value:6} {'yes' if ttl else 'no':4} {phase:9} {stats.entries:9,} "
            f"{rss_growth / stats.entries:8.0f} {stats.bytes / stats.entries:8.0f} "
            f"{rss_growth / stats.bytes - 1:+8.1%}",
            flush=True,
        )

    apply([])
    configured(machine, 0, policy)
    for start in range(0, entries, 100):
        apply(list(range(start, start + 100)))
    report("filled")
    configured(machine, machine.stats.bytes, policy)
    for start in range(entries, 2 * entries, 100):
        oldest = start - entries // 2
        apply(
            [*range(start, start + 100), *(rng.randrange(oldest, start) for _ in range(50))],
            tuple(rng.randrange(oldest, start) for _ in range(50)),
        )
        if start % (entries // 4) == 0 and start > entries:
            report(f"+{start / entries - 1:.0%}")
    report("churned")


def table_writer(entries: int, value: int) -> Callable[[bytes, bytes], object]:
    """Return a function that writes to a state machine with space for ``entries`` keys."""
    machine = configured(Machine())

    def write(key: bytes, data: bytes) -> None:
        apply_logged(machine, LogCommand(0, (), (Set(key, data),)))

    write(b"key:%012d" % 0, bytes(value))
    configured(machine, entries * machine.stats.bytes, "allkeys-lru")
    return write


def measure_lru(use_cachetools: bool, entries: int, value: int) -> tuple[float, float]:
    """Return the resident bytes per key, and the CPU time of the longest write in seconds."""
    gc.disable()
    base = resident_bytes()
    write = LRUCache(entries).__setitem__ if use_cachetools else table_writer(entries, value)
    longest_s = 0.0
    for number in range(2 * entries):
        key = b"key:%012d" % number
        data = os.urandom(value)
        started_s = time.thread_time()
        write(key, data)
        longest_s = max(longest_s, time.thread_time() - started_s)
    return (resident_bytes() - base) / entries, longest_s


def main() -> None:
    """Run each measurement in its own process."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, default=16, help="data to store per shape")
    parser.add_argument("--shape", default="", help="measure only shapes with this substring")
    parser.add_argument("--churn", action="store_true", help="measure strings under eviction")
    parser.add_argument("--cachetools", action="store_true", help="compare with its LRUCache")
    parser.add_argument("--entries", type=int, default=1_000_000)
    parser.add_argument("--policy")
    parser.add_argument("--value", type=int, default=100)
    parser.add_argument("--ttl", action="store_true")
    options = parser.parse_args()
    if options.cachetools:
        for name, use_cachetools in ("raftcache", False), ("cachetools", True):
            arguments = use_cachetools, options.entries, options.value
            size, longest_s = in_new_process(measure_lru, *arguments)
            print(f"{name}: {size:.0f} bytes per key, longest write {1000 * longest_s:.1f} ms")
        return
    if not options.churn:
        shapes = [name for name in SHAPES if options.shape in name]
        print_tables(measure(shapes, options.megabytes), bytes="Bytes per key")
        return
    print("policy   value ttl  phase       entries  RSS/ent cost/ent RSS vs. cost")
    cases = [(options.policy, options.value, options.ttl)] if options.policy else CASES
    for policy, value, ttl in cases:
        entries = min(options.entries, 2_000_000_000 // (value + 300))
        in_new_process(measure_churn, policy, entries // 400 * 400, value, ttl)


if __name__ == "__main__":
    main()
