"""The newest packaged etcd, Valkey and memcached.

On Debian, they are unpacked from the unstable distribution with all their libraries, which needs no
root and does not change the system. Elsewhere, they must be on ``PATH``.
"""

import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from .stats import BenchmarkError

CACHE = Path.home() / ".cache/raftcache-benchmarks"
KEYRING = Path("/usr/share/keyrings/debian-archive-keyring.gpg")
SOURCE = f"deb [signed-by={KEYRING} target=Packages] http://deb.debian.org/debian unstable main\n"
PACKAGES = {
    "etcd": "etcd-server",
    "valkey-server": "valkey-server",
    "valkey-cli": "valkey-tools",
    "memcached": "memcached",
}


def program(name: str) -> str:
    """Return the path of a program of ``PACKAGES``, downloading it if necessary."""
    if not (CACHE / name).exists() and KEYRING.exists() and shutil.which("apt-get"):
        _download()
    if found := shutil.which(CACHE / name) or shutil.which(name):
        return str(found)
    raise BenchmarkError(f"cannot find {name}; install it and add it to PATH")


def version_of(path: str | Path) -> str:
    return re.findall(r"\d+\.\d+\.\d+", run(path, "--version"))[0]


def run(*command: str | Path) -> str:
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if result.returncode:
        raise BenchmarkError(f"{command[0]} failed: {result.stderr.strip()[-400:]}")
    return result.stdout.strip()


def _download() -> None:
    print(f"Downloading the peers into {CACHE} ...", file=sys.stderr, flush=True)
    CACHE.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as scratch:
        Path(scratch, "sources.list").write_text(SOURCE)
        Path(scratch, "lists").mkdir()
        apt = ["apt-get", "-qq", "-oDebug::NoLocking=1", "-oDir::State::status=/dev/null"]
        apt += f"-oDir::Etc::SourceList={scratch}/sources.list", "-oDir::Etc::SourceParts=-"
        apt += f"-oDir::State={scratch}", f"-oDir::Cache={scratch}"
        run(*apt, "update")
        run(*apt, "install", "--download-only", "--no-install-recommends", *PACKAGES.values())
        for archive in Path(scratch).rglob("*.deb"):
            run("dpkg", "--extract", archive, CACHE)
    loader = next(CACHE.glob("usr/lib/*/ld-linux*"))
    for name in PACKAGES:
        command = map(str, (loader, "--library-path", loader.parent, CACHE / "usr/bin" / name))
        (CACHE / name).write_text(f'#!/bin/sh\nexec {shlex.join(command)} "$@"\n')
        (CACHE / name).chmod(0o755)
