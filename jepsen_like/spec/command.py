"""Check that each scenario of the model is safe, and that each condition is necessary."""

import argparse
import time

from jepsen_like.checkers.linearizability import Verdict
from jepsen_like.report.progress import ProgressLine
from jepsen_like.spec.catalog import CONDITIONS, SCENARIOS
from jepsen_like.spec.spin import SpinError, search


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.description = __doc__
    parser.add_argument(
        "names",
        nargs="*",
        type=_name,
        metavar="NAME",
        help=f"a scenario ({', '.join(SCENARIOS)}), or a condition whose counterexample to print"
        f" ({', '.join(CONDITIONS)}); default: check all",
    )
    parser.set_defaults(run=command)


def _name(name: str) -> str:
    if name not in (names := [*SCENARIOS, *CONDITIONS]):
        raise argparse.ArgumentTypeError(f"cannot check {name!r}; choose from {', '.join(names)}")
    return name


def command(options: argparse.Namespace) -> int:
    names = options.names or [*SCENARIOS, *CONDITIONS]
    progress = ProgressLine()
    failed = []
    for number, name in enumerate(names, 1):
        try:
            if not _check(name, f"[{number}/{len(names)}]", progress, verbose=bool(options.names)):
                failed.append(name)
        except SpinError as error:
            progress.print(f"cannot check {name}: {error}")
            return int(Verdict.UNDECIDED)
    print(f"FAILED: {', '.join(failed)}" if failed else "all checks passed")
    return int(Verdict.INVALID if failed else Verdict.VALID)


def _check(name: str, position: str, progress: ProgressLine, *, verbose: bool) -> bool:
    """Print the result of one search, and return whether it is the expected one."""
    scenario, without = (CONDITIONS[name], name) if name in CONDITIONS else (name, None)
    label = f"{position} {scenario}" + (f" without {without}" if without else "")
    started = time.monotonic()

    def elapsed() -> str:
        return f"{time.monotonic() - started:.0f} s"

    result = search(SCENARIOS[scenario], without, lambda: progress.show(f"{label}: {elapsed()}"))
    passed = bool(result.violated) == bool(without)
    outcome = f"violates {result.violated}" if result.violated else "no counterexample"
    verdict = "ok" if passed else "FAILED"
    progress.clear()
    print(f"{label}: {verdict}, {outcome} ({result.states:,} states, {elapsed()})", flush=True)
    if verbose or not passed:
        for step in result.steps:
            print(f"    node {step}", flush=True)
    return passed
