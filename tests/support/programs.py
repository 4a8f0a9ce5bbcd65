"""Programs that some tests run: installed where that is possible, else the test is skipped."""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

in_default_tier = False
"""Whether the running test is in the default tier, which must not need external programs."""


def program(name: str, package: str) -> str:
    """The path of ``name``, from Debian's ``package`` if need be."""
    assert not in_default_tier, f"a test that needs {name} must have a tier marker"
    found = shutil.which(name)
    if found is None:
        with apt_alone():
            found = shutil.which(name)  # another worker may just have installed it
            if found is None and install(package):
                found = shutil.which(name)
    if found is None:
        pytest.skip(f"{name} is not installed, and cannot be (Debian's {package}, as root)")
    return found


def from_conda_forge(name: str, package: str) -> str:
    """The path of ``name``, which Debian does not have: from conda-forge's ``package`` if need be.
    That is kept in the user's cache. A package with a version (``NAME=7.2``) is always taken."""
    caches = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    prefix = caches / "raftcache-tests" / package
    found = None if "=" in package else shutil.which(name)
    if found is None and (micromamba := shutil.which("micromamba")):
        prefix.parent.mkdir(parents=True, exist_ok=True)
        with (prefix.parent / "lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not (prefix / "bin" / name).exists():
                subprocess.run(
                    [micromamba, "create", "-qy", "-p", prefix, "-c", "conda-forge", package],
                    stdin=subprocess.DEVNULL,
                    capture_output=True,
                    timeout=300,
                    check=False,
                )
        found = shutil.which(name, path=prefix / "bin")
    if found is None:
        pytest.skip(f"{name} is not installed, and cannot be (conda-forge's {package}, micromamba)")
    return found


@contextlib.contextmanager
def apt_alone() -> Iterator[None]:
    """No other worker's apt-get meanwhile: two at a time fail for each other's locks."""
    with Path(tempfile.gettempdir(), f"raftcache-tests-apt-{os.geteuid()}").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


@cache
def install(*packages: str) -> bool:
    """Install Debian's packages, if that can be done; only within ``apt_alone``."""
    apt = shutil.which("apt-get")
    if apt is None or os.geteuid() != 0:
        return False
    environment = os.environ | {"DEBIAN_FRONTEND": "noninteractive"}
    for arguments in (["update"], ["install", "-y", "--no-install-recommends", *packages]):
        done = subprocess.run(
            [apt, "-qq", *arguments],
            env=environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=300,
            check=False,
        )
        if done.returncode != 0 and arguments[0] == "install":
            return False
    return True
