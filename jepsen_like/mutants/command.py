"""The ``python -m jepsen_like mutants`` command, which reports the checks that kill each mutant (a
deliberately injected bug).
"""

from __future__ import annotations

import argparse
import shlex
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from jepsen_like.mutants.mutant import Mutant, PatchError, load_mutants
from jepsen_like.mutants.trial import run_trial


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of the ``mutants`` command to ``parser``."""
    parser.add_argument("names", nargs="*", metavar="NAME", help="mutants to run (default: all)")
    parser.add_argument("--jobs", type=int, default=1, help="number of mutants to run in parallel")
    parser.add_argument(
        "--limit", type=int, default=120, help="CPU time limit per mutant in seconds (default: 120)"
    )
    parser.add_argument("--start", type=int, default=0, help="first seed (default: 0)")
    parser.add_argument(
        "--sim-flags",
        type=shlex.split,
        default=[],
        metavar="FLAGS",
        help="options for the simulator, for example --sim-flags='--testers near'",
    )
    parser.set_defaults(run=command)


def command(arguments: argparse.Namespace) -> int:
    """Run the ``mutants`` command.

    Returns:
        The exit status: 0 on success, 1 if a mutant survived without a ``Survives:`` line in its
            patch, and 2 if the arguments are invalid or a patch does not apply.
    """
    try:
        known = load_mutants()
        if unknown := [name for name in arguments.names if name not in known]:
            raise PatchError(f"unknown mutant {', '.join(unknown)}; available: {', '.join(known)}")
        return _run([known[name] for name in arguments.names or known], arguments)
    except PatchError as error:
        print(f"jepsen_like mutants: {error}", file=sys.stderr)
        return 2


def _run(selected: list[Mutant], arguments: argparse.Namespace) -> int:
    killed_by: dict[str, list[str]] = {}
    survivors: list[Mutant] = []
    run_one = partial(
        run_trial, limit_s=arguments.limit, start=arguments.start, flags=arguments.sim_flags
    )
    pool = ThreadPoolExecutor(arguments.jobs)
    try:
        for mutant, result in zip(selected, pool.map(run_one, selected), strict=True):
            branch = f", branch {result.branch}" if result.branch else ""
            seed = f" (seed {result.seed}{branch})" if result.seed else ""
            verdict = result.kind + seed if result.kind else f"SURVIVED {mutant.survives}".strip()
            print(f"{mutant.name:<32} {result.cpu_s:5.0f} s  {verdict}", flush=True)
            if result.kind:
                killed_by.setdefault(result.kind, []).append(f"`{mutant.name}`")
            else:
                survivors.append(mutant)
    finally:
        pool.shutdown(cancel_futures=True)
    print("\n| killed by | mutants |\n|---|---|")
    for kind, names in sorted(killed_by.items(), key=lambda item: -len(item[1])):
        print(f"| {kind} | {', '.join(names)} |")
    print(f"\n{len(selected) - len(survivors)} of {len(selected)} mutants were killed.")
    return 0 if all(mutant.survives for mutant in survivors) else 1
