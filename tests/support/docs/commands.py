"""Commands of a page, as they are run on a cluster of the tests."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Final

from raftcache.testing.local_cluster import Cluster
from tests.support.docs.pages import check, expected_end, showing_status
from tests.support.paths import ROOT

PYTHON: Final = sys.executable
_OWN: Final = ("README.md", "benchmarks", "tests")


def on(cluster: Cluster, text: str) -> str:
    """``text`` with this cluster's ports in place of those that ``make demo`` uses."""
    ports = {str(8001 + i): url.rpartition(":")[2] for i, url in enumerate(cluster.urls)}
    ports |= {str(6379 + i): resp.rpartition(":")[2] for i, resp in enumerate(cluster.resp)}
    ports |= {str(11211 + i): at.rpartition(":")[2] for i, at in enumerate(cluster.memcached)}
    text = re.sub(r"\bredis-cli (?!-p)", "redis-cli -p 6379 ", text)
    text = re.sub(r"http://10\.0\.0\.(\d):8001", r"http://127.0.0.1:800\1", text)
    return re.sub(r"\b(800[1-4]|63(?:79|80|81)|1121[123])\b", lambda found: ports[found[0]], text)


def quickly(command: str) -> str:
    """The command with this Python. What takes minutes has seconds, or is only asked whether it
    understands its options."""
    if command.startswith("make "):
        return command.replace("make ", f"make --dry-run --directory {ROOT} ", 1)
    command = re.sub(r"^(\.venv/bin/)?raftcache ", f"{PYTHON} -m raftcache ", command)
    command = re.sub(r"^(\.venv/bin/)?python ", f"{PYTHON} ", command)
    command = re.sub(r"--seeds \d+", "--seeds 1", command)
    command = re.sub(r"--seconds \d+", "--seconds 2", command)
    return re.sub(r"(benchmarks/\w+\.py|tests\.(?:fuzz|works_with)).*", r"\1 --help", command)


def workplace(directory: Path) -> Path:
    """An empty directory that looks like the repository: what commands write goes with it."""
    for name in _OWN:
        (directory / name).symlink_to(ROOT / name)
    return directory


def run(cluster: Cluster, line: str, directory: Path) -> None:
    """Run a line of a page in ``directory``; it has to end as it says."""
    command, end = expected_end(line)
    if command.startswith("curl "):
        status = re.fullmatch(r"\d{3}", end)
        command = showing_status(command) if status else command.replace("curl ", "curl -s ", 1)
    done = subprocess.run(
        on(cluster, quickly(command)),
        shell=True,
        cwd=directory,
        env=os.environ
        | {
            "RAFTCACHE_URLS": ",".join(cluster.urls),
            "RAFTCACHE_RESP": ",".join(cluster.resp),
            "PYTHONPATH": os.pathsep.join([str(ROOT), os.environ.get("PYTHONPATH", "")]),
        },
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    # What make does is for people to see: its comments are no output.
    says = command if command.startswith("make ") else line
    check(says, done.returncode, done.stdout, done.stderr)


def run_python(cluster: Cluster, text: str) -> None:
    """Run a program of a page; it has to end well."""
    done = subprocess.run(
        [PYTHON, "-c", on(cluster, text)], capture_output=True, text=True, timeout=60, check=False
    )
    assert done.returncode == 0, done.stderr
