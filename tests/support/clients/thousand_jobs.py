"""Runner for the ``jobs`` programs: 1,000 jobs, while workers and nodes are terminated.

With the argument ``enqueue``, the program enqueues the numbers 0 to 999. With ``work``, it runs a
worker whose jobs append their numbers to the file ``done``. All processes connect to the first
node.
"""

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

from raftcache.testing.local_cluster import LocalCluster, cluster_status
from raftcache.tools import http_client

JOBS: Final = 1000
WORKERS: Final = 2
JOBS_PER_FAULT: Final = 130
"""Number of jobs between faults. Faults alternate between terminating a worker and killing a node
that leads all groups.
"""
STALL_TIMEOUT_S: Final = 120.0
"""Time without a completed job after which the run is abandoned."""


def run(
    command: Sequence[str | Path], cluster: LocalCluster, *, harsh: bool, stops_workers: bool
) -> tuple[bool, str]:
    """Run the jobs, and return whether all completed and the output of the processes.

    Args:
        harsh: Send workers SIGKILL instead of SIGTERM, and also kill the node that they use.
            Otherwise, the run also fails if a worker exits on its own.
        stops_workers: If false, every fault kills a node.
    """
    with TemporaryDirectory() as name, Path(name, "output").open("a+") as output:
        started: list[subprocess.Popen[bytes]] = []

        def start(role: str) -> subprocess.Popen[bytes]:
            started.append(
                subprocess.Popen(
                    [*command, role], cwd=name, stdout=output, stderr=output, process_group=0
                )
            )
            return started[-1]

        done = Path(name, "done")
        victims = cycle((1, 0, 2) if harsh else (1, 2))
        done.touch()
        missing = set(range(JOBS))
        faults = 0
        deadline = time.monotonic() + STALL_TIMEOUT_S
        signaled = set[int]()
        crashed = set[int]()
        try:
            start("enqueue")
            workers = [start("work") for _ in range(WORKERS)]
            while missing and time.monotonic() < deadline:
                time.sleep(0.05)
                crashed |= {x.pid for x in workers if x.poll() is not None} - signaled
                workers = [x if x.returncode is None else start("work") for x in workers]
                if missing & (numbers := {*map(int, done.read_text().split("\n")[:-1])}):
                    missing = missing - numbers
                    deadline = time.monotonic() + STALL_TIMEOUT_S
                if JOBS - len(missing) < (faults + 1) * JOBS_PER_FAULT:
                    continue
                if (faults := faults + 1) % 2 or not stops_workers:
                    _kill_and_restart(cluster, next(victims))
                else:
                    worker = workers[faults // 2 % WORKERS]
                    signaled.add(worker.pid)
                    worker.send_signal(signal.SIGKILL if harsh else signal.SIGTERM)
        finally:
            for process in started:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
                process.wait()
        output.seek(0)
        report = f"{output.read()[-8000:]}\n{faults} faults; missing jobs: {sorted(missing)[:20]}"
    return not missing and (harsh or not crashed), f"{report}; {len(crashed)} workers crashed"


def _kill_and_restart(cluster: LocalCluster, position: int) -> None:
    node = cluster.nodes[position]
    status = cluster_status(cluster.urls[0])
    assert status is not None
    for group in status["groups"]:
        path = f"/v1/cluster/groups/{group['id']}/transfer?to={node.id}"
        with suppress(http_client.UnavailableError):
            http_client.request([node.url], "POST", path)
    node.process.kill()
    node.process.wait()
    cluster.restart(position)
    cluster.wait_until_ready()
