"""Installation of the programs that the benchmarks run."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterable

PACKAGES = {
    "etcd": "etcd-server",
    "git": "git",
    "redis-cli": "redis-tools",
    "redis-server": "redis-server",
    "wrk": "wrk",
}
"""The Debian package of each program that ``publish.py`` needs."""


class PrerequisiteError(Exception):
    """A program or library is missing. The message gives the remedy."""


def require(programs: Iterable[str]) -> None:
    """Install any of ``programs`` (keys of ``PACKAGES``) that are not on ``PATH``."""
    install_packages(PACKAGES[name] for name in programs if shutil.which(name) is None)


def install_packages(names: Iterable[str]) -> None:
    """Install Debian packages.

    Raises:
        PrerequisiteError: The process is not root, apt-get is unavailable, or it failed.
    """
    if not (packages := " ".join(sorted(set(names)))):
        return
    if os.geteuid() != 0 or shutil.which("apt-get") is None:
        raise PrerequisiteError(f"programs are missing; run: sudo apt-get install {packages}")
    print(f"Installing {packages} ...", file=sys.stderr, flush=True)
    environment = os.environ | {"DEBIAN_FRONTEND": "noninteractive", "RUNLEVEL": "1"}
    for command in ("update", f"install -y --no-install-recommends {packages}"):
        result = subprocess.run(
            ["apt-get", "-qq", "-o", "DPkg::Lock::Timeout=300", *command.split()],
            env=environment,
            capture_output=True,
            text=True,
            check=False,
        )
    if result.returncode != 0:
        raise PrerequisiteError(f"apt-get {command} failed: {result.stderr.strip()[-400:]}")
