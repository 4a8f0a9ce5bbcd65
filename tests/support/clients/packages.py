"""Cached installation of the example programs' dependencies. A failure skips the test."""

import json
import shutil
import subprocess
import sys
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from typing import Final

import pytest

from tests.support.paths import ROOT
from tests.support.programs import apt_lock, from_conda_forge, install

PROGRAMS: Final = ROOT / "tests/works_with"
HOME: Final = ROOT / ".pytest_cache" / f"works_with-{sys.implementation.cache_tag}"
"""Directory that caches the libraries between runs. ``make clean`` removes it."""
INSTALL_TIMEOUT_S: Final = 600.0
NODE_VERSION: Final = 26


@cache
def python() -> Path:
    """Return an interpreter with ``python/requirements.txt`` installed.

    This uses uv, which is about 10 times faster than pip.
    """
    environment = HOME / "python"
    interpreter = environment / "bin" / "python"
    uv = environment / "bin" / "uv"
    if not interpreter.exists():
        _run(sys.executable, "-m", "venv", "--without-pip", environment)
    if not uv.exists():
        _run(sys.executable, "-m", "pip", "--python", interpreter, "install", "uv")
    requirements = PROGRAMS / "python" / "requirements.txt"
    options = "--requirement", requirements, "--overrides", requirements
    _run(uv, "pip", "install", "--python", interpreter, *options)
    return interpreter


@cache
def directory(name: str, *requirements: str) -> Path:
    """Return a directory with the given Python packages, for ``PYTHONPATH``."""
    target = HOME / name
    installed = target / "requirements.txt"
    with apt_lock():  # other test processes may need the same directory
        if not installed.exists() or installed.read_text().split() != [*requirements]:
            shutil.rmtree(target, ignore_errors=True)
            pip = sys.executable, "-m", "pip", "install", "--no-compile"
            _run(*pip, "--target", target, *requirements)
            installed.write_text("\n".join(requirements))
    return target


def s3() -> Path:
    """Return a directory with an S3 client and a mock server, for ``PYTHONPATH``."""
    return directory(
        "s3", "s3fs==2027.1.0", "boto3==1.45.11", "moto[s3]==5.2.7", "flask-cors==6.1.0"
    )


@cache
def node(*only: str, project: Path = PROGRAMS / "node") -> tuple[Path, Path]:
    """Return the Node.js executable and a directory with the dependencies of ``project``.

    If ``only`` is given, only those packages are installed.
    """
    program, npm = _node_and_npm()
    directory = HOME / "-".join((project.name, *only))
    directory.mkdir(parents=True, exist_ok=True)
    manifest = (project / "package.json").read_bytes()
    if only:
        versions = json.loads(manifest)["dependencies"]
        manifest = json.dumps({"dependencies": {name: versions[name] for name in only}}).encode()
    installed = directory / "installed.json"
    if not installed.exists() or installed.read_bytes() != manifest:
        installed.unlink(missing_ok=True)
        (directory / "package.json").write_bytes(manifest)
        _run(program, npm, "install", "--ignore-scripts", "--no-audit", "--no-fund", cwd=directory)
        installed.write_bytes(manifest)
    return Path(program), directory


def _node_and_npm() -> tuple[str, str]:
    """Return the programs on ``PATH``, or conda-forge's if those are missing or too old."""
    program = shutil.which("node")
    npm = shutil.which("npm")
    if program and npm:
        version = subprocess.check_output([program, "--print", "process.versions.node"], text=True)
        if int(version.partition(".")[0]) >= NODE_VERSION:
            return program, npm
    package = f"nodejs={NODE_VERSION}"
    return from_conda_forge("node", package), from_conda_forge("npm", package)


def debian(names: Sequence[str]) -> None:
    """Install the named Debian packages."""
    if shutil.which("dpkg") is None:
        pytest.skip("requires Debian")
    with apt_lock():
        missing = subprocess.run(["dpkg", "--status", *names], capture_output=True, check=False)
        if missing.returncode != 0 and not install(*names):
            pytest.skip(f"cannot install {' '.join(names)}")


def _run(*command: str | Path, cwd: Path | None = None) -> None:
    name = Path(command[0]).name
    try:
        result = subprocess.run(
            command,
            cwd=cwd,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=INSTALL_TIMEOUT_S,
            check=False,
        )
    except subprocess.TimeoutExpired:
        pytest.skip(f"{name} did not install the libraries within {INSTALL_TIMEOUT_S:.0f} s")
    if result.returncode != 0:
        pytest.skip(f"{name} cannot install the libraries: {result.stderr.strip()[-300:]}")
