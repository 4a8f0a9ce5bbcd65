"""``python -m jepsen_like mutants``: plant mistakes, and see who convicts them."""

from __future__ import annotations

import argparse
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from jepsen_like.mutants.mutant import Mutant, PatchError, mutants
from jepsen_like.mutants.trial import trial


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the options."""
    parser.add_argument("names", nargs="*", metavar="NAME", help="mutants to run (default: all)")
    parser.add_argument("--jobs", type=int, default=1, help="mutants to run in parallel")
    parser.add_argument(
        "--limit", type=int, default=120, help="CPU seconds for each mutant (default 120)"
    )
    parser.add_argument("--start", type=int, default=0, help="the first seed (default 0)")
    parser.set_defaults(run=command)


def command(arguments: argparse.Namespace) -> int:
    """Run the command. Exit status: 0 all were convicted, 1 one survived whose patch does not
    say why, 2 a patch does not fit the code, or wrong usage."""
    try:
        known = mutants()
        if unknown := [name for name in arguments.names if name not in known]:
            raise PatchError(f"no mutant {', '.join(unknown)}; there are: {', '.join(known)}")
        return _run([known[name] for name in arguments.names or known], arguments)
    except PatchError as error:
        print(f"jepsen_like mutants: {error}", file=sys.stderr)
        return 2


def _run(chosen: list[Mutant], arguments: argparse.Namespace) -> int:
    convicted: dict[str, list[str]] = {}
    survivors: list[Mutant] = []
    judge = partial(trial, limit_s=arguments.limit, start=arguments.start)
    pool = ThreadPoolExecutor(arguments.jobs)
    try:
        for mutant, result in zip(chosen, pool.map(judge, chosen), strict=True):
            branch = f", branch {result.branch}" if result.branch else ""
            seed = f" (seed {result.seed}{branch})" if result.seed else ""
            by = result.kind + seed if result.kind else f"SURVIVED {mutant.survives}".strip()
            print(f"{mutant.name:<32} {result.cpu_s:5.0f} s  {by}", flush=True)
            if result.kind:
                convicted.setdefault(result.kind, []).append(f"`{mutant.name}`")
            else:
                survivors.append(mutant)
    finally:
        pool.shutdown(cancel_futures=True)
    print("\n| convicted by | mutants |\n|---|---|")
    for kind, names in sorted(convicted.items(), key=lambda item: -len(item[1])):
        print(f"| {kind} | {', '.join(names)} |")
    print(f"\n{len(chosen) - len(survivors)} of {len(chosen)} mutants were convicted.")
    return 0 if all(mutant.survives for mutant in survivors) else 1
