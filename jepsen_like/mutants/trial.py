"""Execution of the simulator against a mutant, until the mutant is killed or time runs out."""

from __future__ import annotations

import math
import os
import re
import resource
import shutil
import signal
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import raftcache
from jepsen_like.mutants.mutant import Mutant, PatchError
from raftcache.testing.launcher import kill_on_parent_exit

MAX_SEEDS: Final = 1000
NATIVE: Final = "raftcache/native"
SOURCE: Final = str(Path(raftcache.__path__[0]).resolve().parent)
_VIOLATION: Final = re.compile(r"seed (\d+): (.+?) at \d+\.\d+ s: .*?(?: --branch (\S+)\])?$")
"""Captures the seed, the kind of violation and the ``--branch`` argument."""


@dataclass(frozen=True, slots=True)
class TrialResult:
    kind: str
    """Kind of violation that killed the mutant, or an empty string if it survived."""
    seed: str
    """First seed with which the simulator detected the mutant, or an empty string if none did."""
    cpu_s: float
    branch: str = ""
    """The ``--branch`` argument that reproduces the violation, or empty if the seed suffices."""


def build_mutant(mutant: Mutant, root: Path) -> None:
    """Copy the packages to ``root``, apply the mutant, and rebuild the C extension if needed."""
    source = Path(SOURCE)
    for package in ("raftcache", "jepsen_like"):
        shutil.copytree(source / package, root / package)
    mutant.apply(root)
    if any(path.startswith(NATIVE) for path in mutant.paths):
        for built in (root / NATIVE).glob("*.so"):
            built.unlink()
        build = [sys.executable, str(source / "setup.py"), "build_ext", "--inplace"]
        subprocess.run(build, cwd=root, capture_output=True)
        if not list((root / NATIVE).glob("*.so")):
            raise PatchError(f"{mutant.name}: failed to build {NATIVE}")


def run_trial(mutant: Mutant, limit_s: int, start: int, flags: Sequence[str] = ()) -> TrialResult:
    """Simulate seeds from ``start`` until one kills the mutant or ``limit_s`` of CPU time pass.

    A seed that also fails on the unmodified code is skipped.

    Raises:
        PatchError: The mutant cannot be built, or the simulator also crashes without it.
    """
    with TemporaryDirectory(prefix="mutant-") as directory:
        build_mutant(mutant, Path(directory))
        cpu_s = 0.0
        while (remaining_s := math.ceil(limit_s - cpu_s)) > 0:
            seeds = ["--start", str(start), "--seeds", str(MAX_SEEDS)]
            found = _run([*seeds, *flags], directory, remaining_s)
            cpu_s += found.cpu_s
            branch = ["--branch", found.branch] if found.branch else []
            replay_flags = ["--seed", found.seed or str(start), *branch, *flags]
            if not found.kind or not _run(replay_flags, SOURCE, limit_s).kind:
                return replace(found, cpu_s=cpu_s)
            if not found.seed:
                raise PatchError(f"{mutant.name}: the unmodified code also fails: {found.kind}")
            start = int(found.seed) + 1
        return TrialResult("", "", cpu_s)


def _run(flags: list[str], root: str, limit_s: int) -> TrialResult:
    """Run the simulator on the source tree at ``root`` until it detects a violation."""
    with TemporaryDirectory(prefix="mutant-run-") as directory:
        process = subprocess.Popen(
            [sys.executable, "-m", "jepsen_like", "sim", *flags],
            cwd=directory,
            env={**os.environ, "PYTHONPATH": root, "PYTHONUNBUFFERED": "1"},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            preexec_fn=kill_on_parent_exit(),
        )
        resource.prlimit(process.pid, resource.RLIMIT_CPU, (limit_s, limit_s + 5))
        assert process.stdout is not None
        line, found = "", None
        for line in process.stdout:
            if found := _VIOLATION.match(line):
                os.kill(process.pid, signal.SIGKILL)
                break
        process.stdout.close()
        _, status, usage = os.wait4(process.pid, 0)
        process.returncode = os.waitstatus_to_exitcode(status)
    cpu_s = usage.ru_utime + usage.ru_stime
    if found:
        return TrialResult(found[2].lower(), found[1], cpu_s, found[3] or "")
    survived = process.returncode in (0, 2, -signal.SIGXCPU)
    return TrialResult("" if survived else f"simulator exited: {line.strip()}", "", cpu_s)
