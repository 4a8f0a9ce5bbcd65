"""``python -m jepsen_like same-trace``: checks that a refactoring changes no simulated event."""

import argparse
import os
import sys
import zlib
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import zip_longest
from pathlib import Path
from typing import Final

from jepsen_like.checkouts import WORKING_TREE, CheckoutError, export, run_script

TRACER: Final = Path(__file__).with_name("tracer.py")
CONTEXT_LINES: Final = 5


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--base", default="HEAD", help="commit to compare the working tree with (default: HEAD)"
    )
    parser.add_argument("--seeds", type=int, default=20, help="number of seeds (default: 20)")
    parser.add_argument("--start", type=int, default=0, help="first seed (default: 0)")
    parser.add_argument(
        "--jobs",
        type=int,
        default=os.cpu_count() or 1,
        help="number of worker processes (default: number of CPUs)",
    )

    def command(options: argparse.Namespace) -> int:
        if min(options.seeds, options.jobs) < 1:
            parser.error("--seeds and --jobs must be at least 1")
        seeds = range(options.start, options.start + options.seeds)
        try:
            base = export(options.base)
        except CheckoutError as error:
            parser.exit(2, f"jepsen_like: {error}\n")
        print(f"Comparing seeds {seeds[0]} to {seeds[-1]} with {options.base}", flush=True)
        return compare(base, seeds, options.jobs)

    parser.set_defaults(run=command)


def compare(base: Path, seeds: range, jobs: int) -> int:
    """Compare the working tree with the tree ``base``, and return the exit status."""
    failed = 0
    with ThreadPoolExecutor(jobs) as pool:
        for seed, problem in zip(seeds, pool.map(partial(_problem, base), seeds), strict=True):
            print(f"seed {seed}: {problem or 'same'}", flush=True)
            failed += problem is not None
    verdict = "FAILED" if failed else "PASSED"
    print(f"{verdict}: {len(seeds) - failed} of {len(seeds)} seeds have the same trace.")
    return 1 if failed else 0


def _problem(base: Path, seed: int) -> str | None:
    try:
        old, new = _cached_trace(base, seed), run_script(WORKING_TREE, TRACER, str(seed))
    except CheckoutError as error:
        return str(error)
    return first_difference(old.splitlines(), new.splitlines())


def _cached_trace(tree: Path, seed: int) -> str:
    inputs = zlib.crc32(sys.version.encode() + TRACER.read_bytes())
    path = tree / f"trace-{seed}-{inputs:08x}.txt"
    if not path.exists():
        unfinished = path.with_suffix(f".{os.getpid()}")
        unfinished.write_text(run_script(tree, TRACER, str(seed)), encoding="utf-8")
        unfinished.replace(path)
    return path.read_text(encoding="utf-8")


def first_difference(old: list[str], new: list[str]) -> str | None:
    for index, (was, now) in enumerate(zip_longest(old, new, fillvalue="(end of trace)")):
        if was != now:
            context = [f"  {line}" for line in old[:index][-CONTEXT_LINES:]]
            return "\n".join([f"line {index + 1} differs", *context, f"- {was}", f"+ {now}"])
    return None
