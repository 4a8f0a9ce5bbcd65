"""A release build shared by all tests that install it."""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.paths import ROOT


def copy_checkout(tmp_path_factory: pytest.TempPathFactory) -> Path:
    checkout = tmp_path_factory.mktemp("checkout")
    listed = subprocess.check_output(["git", "ls-files", "-co", "--exclude-standard"], cwd=ROOT)
    for name in listed.decode().splitlines():
        if (ROOT / name).exists():
            (checkout / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, checkout / name)
    return checkout


@pytest.fixture
def sources(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A copy of the checkout, without build output."""
    return copy_checkout(tmp_path_factory)


@pytest.fixture(scope="session")
def dist(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The output directory of ``make dist``, run with the system Python."""
    checkout = copy_checkout(tmp_path_factory)
    environment = {k: v for k, v in os.environ.items() if k != "PYTHONPATH"}
    make = ["make", "dist", "PYTHON=/usr/bin/python3"]
    subprocess.run(make, cwd=checkout, env=environment, check=True, timeout=900)
    return checkout / "dist"
