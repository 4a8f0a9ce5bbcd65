"""Tests of version consistency and of the artifacts that ``make dist`` builds."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import tomllib
import zipfile
from pathlib import Path

import pytest
import yaml

from raftcache import __version__
from raftcache.runtime.cluster_version import CLUSTER_VERSION, RELEASES
from tests.support.docs.pages import read
from tests.support.paths import ROOT
from tests.support.programs import from_conda_forge


def runtime_files(checkout: Path) -> set[Path]:
    """Return the files that the wheel needs, other than the extension."""
    return {
        path
        for package in ("raftcache", "jepsen_like")
        for path in (checkout / package).rglob("[!.]*.*")
        if path.suffix not in (".h", ".md", ".patch", ".so") and "__pycache__" not in path.parts
    } - {*checkout.glob("raftcache/native/**/*.c")}


def test_changelog_cluster_version_and_chart_match_version() -> None:
    versions = re.findall(r"^## (.*)$", read("CHANGELOG.md"), re.MULTILINE)
    assert versions[0] in ("Unreleased", __version__)
    assert {*RELEASES.values()} <= {each.rpartition(".")[0] for each in (__version__, *versions)}
    cluster_versions = re.findall(r"^Cluster version: (\d+)", read("CHANGELOG.md"), re.MULTILINE)
    assert cluster_versions[0] == str(CLUSTER_VERSION)
    assert tomllib.loads(read("pyproject.toml"))["project"]["version"] == __version__
    chart = yaml.safe_load(read("docker/chart/Chart.yaml"))
    assert chart["version"] == chart["appVersion"] == __version__
    assert {*re.findall(r"/raftcache:(\S+)", read("docs/operate/containers.md"))} == {__version__}


def test_installation_page_names_python_versions_of_metadata() -> None:
    project = tomllib.loads(read("pyproject.toml"))["project"]
    versions = re.findall(r"Python :: (3\.\d+)", " ".join(project["classifiers"]))
    assert project["requires-python"] == f">={versions[0]}"
    assert f"CPython {versions[0]} or later," in read("docs/getting-started/installation.md")


def test_package_data_covers_all_data_files() -> None:
    patterns = tomllib.loads(read("pyproject.toml"))["tool"]["setuptools"]["package-data"]
    included = {
        path
        for package, globs in patterns.items()
        for each in globs
        for path in ROOT.joinpath(*package.split(".")).glob(each)
    }
    assert {path for path in runtime_files(ROOT) if path.suffix != ".py"} <= included
    assert not [path for path in included if path.suffix == ".patch"]


def plan_make(checkout: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Dry-run ``make`` in a checkout whose ``.venv`` exists."""
    for name in ("Makefile", "constraints.txt", "pyproject.toml", "setup.py", "raftcache"):
        (checkout / name).symlink_to(ROOT / name)
    (checkout / ".venv/bin").mkdir(parents=True)
    (checkout / ".venv/bin/python").symlink_to(sys.executable)
    command = ["make", "--dry-run", *arguments]
    environment = {"PATH": os.environ["PATH"]}
    return subprocess.run(command, cwd=checkout, env=environment, capture_output=True, text=True)


def test_wheel_is_built_and_tried_with_python_of_venv(tmp_path: Path) -> None:
    plan = plan_make(tmp_path, "dist").stdout
    assert re.findall(r"(\S+) -m venv", plan) == [".venv/bin/python"]


@pytest.mark.parametrize(
    ("target", "is_same", "is_refused"),
    [("demo", False, True), ("demo", True, False), ("clean", False, False)],
)
def test_make_refuses_python_that_differs_from_venv(
    tmp_path: Path, target: str, is_same: bool, is_refused: bool
) -> None:
    other = tmp_path / "python3.99"
    other.write_text("#!/bin/sh\necho 3.99\n")
    other.chmod(0o755)
    result = plan_make(tmp_path, target, f"PYTHON={sys.executable if is_same else other}")
    assert bool(result.returncode) == ("run `make clean` first" in result.stderr) == is_refused


@pytest.mark.e2e
def test_workflows_pass_actionlint() -> None:
    subprocess.run([from_conda_forge("actionlint", "actionlint")], cwd=ROOT, check=True)


@pytest.mark.nightly
def test_distribution_is_complete_and_has_sbom(dist: Path) -> None:
    """``make dist`` has already installed and smoke-tested the wheel."""
    subprocess.run(["sha256sum", "--check", "SHA256SUMS"], cwd=dist, check=True)
    assert (dist / f"raftcache-{__version__}.tar.gz").exists()
    checkout = dist.parent
    (wheel,) = dist.glob("raftcache-*manylinux*.whl")
    with zipfile.ZipFile(wheel) as archive:
        assert runtime_files(checkout) <= {checkout / name for name in archive.namelist()}
    text = (dist / f"raftcache-{__version__}.cdx.json").read_text()
    sbom = json.loads(text)
    assert sbom["metadata"]["component"]["version"] == __version__
    names = {each["name"].lower() for each in sbom["components"]}
    assert {"aiohttp", "multidict", "pysyncobj", "wsproto"} <= names
    graph = {each["ref"]: each.get("dependsOn") for each in sbom["dependencies"]}
    assert {"aiohttp", "wsproto"} <= {x.partition("==")[0] for x in graph["root-component"]}
    assert not {"pip", "pytest", "auditwheel"} & names
    assert str(checkout) not in text


@pytest.mark.nightly
def test_pipx_runs_demo_without_compiler(dist: Path, tmp_path: Path) -> None:
    tools = tmp_path / "tools"
    work = tmp_path / "work"
    shutil.copytree(dist, work / "dist")
    subprocess.run([sys.executable, "-m", "venv", tools], check=True)
    subprocess.run([tools / "bin/pip", "install", "--quiet", "pipx"], check=True)
    (tools / "bin/ls").symlink_to("/bin/ls")
    environment = {k: v for k, v in os.environ.items() if k != "PYTHONPATH"}
    environment |= {"PATH": f"{tools}/bin", "CC": "false", "PIPX_HOME": f"{tmp_path}/pipx"}
    assert shutil.which("cc", path=environment["PATH"]) is None
    page = read("docs/getting-started/installation.md")
    (line,) = re.findall(r"^pipx run .* demo$", page, re.MULTILINE)
    command = ["/bin/sh", "-c", f"exec {line} --port 0"]
    with subprocess.Popen(
        command, cwd=work, env=environment, stdout=subprocess.PIPE, text=True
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
