"""Load generation with wrk, which replays prepared HTTP requests and verifies each response."""

from __future__ import annotations

import json
import resource
import subprocess
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from systems import ComparedSystemError

from measuring.machine import CpuMonitor
from measuring.wire import Address

SCRIPT = Path(__file__).with_name("replay.lua")


@dataclass(frozen=True, slots=True)
class Replay:
    """Encoded HTTP requests, and the response that each of them must receive."""

    requests: Sequence[bytes]
    status: int
    once: bool = False
    """Whether each request is valid only once. The run then ends early after the last request."""
    marker: str = ""
    """Text that the response body must contain, or must not contain if ``has_marker`` is False."""
    has_marker: bool = True


def run_wrk(
    addresses: Sequence[Address],
    pids: Sequence[int],
    replay: Replay,
    connections: int,
    seconds: int,
) -> dict[str, Any]:
    """Send the requests of ``replay`` with one in flight per connection.

    Args:
        addresses: Ports of one host. Each gets a thread and an equal share of the connections.
        pids: The server processes, whose CPU time is measured.

    Returns:
        A ``stats.RunResult``. ``errors`` counts unexpected responses and socket errors, and
        ``client_cpu`` is the fraction of one core that wrk used.

    Raises:
        ComparedSystemError: wrk failed or received no response.
    """
    threads = len(addresses)
    with TemporaryDirectory(prefix="raftcache-requests-") as directory:
        for number in range(threads):
            share = replay.requests[number::threads]
            Path(directory, str(number + 1)).write_bytes(b"\0".join([*share, b""]))
        command = ["wrk", f"-t{threads}", f"-c{connections}", f"-d{seconds}", "--timeout=10"]
        command += [f"-s{SCRIPT}", "http://{}:{}".format(*addresses[0]), "--", directory]
        command += ["once" if replay.once else "repeat", replay.marker]
        command += [str(port) for _, port in addresses]
        before_s = _children_cpu_s()
        with CpuMonitor(pids) as cpu:
            process = subprocess.run(command, capture_output=True, text=True, check=False)
        client_cpu_s = _children_cpu_s() - before_s
    if process.returncode != 0:
        raise ComparedSystemError(f"wrk failed: {process.stderr or process.stdout}")
    report = json.loads(process.stdout.splitlines()[-1])
    counts = Counter[tuple[int, bool]]()
    for status, has_marker, count in report["outcomes"]:
        counts[status, has_marker] += count
    if not (total := sum(counts.values())):
        raise ComparedSystemError(f"wrk received no response from {addresses}")
    counts.pop((replay.status, replay.has_marker), None)
    problems = [
        f"{count} with status {status}{' and a wrong body' * (status == replay.status)}"
        for (status, _), count in counts.items()
    ]
    if report["socket_errors"]:
        problems.append(f"{report['socket_errors']} socket errors")
    return {
        "ops_per_s": total / report["seconds"],
        "seconds": report["seconds"],
        "p99_ms": report["p99_ms"],
        "server_cpu_us_per_op": cpu.server_cpu_s / total * 1e6,
        "client_cpu": client_cpu_s / report["seconds"],
        "other_cpu": cpu.background_share,
        "errors": sum(counts.values()) + report["socket_errors"],
        "first_error": ", ".join(problems),
    }


def _children_cpu_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime
