"""Exhaustive search of the model with Spin."""

import re
import shutil
import subprocess
import tempfile
from collections.abc import Callable
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

from jepsen_like.spec.catalog import Scenario

MODEL: Final = Path(__file__).with_name("replica.pml")
MAX_MEMORY_MB: Final = 4096
PROGRESS_INTERVAL_S: Final = 1.0


class SpinError(Exception):
    """A search ended without a verdict."""


@dataclass(frozen=True, slots=True)
class Result:
    states: int
    violated: str | None = None
    """The property that ``steps`` violate."""
    steps: tuple[str, ...] = ()


def search(
    scenario: Scenario, without: str | None = None, on_progress: Callable[[], None] = lambda: None
) -> Result:
    """Search up to the first violation, with the condition ``without`` removed."""
    for program in ("spin", "gcc"):
        if shutil.which(program) is None:
            raise SpinError(f"{program} is missing; run: sudo apt-get install spin gcc libc6-dev")
    defines = asdict(scenario) | {"without": without or 0}
    spin = "spin " + " ".join(f"-D{name.upper()}={value}" for name, value in defines.items())
    with tempfile.TemporaryDirectory(prefix="raftcache-spec-") as directory:

        def run(command: str) -> str:
            return _run(command.split(), directory, on_progress)

        shutil.copy(MODEL, directory)
        run(f"{spin} -a {MODEL.name}")
        # With 3 nodes, optimizing takes longer than the search. HC4 stores states as hashes.
        level = 1 if scenario.nodes > 3 else 0
        run(f"gcc -O{level} -w -DSAFETY -DNOREDUCE -DHC4 -DMEMLIM={MAX_MEMORY_MB} -o pan pan.c")
        # -E accepts states without a next step, which the bounds cause.
        states, safe = parse_report(run("./pan -n -E -w24"))
        if safe:
            return Result(states)
        trail = run(f"{spin} -T -B -t {MODEL.name}")
    if (violation := re.search(r"(?m)^violates (.*)", trail)) is None:
        raise SpinError(f"the model failed without violating a property:\n{trail}")
    return Result(states, violation[1], tuple(re.findall(r"(?m)^\d .*", trail)))


def parse_report(report: str) -> tuple[int, bool]:
    """Return the number of states and whether all are safe. Spin exits with 0 in any case."""
    states = re.search(r"(\S+) states, stored", report)
    safe = "errors: 0" in report
    truncated = re.search("too small|out of memory|MEMLIM|Search not completed", report)
    if states is None or (safe and truncated):
        raise SpinError(f"the search is incomplete; reduce the scenario's bounds:\n{report}")
    return int(float(states[1])), safe


def _run(command: list[str], directory: str, on_progress: Callable[[], None]) -> str:
    with subprocess.Popen(
        command, cwd=directory, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as process:
        try:
            output = None
            while output is None:
                try:
                    output, _ = process.communicate(timeout=PROGRESS_INTERVAL_S)
                except subprocess.TimeoutExpired:
                    on_progress()
        finally:
            process.kill()
    if process.returncode:
        raise SpinError(f"`{' '.join(command)}` exited with status {process.returncode}:\n{output}")
    return output
