"""Measure whether the CPU time per key depends on the number of keys in one group.

    python benchmarks/table_scale.py [--keys 2000000 20000000]

For each number, a new process fills a state machine, writes a snapshot to a file and splits the
group. Another one loads the snapshot. Keys have 20 bytes and a TTL, and arrive in random order.
Values have 50 bytes. A *step* is what a node does without yielding: a log entry or a chunk.
"""

import argparse
import gc
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from measuring.shapes import apply_logged
from measuring.stats import RunResult, Runs, print_tables
from memory import in_new_process
from small_keys import TTL_S, VALUE, key_of

from raftcache.cache import Machine
from raftcache.cache.command_batch import decode_entry
from raftcache.cache.engine.snapshot import CHUNK_BYTES
from raftcache.cache.engine.state_machine import SnapshotRestorer
from raftcache.cache.ops import Detach, Divide, LogCommand, Set, encode_command

KEYS_PER_ENTRY = 500


class Steps:
    """The total and the longest CPU time of some calls."""

    def __init__(self) -> None:
        self._total_s = 0.0
        self._longest_s = 0.0

    def run[Value](self, function: Callable[..., Value], *args: object) -> Value:
        started_s = time.thread_time()
        value = function(*args)
        elapsed_s = time.thread_time() - started_s
        self._total_s += elapsed_s
        self._longest_s = max(self._longest_s, elapsed_s)
        return value

    def result(self, keys: int) -> RunResult:
        return {"us_per_key": 1e6 * self._total_s / keys, "longest_ms": 1e3 * self._longest_s}


def fill_and_split(keys: int, snapshot: Path) -> dict[str, RunResult]:
    gc.freeze()
    machine = Machine()
    fill, encode, split = Steps(), Steps(), Steps()
    for now_ms, first in enumerate(range(0, keys, KEYS_PER_ENTRY)):
        numbers = range(first, min(keys, first + KEYS_PER_ENTRY))
        ops = tuple(Set(key_of(number), VALUE, 1000 * TTL_S) for number in numbers)
        payload = encode_command(LogCommand(now_ms, (), ops))
        fill.run(machine.apply_entry, decode_entry(payload, None), len(payload), None)
    with snapshot.open("wb") as file:
        chunks = encode.run(machine.snapshot)
        while chunk := encode.run(next, chunks, b""):
            file.write(chunk)
    split.run(apply_logged, machine, LogCommand(0, (), (Divide(),)))
    while machine.cache.table.unclassified:
        split.run(apply_logged, machine, LogCommand(0, (), ()))
    child = split.run(machine.detach, Detach(1))
    assert len(machine.cache) + len(child.cache) == keys
    return {"Fill": fill.result(keys), "Encode": encode.result(keys), "Split": split.result(keys)}


def load(keys: int, snapshot: Path) -> dict[str, RunResult]:
    gc.freeze()
    steps = Steps()
    restorer = SnapshotRestorer()
    with snapshot.open("rb") as file:
        while chunk := file.read(CHUNK_BYTES):
            steps.run(restorer.add, chunk)
    assert len(steps.run(restorer.finish).cache) == keys
    return {"Load": steps.result(keys)}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, nargs="+", default=[2_000_000, 20_000_000])
    runs: Runs = {}
    for keys in parser.parse_args().keys:
        with tempfile.NamedTemporaryFile() as snapshot:
            for measure in (fill_and_split, load):
                print(f"  {keys:,} keys: {measure.__name__}", file=sys.stderr, flush=True)
                for name, result in in_new_process(measure, keys, Path(snapshot.name)).items():
                    runs.setdefault(name, {})[f"{keys:,} keys"] = [result]
    return print_tables(runs, us_per_key="CPU time per key in µs", longest_ms="Longest step in ms")


if __name__ == "__main__":
    sys.exit(main())
