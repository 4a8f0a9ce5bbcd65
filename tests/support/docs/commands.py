"""Execution of documentation examples against a test cluster."""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path
from typing import Final

from raftcache.testing.local_cluster import LocalCluster
from tests.support.docs.pages import (
    LONG_NUMBER,
    ShellExample,
    check,
    match_output,
    split_expected_result,
    with_status_output,
)
from tests.support.paths import ROOT

PYTHON: Final = sys.executable
_LINKED_PATHS: Final = ("README.md", "benchmarks", "tests")


def with_cluster_ports(cluster: LocalCluster, text: str) -> str:
    """Replace the ``make demo`` ports in ``text`` with those of ``cluster``."""
    ports = {str(8001 + i): url.rpartition(":")[2] for i, url in enumerate(cluster.urls)}
    ports |= {str(6379 + i): resp.rpartition(":")[2] for i, resp in enumerate(cluster.resp)}
    ports |= {
        str(11211 + i): address.rpartition(":")[2] for i, address in enumerate(cluster.memcached)
    }
    text = re.sub(r"\bredis-cli (?!-p)", "redis-cli -p 6379 ", text)
    text = re.sub(r"http://10\.0\.0\.(\d):8001", r"http://127.0.0.1:800\1", text)
    return re.sub(r"\b(800[1-4]|63(?:79|80|81)|1121[123])\b", lambda found: ports[found[0]], text)


def shorten_command(command: str) -> str:
    """Adapt a command to use this interpreter and to finish quickly.

    Long runs are shortened to seconds, or replaced with ``--help`` or a dry run.
    """
    if command.startswith("make "):
        return command.replace("make ", f"make --dry-run --directory {shlex.quote(str(ROOT))} ", 1)
    command = re.sub(r"^(\.venv/bin/)?raftcache ", f"{shlex.quote(PYTHON)} -m raftcache ", command)
    command = re.sub(r"^(\.venv/bin/)?python ", f"{shlex.quote(PYTHON)} ", command)
    command = re.sub(r"--seeds \d+", "--seeds 1", command)
    command = re.sub(r"--seconds \d+", "--seconds 2", command)
    return re.sub(r"(benchmarks/\w+\.py|tests\.(?:fuzz|works_with)).*", r"\1 --help", command)


def prepare_workdir(directory: Path) -> Path:
    """Link repository paths into ``directory`` and return it, so that commands leave the checkout
    clean.
    """
    for name in _LINKED_PATHS:
        (directory / name).symlink_to(ROOT / name)
    return directory


def run(cluster: LocalCluster, line: str, directory: Path) -> str:
    """Run a documented command in ``directory`` and check the result stated in its comment.

    Returns:
        The standard output, followed by the standard error.
    """
    command, expected = split_expected_result(line)
    if not expected:
        command = re.sub(r"^redis-cli( -p \d+)? ", r"\g<0>--no-raw ", command)  # as in a terminal
    if command.startswith("curl "):
        status = re.fullmatch(r"\d{3}", expected)
        command = with_status_output(command) if status else command.replace("curl ", "curl -s ", 1)
    result = subprocess.run(
        with_cluster_ports(cluster, shorten_command(command)),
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
    # A comment on a make command is an explanation for the reader, not expected output.
    checked_line = command if command.startswith("make ") else line
    check(checked_line, result.returncode, result.stdout, result.stderr)
    return f"{result.stdout}\n{result.stderr}"


def run_example(
    cluster: LocalCluster, example: ShellExample, directory: Path, numbers: dict[str, str]
) -> None:
    """Run an example and check its output.

    Args:
        numbers: The actual values of the long numbers that earlier examples of the page showed.
            Updated in place.
    """
    line = LONG_NUMBER.sub(lambda shown: numbers.get(shown[0], shown[0]), example.line)
    expected = tuple(with_cluster_ports(cluster, each) for each in example.output)
    numbers |= match_output(expected, run(cluster, line, directory))


def run_python(cluster: LocalCluster, text: str, timeout_s: float = 60) -> None:
    """Run a documented Python example and require exit status 0."""
    result = subprocess.run(
        [PYTHON, "-c", with_cluster_ports(cluster, text)],
        capture_output=True,
        text=True,
        timeout=timeout_s,
        check=False,
    )
    assert result.returncode == 0, result.stderr
