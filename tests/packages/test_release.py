"""Versions, and what ``make dist`` builds."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest
import yaml

from raftcache import __version__
from raftcache.runtime.cluster_version import LEVEL, RELEASES
from tests.support.docs.pages import read
from tests.support.paths import ROOT
from tests.support.programs import from_conda_forge


def test_the_changelog_the_levels_and_the_chart_know_this_version() -> None:
    versions = re.findall(r"^## (.*)$", read("CHANGELOG.md"), re.MULTILINE)
    assert versions[0] in ("Unreleased", __version__)
    assert {*RELEASES.values()} <= {each.rpartition(".")[0] for each in (__version__, *versions)}
    assert re.search(r"^Level (\d+)", read("CHANGELOG.md"), re.MULTILINE)[1] == str(LEVEL)
    chart = yaml.safe_load(read("docker/chart/Chart.yaml"))
    assert chart["version"] == chart["appVersion"] == __version__
    assert {*re.findall(r"/raftcache:(\S+)", read("docker/README.md"))} == {__version__}


@pytest.mark.e2e
def test_the_workflow_of_releases_is_valid() -> None:
    subprocess.run(
        [from_conda_forge("actionlint", "actionlint"), ROOT / ".ci/release.yml"], check=True
    )


@pytest.mark.nightly
def test_the_package_is_complete_and_has_a_bill_of_materials(dist: Path) -> None:
    """``make dist`` has installed the wheel, and has tried it."""
    subprocess.run(["sha256sum", "--check", "SHA256SUMS"], cwd=dist, check=True)
    assert (dist / f"raftcache-{__version__}.tar.gz").exists()
    (wheel,) = dist.glob("*.whl")
    assert "manylinux" in wheel.name
    checkout = dist.parent
    files = [path for name in ("raftcache", "jepsen_like") for path in (checkout / name).rglob("*")]
    needed = {str(x.relative_to(checkout)) for x in files if x.is_file() and x.suffix != ".md"}
    assert needed <= {*zipfile.ZipFile(wheel).namelist()}
    text = (dist / f"raftcache-{__version__}.cdx.json").read_text()
    bill = json.loads(text)
    assert bill["metadata"]["component"]["version"] == __version__
    names = {each["name"].lower() for each in bill["components"]}
    assert {"aiohttp", "multidict", "pysyncobj"} <= names
    assert not {"pip", "pytest", "auditwheel"} & names
    assert str(checkout) not in text


@pytest.mark.nightly
def test_pipx_runs_the_demo_where_there_is_no_compiler(dist: Path, tmp_path: Path) -> None:
    tools, empty = tmp_path / "tools", tmp_path / "empty"
    empty.mkdir()
    subprocess.run([sys.executable, "-m", "venv", tools], check=True)
    subprocess.run([tools / "bin/pip", "install", "--quiet", "pipx"], check=True)
    environment = {k: v for k, v in os.environ.items() if k != "PYTHONPATH"}
    environment |= {"PATH": f"{tools}/bin", "CC": "false", "PIPX_HOME": f"{tmp_path}/pipx"}
    assert shutil.which("cc", path=environment["PATH"]) is None
    (line,) = re.findall(r"^pipx run .* demo$", read("docs/operations.md"), re.MULTILINE)
    command = ["/bin/sh", "-c", f"exec {line.replace('dist/', f'{dist}/')} --port 0"]
    with subprocess.Popen(
        command, cwd=empty, env=environment, stdout=subprocess.PIPE, text=True
    ) as demo:
        try:
            assert demo.stdout is not None
            url = next(found[0] for x in demo.stdout if (found := re.search(r"http://[\d.:]+", x)))
            status = [sys.executable, "-m", "raftcache", "status", "--url", url, "--wait", "60"]
            subprocess.run(status, check=True)
        finally:
            demo.send_signal(signal.SIGINT)
            demo.communicate()
    assert demo.returncode == 0
