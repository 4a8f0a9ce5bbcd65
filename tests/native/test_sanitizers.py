"""The C extension tests under AddressSanitizer and UndefinedBehaviorSanitizer.

Memory errors often leave results unchanged, so the other tests cannot detect them. This is
also the only build without ``NDEBUG``, so only these tests check the C assertions.
"""

import os
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest

from tests.support.paths import ROOT

SANITIZERS = ["-fsanitize=address,undefined", "-fno-sanitize-recover=undefined"]
TESTS = ["tests/native", "tests/components/test_machine.py", "tests/components/test_model.py"]


def library_path(name: str) -> str:
    """Return the path of a compiler runtime library, or skip the test if it is missing."""
    compiler = shutil.which("gcc")
    if compiler is None:
        pytest.skip("gcc is not installed")
    found = subprocess.run(
        [compiler, f"-print-file-name={name}"], capture_output=True, text=True, check=True
    ).stdout.strip()
    if not os.path.isabs(found):
        pytest.skip(f"gcc does not provide {name}")
    return found


@pytest.mark.parametrize(
    ("examples", "selection"),
    [
        pytest.param(5, "not (integration or nightly)", marks=pytest.mark.integration, id="short"),
        pytest.param(30, "not integration", marks=pytest.mark.nightly, id="long"),
    ],
)
def test_sanitizers_report_no_errors(tmp_path: Path, examples: int, selection: str) -> None:
    preloaded = f"{library_path('libasan.so')} {library_path('libubsan.so')}"
    for package in ("raftcache", "jepsen_like", "benchmarks", "tests"):
        ignored = shutil.ignore_patterns("*.so")
        shutil.copytree(ROOT / package, tmp_path / package, ignore=ignored)
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    native = tmp_path / "raftcache" / "native"
    extension_path = native / f"_core{sysconfig.get_config_var('EXT_SUFFIX')}"
    headers = f"-I{sysconfig.get_path('include')}"
    flags = ["-O0", "-g1", "-fPIC", "-fvisibility=hidden", "-shared", *SANITIZERS, headers]
    subprocess.run(["gcc", *flags, *native.rglob("*.c"), "-o", extension_path], check=True)
    environment = os.environ | {
        "LD_PRELOAD": preloaded,
        # The last option moves variables and their red zones off the stack, which greenlet copies.
        "ASAN_OPTIONS": "detect_leaks=0:handle_abort=1:detect_stack_use_after_return=1",
        "PYTHONMALLOC": "malloc",  # lets ASan track every allocation
        "PYTHONPATH": str(tmp_path),
        "PYTHONSAFEPATH": "1",
        "RAFTCACHE_EXAMPLES": str(examples),
    }
    # Disable pytest's capturing, which would lose the final report of a sanitizer.
    options = [
        "-q",
        "-n0",
        "-p",
        "no:cacheprovider",
        "--capture=no",
        "--ignore=tests/native/test_sanitizers.py",
        "-m",
        selection,
    ]
    completed = subprocess.run(
        [sys.executable, "-m", "pytest", *options, *TESTS],
        cwd=tmp_path,
        env=environment,
        capture_output=True,
        text=True,
    )
    output = completed.stdout + completed.stderr
    assert completed.returncode == 0 and " passed" in output, output[-5000:]
