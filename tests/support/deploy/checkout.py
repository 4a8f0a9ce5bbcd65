"""Copies of the checkout, for tests that build or install it."""

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.paths import ROOT


def copy_checkout(target: Path) -> Path:
    """Copy the files that Git does not ignore, and return ``target``."""
    if not ((ROOT / ".git").exists() and shutil.which("git")):
        pytest.skip("requires a Git checkout")
    listed = subprocess.check_output(["git", "ls-files", "-co", "--exclude-standard"], cwd=ROOT)
    for name in listed.decode().splitlines():
        if (ROOT / name).exists():
            (target / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, target / name)
    return target
