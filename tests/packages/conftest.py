"""A release build shared by all tests that install it."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.deploy.checkout import copy_checkout


@pytest.fixture(scope="session")
def dist(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The output directory of ``make dist``."""
    checkout = copy_checkout(tmp_path_factory.mktemp("checkout"))
    environment = {k: v for k, v in os.environ.items() if k != "PYTHONPATH"}
    make = ["make", "dist", f"PYTHON={sys.executable}"]
    subprocess.run(make, cwd=checkout, env=environment, check=True, timeout=900)
    return checkout / "dist"
