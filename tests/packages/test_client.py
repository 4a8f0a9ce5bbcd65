"""Tests of the client distribution, in environments without a compiler."""

from __future__ import annotations

import ast
import os
import subprocess
import sys
import tomllib
from importlib import metadata
from pathlib import Path

import pytest

from raftcache import __version__
from raftcache.testing.local_cluster import ClusterSpec, LocalCluster
from tests.support.docs.pages import read
from tests.support.paths import ROOT

PROJECT = tomllib.loads(read("raftcache/client/pyproject.toml"))


class Environment:
    """An empty virtual environment. Its commands have no other programs on their ``PATH``."""

    def __init__(self, directory: Path) -> None:
        subprocess.run([sys.executable, "-m", "venv", "--without-pip", directory], check=True)
        self.directory = directory
        self.python = directory / "bin/python"
        (self.packages,) = directory.glob("lib/*/site-packages")

    def run(self, *command: str | Path, status: int = 0, **variables: str) -> str:
        variables |= {"PATH": str(self.python.parent), "CC": "false", "PYTHONPATH": ""}
        result = subprocess.run(
            command,
            cwd=self.directory,
            env=os.environ | variables,
            capture_output=True,
            text=True,
            timeout=600,
        )
        assert result.returncode == status, result.stdout + result.stderr
        return result.stdout + result.stderr

    def pip(self, *arguments: str | Path, **variables: str) -> None:
        self.run(sys.executable, "-m", "pip", "--python", self.python, *arguments, **variables)

    def installed(self) -> dict[str, metadata.Distribution]:
        return {
            each.name.lower(): each for each in metadata.distributions(path=[str(self.packages)])
        }


def test_client_has_version_of_package() -> None:
    assert PROJECT["project"]["version"] == __version__


def test_client_imports_only_its_own_files_and_dependencies() -> None:
    patterns = PROJECT["tool"]["hatch"]["build"]["hooks"]["custom"]["files"]
    files = {path for pattern in patterns for path in ROOT.glob(pattern)}
    allowed = {
        *sys.stdlib_module_names,
        *(each.partition(">")[0] for each in PROJECT["project"]["dependencies"]),
    }
    for path in files:
        frameworks = {"django", "asgiref"} if path.name == "django.py" else set()
        for node in ast.parse(path.read_text()).body:
            if isinstance(node, ast.Import | ast.ImportFrom):
                package, *rest = getattr(node, "module", node.names[0].name).split(".")
                module = ROOT.joinpath(package, *rest)
                is_included = {module.with_suffix(".py"), module / "__init__.py"} & files
                assert is_included or package in allowed | frameworks, (path, ast.unparse(node))


@pytest.mark.e2e
def test_client_is_small_and_works_alone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    environment = Environment(tmp_path)
    environment.pip("install", ROOT / "raftcache/client")
    installed = environment.installed()
    assert "Tag: py3-none-any" in installed.pop("raftcache-client").read_text("WHEEL")
    assert len(installed) <= 5
    assert sum(path.stat().st_size for path in environment.packages.rglob("*")) <= 5_000_000
    assert "only the client" in environment.run("python", "-m", "raftcache", status=1)

    environment.pip("install", "--no-compile", "django")
    monkeypatch.setenv("RAFTCACHE_PASSWORD", "a password for this test")
    settings = {"near_cache_prefixes": "near:"}
    spec = ClusterSpec(nodes=1, port=0, resp_port=0, memory=True, tls=True, settings=settings)
    with LocalCluster(spec) as cluster:
        cluster.wait_until_ready()
        application = ROOT / "tests/packages/client_application.py"
        environment.run("python", application, *cluster.urls, **cluster.tls_environment)


@pytest.mark.e2e
def test_server_installs_client_of_its_checkout_and_leaves_it_intact(
    sources: Path, tmp_path: Path
) -> None:
    environment = Environment(tmp_path)
    environment.pip("install", "--no-compile", sources, RAFTCACHE_PURE_PYTHON="1")
    installed = environment.installed()
    client, server = installed["raftcache-client"], installed["raftcache"]
    assert sources.as_uri() in client.read_text("direct_url.json")
    assert not {*client.files} & {*server.files}
    assert "flask" not in installed
    assert __version__ in environment.run("python", "-m", "raftcache", "--version")

    environment.pip("uninstall", "--yes", "raftcache")
    environment.run("python", "-c", "from raftcache import Client")
    assert "only the client" in environment.run("python", "-m", "raftcache", status=1)
