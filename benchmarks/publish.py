"""Run the published benchmarks, and write the benchmark page, its charts and the README's figures.

This is `make bench`. It installs missing programs and libraries, and then measures each section in
a process of its own. The results are saved after each section. A section is skipped if it already
has publishable results for the same code.

Nothing is published if the tree has uncommitted changes, the machine is busy, or a section fails,
unless --force is given. The page then carries a warning.
"""

import argparse
import json
import multiprocessing
import os
import signal
import subprocess
import sys
import time
import traceback
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from measuring import machine, page
from measuring.stats import BenchmarkError

ROOT = Path(__file__).resolve().parents[1]
OUTPUTS = (page.PAGE, page.RESULTS, page.IMAGES, page.README)
SECTION_TIMEOUT_S = 1200.0
STOP_TIMEOUT_S = 20.0
IDLE_SAMPLES = 10
"""Number of seconds to wait for the machine to become idle."""


def git(*arguments: str) -> subprocess.CompletedProcess[str]:
    """Run Git in the checkout."""
    return subprocess.run(["git", "-C", ROOT, *arguments], capture_output=True, text=True)


def changes(*command: str) -> str:
    """Run a Git command on all but the generated files, and return its output or error."""
    result = git(*command, "--", ".", *(f":!{path}" for path in OUTPUTS))
    return result.stdout + result.stderr


def load_results(path: Path, quick: bool) -> dict[str, Any]:
    """Return the saved results if they are for a machine of this kind, or else empty ones."""
    host = machine.describe()
    del host["cpu"], host["kernel"], host["timestamp"], host["load_average_before"]
    if path.exists():
        saved = json.loads(path.read_text())
        if (saved["machine"], saved["quick"]) == (host, quick):
            return saved
    return {"quick": quick, "machine": host, "versions": {}, "sections": {}}


def save_results(path: Path, results: dict[str, Any]) -> None:
    """Replace the file atomically, rounding away insignificant digits."""
    rounded = json.loads(json.dumps(results), parse_float=lambda text: round(float(text), 4))
    path.parent.mkdir(parents=True, exist_ok=True)
    temporary = path.with_suffix(".tmp")
    temporary.write_text(json.dumps(rounded, indent=1) + "\n")
    temporary.replace(path)


def check_conditions() -> str:
    """Return the reason why a measurement could not be published, or an empty string."""
    if modified := changes("status", "--porcelain"):
        return f"the tree has uncommitted changes:\n{modified}Commit them"
    for _ in range(IDLE_SAMPLES):
        with machine.CpuMonitor() as cpu:
            time.sleep(1)
        if not (reason := page.busy_reason(cpu.background_share, cpu.steal_share)):
            return ""
    return f"{reason}. Stop other workloads"


def section_process(name: str, quick: bool, pipe: Connection) -> None:
    """Measure a section, and send its results or its failure to ``pipe``."""
    from measuring.sections import SECTIONS

    # Turn SIGTERM into an exception, so that servers are stopped and their data is removed.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    try:
        runs, parameters = SECTIONS[name](quick)
        pipe.send({"parameters": parameters, "runs": runs})
    except Exception as error:
        traceback.print_exc()
        pipe.send({"failure": type(error).__name__})


def measure_section(name: str, quick: bool) -> dict[str, Any]:
    """Run ``section_process`` with a time limit, and add the measurement conditions, such as
    background load, to its results.
    """
    context = multiprocessing.get_context("spawn")
    ours, theirs = context.Pipe(duplex=False)
    process = context.Process(target=section_process, args=(name, quick, theirs))
    host = machine.describe()
    dirty = bool(changes("status", "--porcelain"))
    os.sync()
    with machine.CpuMonitor() as cpu:
        process.start()
        theirs.close()
        try:
            section = ours.recv() if ours.poll(SECTION_TIMEOUT_S) else {"failure": "timeout"}
        except EOFError:
            section = {"failure": "crash"}
        finally:
            process.join(2)
            process.terminate()
            process.join(STOP_TIMEOUT_S)
            process.kill()
    return {
        "started": host["timestamp"],
        "cpu": host["cpu"],
        "kernel": host["kernel"],
        "seconds": cpu.seconds,
        "dirty": dirty,
        "other_cpu": cpu.background_share,
        "steal": cpu.steal_share,
        **section,
    }


def measure(args: argparse.Namespace, path: Path) -> None:
    """Measure the requested sections, or else the outstanding ones, and save them to ``path``."""
    from measuring.sections import prepare

    if (head := git("rev-parse", "HEAD")).returncode:
        raise BenchmarkError(f"cannot determine the commit: {head.stderr.strip()}")
    results = load_results(path, args.quick)
    sections = results["sections"]
    names = args.sections or [
        name
        for name in page.SECTIONS
        if "runs" not in sections.get(name, ())
        or sections[name]["cpu"] != machine.describe()["cpu"]
        or (page.defects(sections[name]) and not args.force)
        or changes("diff", "--name-only", sections[name]["commit"], "HEAD")
    ]
    if not names:
        return
    log("Checking the prerequisites ...")
    results["versions"] |= prepare(names)
    if not (args.force or args.quick) and (reason := check_conditions()):
        sys.exit(f"publish.py: not measured, because {reason}, or pass --force.")
    for number, name in enumerate(names, 1):
        log(f"[{number}/{len(names)}] {name}")
        section = measure_section(name, args.quick)
        sections[name] = {"commit": head.stdout.strip(), **section}
        save_results(path, results)
        verdict = "; ".join(page.defects(sections[name])) or "ok"
        log(f"[{number}/{len(names)}] {name}: {section['seconds']:.0f} s, {verdict}")


def log(text: str) -> None:
    """Print a progress message to standard error."""
    print(text, file=sys.stderr, flush=True)


def main() -> int:
    """Measure, publish, and return the exit status."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--sections",
        nargs="+",
        choices=page.SECTIONS,
        metavar="NAME",
        help=f"measure these sections, even if they have results: {', '.join(page.SECTIONS)}",
    )
    parser.add_argument("--render", action="store_true", help="only render the saved results")
    parser.add_argument("--force", action="store_true", help="publish despite any defects")
    parser.add_argument(
        "--quick", action="store_true", help="run one short round as a smoke test; requires --out"
    )
    parser.add_argument(
        "--out", type=Path, default=ROOT, metavar="DIR", help="write to DIR instead of the checkout"
    )
    args = parser.parse_args()
    if args.quick and args.out.resolve() == ROOT:
        parser.error("the results of --quick cannot be published; specify a directory with --out")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    sys.path.append(str(ROOT))
    path = args.out / page.RESULTS
    try:
        if not args.render:
            measure(args, path)
        results = json.loads(path.read_text())
    except (BenchmarkError, FileNotFoundError) as error:
        sys.exit(f"publish.py: {error}")
    warnings = page.warnings(results)
    for warning in warnings:
        log(warning)
    if warnings and not (args.force or args.quick):
        log(
            f"Not published. The results are saved in {path}. Run `make bench` again to repeat"
            " these sections, or pass --render --force to publish them with a warning."
        )
        return 1
    page.write(results, args.out, (ROOT / page.README).read_text())
    log(f"Wrote {', '.join(OUTPUTS)} in {args.out}.")
    return 0


if __name__ == "__main__":
    sys.exit(main())
