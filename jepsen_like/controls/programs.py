"""Finds programs such as etcd and Redis, and downloads those that are missing.

Debian packages are unpacked into a cache directory, because installing them would require root and
start a system service. Other systems use conda-forge.
"""

import fcntl
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path


class ProgramError(Exception):
    """A program is missing or failed."""


def command(name: str, package: str) -> list[str]:
    if installed := _find(name, Path("/")) or shutil.which(name):
        return [installed]
    prefix = Path.home() / ".cache" / "raftcache-tests" / package
    prefix.parent.mkdir(parents=True, exist_ok=True)
    with prefix.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (prefix / "complete").exists():
            _download(package, prefix)
    if not (found := _find(name, prefix)):
        raise ProgramError(f"cannot find {name}; install {package} and add {name} to PATH")
    libraries = ":".join(map(str, prefix.glob("**/lib/*-linux-*")))
    return ["env", f"LD_LIBRARY_PATH={libraries}", found]


def _run(*arguments: str | Path) -> None:
    """Run a program, and report its output only if it fails."""
    result = subprocess.run(arguments, capture_output=True, text=True)
    if result.returncode:
        raise ProgramError(f"{' '.join(map(str, arguments))} failed:\n{result.stderr[-1000:]}")


def _find(name: str, prefix: Path) -> str | None:
    directories = [prefix / "usr/sbin", prefix / "usr/bin", prefix / "bin"]
    return shutil.which(name, path=":".join(map(str, directories)))


def _download(package: str, prefix: Path) -> None:
    print(f"Downloading {package} into {prefix} ...", file=sys.stderr)
    shutil.rmtree(prefix, ignore_errors=True)
    if shutil.which("apt-get"):
        with tempfile.TemporaryDirectory() as scratch:
            apt = ["apt-get", "-qq", "-oDebug::NoLocking=1", f"-oDir::Cache={scratch}"]
            apt.append(f"-oDir::State::Lists={scratch}")
            _run(*apt, "update")
            _run(*apt, "install", "--download-only", "--no-install-recommends", package)
            prefix.mkdir()
            for archive in Path(scratch).rglob("*.deb"):
                _run("dpkg", "--extract", archive, prefix)
        for link in prefix.glob("usr/bin/*"):
            if not link.exists():  # its target is in a package that is already installed
                target = "/usr/bin" / link.readlink()
                link.unlink()
                link.symlink_to(target)
    elif conda := shutil.which("micromamba") or shutil.which("conda"):
        _run(conda, "create", "-qy", "-p", prefix, "--override-channels", "-cconda-forge", package)
    else:
        raise ProgramError(f"cannot download {package} without apt-get or conda; install it")
    (prefix / "complete").touch()
