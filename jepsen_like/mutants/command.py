"""The ``python -m jepsen_like mutants`` command, which checks that each mutant is killed."""

import argparse
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path

from jepsen_like.mutants.mutant import Mutant, PatchError, load_mutants, read_patch
from jepsen_like.mutants.trial import is_killed


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "names", nargs="*", metavar="NAME", help="mutants, subjects or patch files (default: all)"
    )
    parser.add_argument("--jobs", type=int, default=1, help="number of mutants to run in parallel")
    parser.add_argument(
        "--test",
        help="run this instead of each mutant's test: arguments for pytest, or 'sim OPTIONS'",
    )
    parser.set_defaults(run=command)


def command(arguments: argparse.Namespace) -> int:
    """Return 1 if a mutant survived, 2 on an error, or else 0."""
    try:
        mutants = [replace(x, test=arguments.test or x.test) for x in _select(arguments.names)]
        if find_spec("pytest") is None:
            raise PatchError("pytest is not installed; run `make mutants`")
        return _run(mutants, max(1, arguments.jobs))
    except (PatchError, OSError) as error:
        print(f"jepsen_like mutants: {error}", file=sys.stderr)
        return 2


def _select(names: list[str]) -> list[Mutant]:
    known = [*load_mutants().values()]
    selected = list[Mutant]()
    for name in names:
        if name.endswith(".patch"):
            selected.append(read_patch(Path(name)))
        elif matching := [each for each in known if name in (each.name, each.subject)]:
            selected += matching
        else:
            subjects = ", ".join(sorted({each.subject for each in known}))
            raise PatchError(f"unknown mutant or subject {name}; the subjects are {subjects}")
    return selected or known


def _run(mutants: list[Mutant], jobs: int) -> int:
    pool = ThreadPoolExecutor(jobs)
    kills = 0
    try:
        results = zip(mutants, pool.map(is_killed, mutants), strict=True)
        for number, (mutant, killed) in enumerate(results, 1):
            verdict = "killed" if killed else f"SURVIVED {mutant.test}"
            print(f"{number}/{len(mutants)} {mutant.name}: {verdict}", flush=True)
            kills += killed
    finally:
        pool.shutdown(cancel_futures=True)
    print(f"{kills} of {len(mutants)} mutants were killed.")
    return int(kills < len(mutants))
