"""Runner for programs that use a third-party client library against a cluster."""

import os
import re
import signal
import subprocess
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import redis

from raftcache.testing.local_cluster import LocalCluster
from tests.support.clients import packages, thousand_jobs
from tests.support.clients.errors import ErrorRecordingProxy
from tests.support.docs.commands import with_cluster_ports

TIMEOUT_S: Final = 60.0
RUN_AFTER_KILL_S: Final = 3.0
"""How long a program keeps running after a node is killed."""
MIN_COMMANDS: Final = 1000
"""Number of commands that a node must have received before it is killed."""
_DEBIAN: Final = re.compile(r"^(?://|#) Debian: (.+)$", re.MULTILINE)
"""Pattern for the comment that lists a program's Debian packages."""
_INTERPRETERS: Final = {
    ".go": ("env", "GO111MODULE=off", "GOPATH=/usr/share/gocode", "go", "run"),
    ".java": ("java", "-cp", "/usr/share/java/spymemcached.jar"),
    ".php": ("php",),
    ".pl": ("perl",),
    ".rb": ("ruby", "-W0"),
    ".sh": ("sh", "-e"),
}
_HARMLESS: Final = re.compile(r"NOSCRIPT|unknown subcommand")
"""Errors that libraries expect: unloaded scripts, and subcommands that Redis 7 also lacks."""


@dataclass(frozen=True, slots=True)
class Example:
    """An example program, with the description from its first line.

    ``needs`` names a feature that the program requires and raftcache lacks.
    """

    path: Path
    software: str
    description: str
    needs: str | None

    @property
    def category(self) -> str:
        """Name of the program's directory."""
        return self.path.parent.name

    @property
    def name(self) -> str:
        """Directory and file stem, such as ``python/redis_py``."""
        return f"{self.category}/{self.path.stem}"


@dataclass(frozen=True, slots=True)
class ExampleResult:
    """Outcome of a program, with the server's error replies and the program's output."""

    works: bool
    server_errors: Sequence[str]
    output: str


def run(example: Example, cluster: LocalCluster) -> ExampleResult:
    """Flush the cluster and run a program against it.

    A ``failover`` program prints a prompt and keeps sending requests until it reads a line from
    stdin. Meanwhile, the node that serves it is killed.
    """
    _restart(cluster)
    for client in clients(cluster):
        client.config_resetstat()
    client.flushall()
    if example.category == "jobs":
        command = command_for(example.path, with_cluster_ports(cluster, example.path.read_text()))
        works, output = thousand_jobs.run(
            command,
            cluster,
            harsh="their node" in example.description,
            stops_workers="workers" in example.description,
        )
        return ExampleResult(works, (), output)
    port = cluster.resp[0].rpartition(":")[2]
    with ErrorRecordingProxy(cluster.resp[0]) as errors:
        text = with_cluster_ports(cluster, example.path.read_text())
        process = subprocess.Popen(
            command_for(
                example.path,
                text if example.category == "failover" else text.replace(port, str(errors.port)),
            ),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )
        limit = threading.Timer(TIMEOUT_S, os.killpg, (process.pid, signal.SIGKILL))
        limit.start()
        try:
            if example.category == "failover" and process.stdout and process.stdout.read(1):
                _kill_busiest_node(cluster)
                time.sleep(RUN_AFTER_KILL_S)
            output, _ = process.communicate("\n")
        finally:
            limit.cancel()
    server_errors = [text for text in errors.seen if not _HARMLESS.search(text)]
    return ExampleResult(process.returncode == 0, server_errors, output)


def command_for(program: Path, text: str) -> list[str | Path]:
    """Write ``text`` to the directory with its packages and return the command that runs it."""
    directory = packages.HOME
    command: Sequence[str | Path]
    match program.suffix:
        case ".py":
            command = [packages.python(), "-I"]
        case ".mjs":
            node, directory = packages.node()
            command = [node]
        case suffix:
            packages.debian(" ".join(_DEBIAN.findall(text)).split())
            command = _INTERPRETERS[suffix]
    path = directory / f"program_{os.getpid()}{program.suffix}"  # test workers share the directory
    path.write_text(text)
    return [*command, path]


def clients(cluster: LocalCluster) -> list[redis.Redis]:
    """Return one Redis client per node."""
    return [redis.Redis.from_url(f"redis://{address}") for address in cluster.resp]


def _kill_busiest_node(cluster: LocalCluster) -> None:
    """Send SIGKILL to the node that has received the most commands."""
    sent = [0]
    deadline = time.monotonic() + TIMEOUT_S
    while max(sent) < MIN_COMMANDS and time.monotonic() < deadline:
        time.sleep(0.1)
        stats = [client.info("stats") for client in clients(cluster)]
        sent = [each["total_commands_processed"] for each in stats]
    process = cluster.nodes[sent.index(max(sent))].process
    process.kill()
    process.wait()


def _restart(cluster: LocalCluster) -> None:
    for position, node in enumerate(cluster.nodes):
        if node.exit_reason is not None:
            cluster.restart(position)
            cluster.wait_until_ready()
