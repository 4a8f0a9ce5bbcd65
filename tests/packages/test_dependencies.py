"""Tests that pyproject.toml declares every imported package, and that constraints.txt pins it."""

import ast
import re
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from raftcache.common.installation import SERVER_MODULES
from tests.support.docs.pages import read
from tests.support.paths import ROOT

PROJECT = tomllib.loads(read("pyproject.toml"))["project"]
EXTRAS = PROJECT["optional-dependencies"]
MODULES = {
    "opentelemetry-api": "opentelemetry",
    "pillow": "PIL",
    "pytest-xdist": "xdist",
    "pyyaml": "yaml",
}
"""The distributions whose module has another name."""
EXTRAS_BY_PATH = {
    r"raftcache/django": ["django"],
    r"raftcache/client/api/codecs\.py": ["server"],  # uses Pydantic if it is installed
    r"raftcache/client/routing/tracing\.py": ["traces"],  # only if the application has tracing
    r"raftcache/(client/|common/|\w+__)": [],
    r"raftcache/server/traces\.py": ["server", "traces"],
    r"raftcache/testing/containers\.py": ["testcontainers"],
    r"raftcache/testing/plugin\.py": ["test"],
    r"raftcache/tools/backup/storage\.py": ["server", "s3"],
    r"raftcache/|jepsen_like/": ["server"],
    r"": ["dev"],
}
"""The first matching prefix gives the extras that a file may use."""
OWN_ENVIRONMENT = r"tests/(works_with/\w+|client/hosts|client/wagtail_site)/|benchmarks/jobs/"
"""Programs whose packages are installed by the code that runs them."""
DIRECTORIES = ("raftcache", "jepsen_like", "benchmarks", "docs", "examples", "tests")


def requirements(*extras: str) -> Iterator[Requirement]:
    yield from map(Requirement, PROJECT["dependencies"])
    for each in (Requirement(line) for extra in extras for line in EXTRAS[extra]):
        yield from requirements(*each.extras) if each.name == "raftcache" else [each]


def module_of(requirement: Requirement) -> str:
    return MODULES.get(requirement.name, requirement.name.replace("-", "_"))


def imported_by(path: Path) -> Iterator[str]:
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            yield from (alias.name.partition(".")[0] for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and not node.level:
            yield node.module.partition(".")[0]


@pytest.mark.slow
@pytest.mark.parametrize("directory", DIRECTORIES)
def test_imported_packages_are_declared(directory: str) -> None:
    known = {*sys.stdlib_module_names, *DIRECTORIES}
    if directory == "benchmarks":  # scripts, which import their neighbors
        known |= {path.stem for path in (ROOT / directory).iterdir()}
    declared = {x: {*map(module_of, requirements(*each))} for x, each in EXTRAS_BY_PATH.items()}
    for path in (ROOT / directory).rglob("*.py"):
        name = str(path.relative_to(ROOT))
        if not re.match(OWN_ENVIRONMENT, name):
            allowed = next(each for prefix, each in declared.items() if re.match(prefix, name))
            assert not {*imported_by(path)} - known - allowed, name


def test_server_modules_match_the_extra() -> None:
    required = (each for each in map(Requirement, EXTRAS["server"]) if each.marker is None)
    assert sorted(SERVER_MODULES) == sorted(map(module_of, required))


def test_constraints_pin_every_requirement_and_name_no_index() -> None:
    lines = [line for line in read("constraints.txt").splitlines() if not line.startswith("#")]
    pins = [re.fullmatch(r"([\w-]+)==([\w.]+)( ; .*)?", line) for line in lines]
    assert all(pins)
    for each in requirements(*EXTRAS):
        versions = [pin[2] for pin in pins if pin[1] == each.name.lower()]
        is_pinned = versions and all(map(each.specifier.contains, versions))
        assert is_pinned, f"{each} is not pinned; run `make constraints`"


@pytest.mark.e2e
@pytest.mark.parametrize("python", re.findall(r"Python :: (3\.\d+)", str(PROJECT["classifiers"])))
def test_constraints_are_complete_on_every_supported_python(python: str) -> None:
    command = [sys.executable, "-m", "uv", "pip", "compile", "pyproject.toml", "--all-extras"]
    command += "--constraint=constraints.txt", f"--python-version={python}"
    resolved = subprocess.check_output([*command, "--no-header", "--no-annotate"], cwd=ROOT)
    assert not {*resolved.decode().split()} - {*read("constraints.txt").split()}
