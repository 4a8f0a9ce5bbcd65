"""The ``python -m jepsen_like mutants`` command, which reports what kills each mutant."""

from __future__ import annotations

import argparse
import shlex
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from typing import Any

from jepsen_like.mutants.mutant import Mutant, PatchError, load_mutants
from jepsen_like.mutants.trial import TrialResult, run_trial
from jepsen_like.report.record import Record, add_record_arguments, load, markdown_table


def add_arguments(parser: argparse.ArgumentParser) -> None:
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
        help="options for the simulator, for example --sim-flags='--testers observers'",
    )
    parser.add_argument("--set", help="run the mutants in this subdirectory of the patches")
    add_record_arguments(parser)
    parser.set_defaults(run=command)


def command(arguments: argparse.Namespace) -> int:
    """Return 1 if a mutant survived without a ``Survives:`` line, 2 on an error, or else 0."""
    try:
        if arguments.summary:
            if arguments.record is None:
                raise PatchError("--summary requires --record")
            print(summarize(load(arguments.record)))
            return 0
        known = {
            x: each for x, each in load_mutants().items() if arguments.set in (None, each.set_name)
        }
        if not known:
            raise PatchError(f"no patches in the set {arguments.set}")
        if unknown := [name for name in arguments.names if name not in known]:
            raise PatchError(f"unknown mutant {', '.join(unknown)}; available: {', '.join(known)}")
        return _run([known[name] for name in arguments.names or known], arguments)
    except (PatchError, OSError) as error:
        print(f"jepsen_like mutants: {error}", file=sys.stderr)
        return 2


def _run(selected: list[Mutant], arguments: argparse.Namespace) -> int:
    killed_by: dict[str, list[str]] = {}
    survivors: list[Mutant] = []
    flags = ["--start", str(arguments.start), "--limit", str(arguments.limit), *arguments.sim_flags]
    record = arguments.record and Record(arguments.record, shlex.join(flags))
    recorded = {each["mutant"]: each["result"] for each in record.results} if record else {}

    def run_one(mutant: Mutant) -> TrialResult:
        if mutant.name in recorded:
            return TrialResult(**recorded[mutant.name])
        result = run_trial(
            mutant, limit_s=arguments.limit, start=arguments.start, flags=arguments.sim_flags
        )
        if record:
            record.append(mutant=mutant.name, set=mutant.set_name, result=asdict(result))
        return result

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
    ranked = sorted(killed_by.items(), key=lambda item: -len(item[1]))
    rows = ((kind, ", ".join(names)) for kind, names in ranked)
    print("\n" + markdown_table(("killed by", "mutants"), rows))
    print(f"\n{len(selected) - len(survivors)} of {len(selected)} mutants were killed.")
    return 0 if all(mutant.survives for mutant in survivors) else 1


def summarize(results: list[dict[str, Any]]) -> str:
    """Return Markdown tables with the score of each mutant set and the first run of each mutant."""
    sets: dict[str, dict[str, list[dict[str, Any]]]] = {}
    for each in results:
        if "mutant" in each:
            sets.setdefault(each["set"] or "none", {}).setdefault(each["mutant"], []).append(each)
    scores, rows = [], []
    for name, mutants in sets.items():
        killed = [sum(bool(x[i]["result"]["kind"]) for x in mutants.values()) for i in (0, -1)]
        scores.append((name, len(mutants), *killed))
        for mutant, (first, *_) in mutants.items():
            result = TrialResult(**first["result"])
            outcome = result.kind or "survived", result.seed, f"{result.cpu_s:.0f}"
            rows.append((name, f"`{mutant}`", f"`{first['commit']}`", first["flags"], *outcome))
    totals = ("Set", "Mutants", "Killed in the first run", "Killed in the latest run")
    details = ("Set", "Mutant", "Commit", "Options", "First run", "Seed", "CPU seconds")
    return f"{markdown_table(totals, scores)}\n\n{markdown_table(details, rows)}"
