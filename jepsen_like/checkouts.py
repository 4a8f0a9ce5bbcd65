"""Runnable copies of other commits, for comparisons with the working tree."""

import os
import runpy
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

WORKING_TREE: Final = Path(__file__).resolve().parents[1]
_EXTENSION: Final = f"raftcache/native/_core{sysconfig.get_config_var('EXT_SUFFIX')}"


class CheckoutError(Exception):
    """A commit cannot be exported, or a script failed in a tree."""


def export(revision: str, repository: Path = WORKING_TREE) -> Path:
    """Return a directory under ``build/`` with the files of ``revision`` and its C extension."""
    git = ("git", "-C", str(repository))
    find = (*git, "rev-parse", "--verify", f"{revision}^{{commit}}")
    commit = _output(f"find the commit {revision!r} in {repository}", *find).strip()
    tree = repository / "build" / "commits" / commit
    if not tree.exists():
        tree.parent.mkdir(parents=True, exist_ok=True)
        with TemporaryDirectory(dir=tree.parent) as directory:
            archive = Path(directory, "files.zip")
            _output(f"export {revision}", *git, "archive", "-0", "--output", archive, commit)
            shutil.unpack_archive(archive, Path(directory, "files"))
            Path(directory, "files").rename(tree)
    if not (tree / _EXTENSION).exists():
        _add_extension(tree)
    return tree


def run_script(tree: Path, script: Path, *arguments: str) -> str:
    """Return the output of ``script``, which imports its packages from ``tree``."""
    # PYTHONPATH precedes the installed package, and -P omits the directory of the script.
    return _output(
        f"run {script.name} in {tree}",
        *(sys.executable, "-P", str(script), *arguments),
        PYTHONPATH=str(tree),
        PYTHONHASHSEED="0",
    )


def _add_extension(tree: Path) -> None:
    if _source_checksum(tree) == _source_checksum(WORKING_TREE):
        shutil.copy(WORKING_TREE / _EXTENSION, tree / _EXTENSION)
        return
    print(f"Building the C extension in {tree}", file=sys.stderr)
    with TemporaryDirectory() as target:
        install = (sys.executable, "-m", "pip", "install", "--no-deps", "--target", target, tree)
        _output("build the C extension", *install, RAFTCACHE_REQUIRE_EXTENSION="1")
        shutil.copy(Path(target, _EXTENSION), tree / _EXTENSION)


def _source_checksum(tree: Path) -> int | None:
    path = tree / "raftcache/native/checksum.py"
    return runpy.run_path(str(path))["source_checksum"]() if path.exists() else None


def _output(purpose: str, *command: str | Path, **environment: str) -> str:
    try:
        done = subprocess.run(command, env=os.environ | environment, capture_output=True, text=True)
    except OSError as error:
        raise CheckoutError(f"cannot {purpose}: {error}") from error
    if done.returncode:
        cause = done.stderr.strip() or f"exit status {done.returncode}"
        raise CheckoutError(f"cannot {purpose}: {cause}")
    return done.stdout
