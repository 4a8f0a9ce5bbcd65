"""Tests of ``default_tier.txt``, and of the selection of tiers in ``conftest.py``."""

import subprocess
import sys

import pytest

from tests.support.default_tier import DEFAULT_FILES
from tests.support.paths import ROOT


def collected_files(*arguments: str) -> set[str]:
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", *arguments]
    lines = subprocess.check_output(command, cwd=ROOT, text=True).splitlines()
    return {line.partition("::")[0] for line in lines if "::" in line}


def test_default_tier_samples_every_package() -> None:
    packages = {path.parent.name for path in ROOT.glob("raftcache/*/__init__.py")}
    assert packages <= {file.split("/")[1] for file in DEFAULT_FILES}


def test_default_tier_compares_every_shortcut() -> None:
    files = [x for x in ROOT.glob("tests/native/**/*.py") if "def test_shortcut_" in x.read_text()]
    assert files and {str(x.relative_to(ROOT)) for x in files} <= DEFAULT_FILES


@pytest.mark.slow
def test_default_tier_runs_exactly_the_listed_files() -> None:
    assert collected_files() == DEFAULT_FILES


@pytest.mark.slow
def test_unlisted_files_run_in_the_core_tier_or_by_path() -> None:
    unlisted = collected_files("tests/storage") - DEFAULT_FILES
    assert unlisted and collected_files("-m", "core", "-o", "testpaths=tests/storage") == unlisted
