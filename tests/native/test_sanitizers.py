"""The parts in C under AddressSanitizer and UndefinedBehaviorSanitizer: memory errors do not show
in results."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from tests.support.paths import ROOT

SANITIZERS = ["-fsanitize=address,undefined", "-fno-sanitize-recover=undefined"]


def library(name: str) -> str:
    """The path of a library of the compiler; skips the test where there is none."""
    compiler = shutil.which("gcc")
    if compiler is None:
        pytest.skip("there is no gcc")
    found = subprocess.run(
        [compiler, f"-print-file-name={name}"], capture_output=True, text=True, check=True
    ).stdout.strip()
    if not os.path.isabs(found):
        pytest.skip(f"gcc has no {name}")
    return found


@pytest.mark.parametrize(
    "examples",
    [pytest.param(25, marks=pytest.mark.integration), pytest.param(200, marks=pytest.mark.nightly)],
)
def test_no_memory_error_and_no_undefined_behaviour(tmp_path: Path, examples: int) -> None:
    preloaded = f"{library('libasan.so')} {library('libubsan.so')}"
    for package in ("raftcache", "jepsen_like", "tests"):
        ignored = shutil.ignore_patterns("*.so", "__pycache__")
        shutil.copytree(ROOT / package, tmp_path / package, ignore=ignored)
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    native = tmp_path / "raftcache" / "native"
    built = native / f"_core{sysconfig.get_config_var('EXT_SUFFIX')}"
    headers = f"-I{sysconfig.get_path('include')}"
    compiled = ["gcc", "-O1", "-g", "-fPIC", "-shared", *SANITIZERS, headers]
    subprocess.run([*compiled, native / "module.c", "-o", built], check=True)
    environment = os.environ | {
        "LD_PRELOAD": preloaded,
        "ASAN_OPTIONS": "detect_leaks=0:handle_abort=1",
        "PYTHONMALLOC": "malloc",  # so that each block is watched
        "PYTHONPATH": str(tmp_path),
        "PYTHONSAFEPATH": "1",
        "RAFTCACHE_EXAMPLES": str(examples),
    }
    # Not pytest's own capturing, which would lose what a sanitizer says last.
    options = [
        "-q",
        "-n0",
        "-p",
        "no:cacheprovider",
        "--capture=no",
        "-m",
        "not (integration or nightly)",
    ]
    ended = subprocess.run(
        [sys.executable, "-m", "pytest", *options, "tests/native"],
        cwd=tmp_path,
        env=environment,
        capture_output=True,
        text=True,
    )
    said = ended.stdout + ended.stderr
    assert ended.returncode == 0 and " passed" in said, said[-5000:]
