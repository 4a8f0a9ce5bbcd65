"""Execution of a mutant's test on a patched copy of the checkout."""

import os
import shlex
import shutil
import subprocess
import sys
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from jepsen_like.mutants.mutant import Mutant, PatchError
from raftcache.testing.launcher import kill_on_parent_exit

ROOT: Final = Path(__file__).resolve().parents[2]
TIMEOUT_S: Final = 1800.0
"""Time after which a test counts as failed, because a mutant can cause an infinite loop."""
_NOT_COPIED: Final = shutil.ignore_patterns(
    ".git", ".venv", ".*_cache", ".hypothesis", "build", "dist", "node_modules"
)


def is_killed(mutant: Mutant) -> bool:
    """Return whether the mutant's test fails with the patch.

    Raises:
        PatchError: The mutant cannot be built or imported, or its test also fails without it.
    """
    if not _passes(mutant.test, ROOT):
        raise PatchError(f"{mutant.name}: the test fails on the unmodified code: {mutant.test}")
    with TemporaryDirectory(prefix="mutant-") as directory:
        _build(mutant, Path(directory))
        return not _passes(mutant.test, Path(directory))


def _build(mutant: Mutant, root: Path) -> None:
    shutil.copytree(ROOT, root, symlinks=True, ignore=_NOT_COPIED, dirs_exist_ok=True)
    mutant.apply(root)
    native = any(path.endswith((".c", ".h")) for path in mutant.paths)
    build = ["setup.py", "build_ext", "--inplace"]
    if native and _python(build, root, RAFTCACHE_REQUIRE_EXTENSION="1").returncode:
        raise PatchError(f"{mutant.name}: failed to build the C extension")


@cache
def _passes(test: str, root: Path) -> bool:
    arguments = shlex.split(test)
    program = ["jepsen_like"] if arguments[0] == "sim" else ["pytest", "-xq", "-m", "not nightly"]
    try:
        # With CI set, Hypothesis uses the same examples in every run.
        process = _python(["-m", *program, *arguments], root, CI="true")
    except subprocess.TimeoutExpired:
        return False
    if process.returncode > 1:
        raise PatchError(f"cannot run {test}:\n{process.stdout[-1000:]}")
    return process.returncode == 0


def _python(arguments: list[str], root: Path, **variables: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, *arguments],
        cwd=root,
        env=os.environ | variables | {"PYTHONPATH": str(root)},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=TIMEOUT_S,
        preexec_fn=kill_on_parent_exit(),
    )
