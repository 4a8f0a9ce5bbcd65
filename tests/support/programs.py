"""Lookup of external programs. A missing program is installed if possible; otherwise the test is
skipped.
"""

import contextlib
import fcntl
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

APT_TIMEOUT_S = 1200.0
"""Time limit for apt-get. It is generous, because killing apt-get leaves packages unconfigured."""
PYTHON_VERSION = f"{sys.version_info.major}.{sys.version_info.minor}"
forbidden = False
"""Whether the running test must not need external programs."""


def program(name: str, package: str) -> str:
    """Return the path of ``name``, installing the Debian ``package`` if necessary."""
    assert not forbidden, f"a test that needs {name} must be marked integration, e2e or nightly"
    found = shutil.which(name)
    if found is None:
        with apt_lock():
            found = shutil.which(name)  # another worker may just have installed it
            if found is None and install(package):
                found = shutil.which(name)
    if found is None:
        pytest.skip(f"{name} is not installed; install the Debian package {package} or run as root")
    return found


def browser(directory: Path) -> list[str]:
    """Return the command for a headless browser that keeps its profile in ``directory``."""
    flags = "--headless --disable-gpu --no-first-run --disable-background-networking"
    flags += " --hide-scrollbars" + (" --no-sandbox" if os.geteuid() == 0 else "")
    return [program("chromium", "chromium"), *flags.split(), f"--user-data-dir={directory}/web"]


def require_openssl_headers() -> None:
    """Install the headers that the benchmarks' load generator needs."""
    probe = ["cc", "-E", "-include", "openssl/ssl.h", "-xc", os.devnull]
    with apt_lock():
        if subprocess.run(probe, capture_output=True).returncode and not install("libssl-dev"):
            pytest.skip("the OpenSSL headers are missing; install libssl-dev or run as root")


def from_conda_forge(name: str, package: str) -> str:
    """Return the path of ``name``, installing ``package`` from conda-forge if necessary.

    Use this for programs that Debian does not package. Installations are kept in the user's cache
    directory. A pinned package (``NAME=7.2``) takes precedence over ``PATH``.
    """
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
        pytest.skip(
            f"{name} is not installed, and micromamba is missing or could not install {package}"
            " from conda-forge"
        )
    return found


def install_python(directory: Path, used_at: Path | None = None) -> None:
    """Install the running minor version of Python from conda-forge into ``directory``.

    Debian's Python is too old, and other users and containers may have no access to the running
    one. ``used_at`` is the path of the directory in a container.
    """
    micromamba = shutil.which("micromamba")
    if micromamba is None:
        pytest.skip(f"installing Python {PYTHON_VERSION} requires micromamba")
    command = [micromamba, "create", "--quiet", "--yes", "--always-copy", f"--prefix={directory}"]
    command += [f"--relocate-prefix={used_at or directory}"]
    command += ["--override-channels", "--channel=conda-forge", f"python={PYTHON_VERSION}"]
    subprocess.run(command, stdin=subprocess.DEVNULL, timeout=300, check=True)
    # Copying invalidates the bytecode, and the users of the directory cannot write to it.
    library = directory / f"lib/python{PYTHON_VERSION}"
    subprocess.run([sys.executable, "-m", "compileall", "-q", "-x/tests?/", library], check=True)


@contextlib.contextmanager
def apt_lock() -> Iterator[None]:
    """Serialize apt-get across test workers, because concurrent runs fail on each other's locks."""
    with Path(tempfile.gettempdir(), f"raftcache-tests-apt-{os.geteuid()}").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


@cache
def install(*packages: str) -> bool:
    """Install Debian packages and return whether that succeeded. The caller must hold
    ``apt_lock``.
    """
    apt = shutil.which("apt-get")
    if apt is None or os.geteuid() != 0:
        return False
    environment = os.environ | {"DEBIAN_FRONTEND": "noninteractive"}
    for arguments in (["update"], ["install", "-y", "--no-install-recommends", *packages]):
        result = subprocess.run(
            [apt, "-qq", *arguments],
            env=environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            timeout=APT_TIMEOUT_S,
            check=False,
        )
        if result.returncode != 0 and arguments[0] == "install":
            return False
    return True
