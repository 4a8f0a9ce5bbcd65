"""Runs a mutant until it is convicted."""

from __future__ import annotations

import math
import os
import re
import resource
import shutil
import signal
import subprocess
import sys
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

import raftcache
from jepsen_like.live.systems.processes import die_with
from jepsen_like.mutants.mutant import Mutant, PatchError

MANY_SEEDS: Final = 1000
NATIVE: Final = "raftcache/native"
SOURCE: Final = str(Path(raftcache.__path__[0]).parent)
_VIOLATION: Final = re.compile(r"seed (\d+): (.+?) at \d+\.\d+ s: .*?(?: --branch (\S+)\])?$")
"""The line that ``sim`` prints for a violation."""


@dataclass(frozen=True, slots=True)
class Trial:
    """The end of a mutant's run."""

    kind: str
    """The kind of violation that convicted it; empty: it survived."""
    seed: str
    """The first convicted seed."""
    cpu_s: float
    branch: str = ""
    """Its branch, if it was one."""


def plant(mutant: Mutant, root: Path) -> None:
    """Copy both packages to ``root``, with the mistake. Raises ``PatchError``."""
    source = Path(SOURCE)
    for package in ("raftcache", "jepsen_like"):
        shutil.copytree(source / package, root / package)
    mutant.plant(root)
    if any(path.startswith(NATIVE) for path in mutant.paths):
        for built in (root / NATIVE).glob("*.so"):
            built.unlink()
        shutil.copy(source / "setup.py", root)
        build = [sys.executable, "setup.py", "build_ext", "--inplace"]
        subprocess.run(build, cwd=root, capture_output=True)
        if not list((root / NATIVE).glob("*.so")):
            raise PatchError(f"{mutant.name}: {NATIVE} cannot be built")


def trial(mutant: Mutant, limit_s: int, start: int) -> Trial:
    """Run ``mutant`` until it is convicted, or has used ``limit_s`` seconds of CPU time, from
    the seed ``start`` on. A seed that convicts the code without the mistake, too, does not count.
    Raises ``PatchError``."""
    with TemporaryDirectory(prefix="mutant-") as directory:
        plant(mutant, Path(directory))
        cpu_s = 0.0
        while (left_s := math.ceil(limit_s - cpu_s)) > 0:
            found = _run(["--start", str(start), "--seeds", str(MANY_SEEDS)], directory, left_s)
            cpu_s += found.cpu_s
            branch = ["--branch", found.branch] if found.branch else []
            again = ["--seed", found.seed or str(start), *branch]
            if not found.kind or not _run(again, SOURCE, limit_s).kind:
                return replace(found, cpu_s=cpu_s)
            if not found.seed:
                raise PatchError(f"{mutant.name}: also without the mistake {found.kind}")
            start = int(found.seed) + 1
        return Trial("", "", cpu_s)


def _run(flags: list[str], root: str, limit_s: int) -> Trial:
    """Run the simulator with the sources at ``root``, until it finds a violation."""
    with TemporaryDirectory(prefix="mutant-run-") as directory:
        process = subprocess.Popen(
            [sys.executable, "-m", "jepsen_like", "sim", *flags],
            cwd=directory,
            env={**os.environ, "PYTHONPATH": root, "PYTHONUNBUFFERED": "1"},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            preexec_fn=die_with(os.getpid()),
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
        return Trial(found[2].lower(), found[1], cpu_s, found[3] or "")
    survived = process.returncode in (0, 2, -signal.SIGXCPU)
    return Trial("" if survived else f"the run ended: {line.strip()}", "", cpu_s)
