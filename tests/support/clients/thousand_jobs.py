"""Runs a program of ``jobs``: a thousand jobs, while workers and nodes end under them.

With the argument ``enqueue`` the program queues the numbers from 0 to 999, each until that is
acknowledged. With ``work`` it is a worker, whose jobs append their numbers to the file ``done``.
All of them are connected to the first node.
"""

from __future__ import annotations

import os
import signal
import subprocess
import time
from collections.abc import Sequence
from contextlib import suppress
from itertools import cycle
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from raftcache.testing.local_cluster import Cluster, cluster_status
from raftcache.tools import http_client

JOBS: Final = 1000
WORKERS: Final = 2
FAULT_EVERY: Final = 130
"""Jobs between two faults: in turns a worker ends, and a node that leads all groups is killed."""
PATIENCE_S: Final = 120.0
"""The run ends when no job was done for so long."""


def run(command: Sequence[str | Path], cluster: Cluster, *, harsh: bool) -> tuple[bool, str]:
    """Whether all jobs were done, and what the programs said. ``harsh``: workers get SIGKILL, not
    SIGTERM, and their own node is killed, too."""
    with TemporaryDirectory() as name, Path(name, "output").open("a+") as output:
        started: list[subprocess.Popen[bytes]] = []

        def start(role: str) -> subprocess.Popen[bytes]:
            started.append(
                subprocess.Popen(
                    [*command, role], cwd=name, stdout=output, stderr=output, process_group=0
                )
            )
            return started[-1]

        done, victims = Path(name, "done"), cycle((1, 0, 2) if harsh else (1, 2))
        done.touch()
        missing, faults, until = set(range(JOBS)), 0, time.monotonic() + PATIENCE_S
        try:
            start("enqueue")
            workers = [start("work") for _ in range(WORKERS)]
            while missing and time.monotonic() < until:
                time.sleep(0.05)
                workers = [x if x.poll() is None else start("work") for x in workers]
                if missing & (numbers := {*map(int, done.read_text().split("\n")[:-1])}):
                    missing, until = missing - numbers, time.monotonic() + PATIENCE_S
                if JOBS - len(missing) < (faults + 1) * FAULT_EVERY:
                    continue
                if (faults := faults + 1) % 2:
                    _kill_and_restart(cluster, next(victims))
                else:
                    worker = workers[faults // 2 % WORKERS]
                    worker.send_signal(signal.SIGKILL if harsh else signal.SIGTERM)
        finally:
            for process in started:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                process.wait()
        output.seek(0)
        said = f"{output.read()[-8000:]}\n{faults} faults; not done: {sorted(missing)[:20]}"
    return not missing, said


def _kill_and_restart(cluster: Cluster, position: int) -> None:
    node, status = cluster.nodes[position], cluster_status(cluster.urls[0])
    assert status is not None
    for group in status["groups"]:
        path = f"/v1/cluster/groups/{group['id']}/transfer?to={node.id}"
        with suppress(http_client.UnavailableError):
            http_client.request([node.url], "POST", path)
    node.process.kill()
    node.process.wait()
    cluster.restart(position)
    cluster.wait_until_ready()
