"""Start and inspect live fault-injection runs."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

import uvloop

from jepsen_like.clients import workloads
from jepsen_like.faults.schedule import Fault
from jepsen_like.live.run import Run
from jepsen_like.live.verdict.outcome import Outcome, Plan
from tests.support.jepsen.fake_system import Fake

COMMAND = [sys.executable, "-m", "jepsen_like", "run", "--system", "local"]


def nodes_of(out: Path) -> list[int]:
    """Process ids of the nodes of the run in ``out``."""
    found = []
    for entry in Path("/proc").iterdir():
        try:
            command = (entry / "cmdline").read_bytes() if entry.name.isdigit() else b""
        except OSError:
            continue
        if str(out / "nodes").encode() in command:
            found.append(int(entry.name))
    return found


def played(
    fake: Fake,
    directory: Path,
    seconds: float = 2.0,
    faults: tuple[Fault, ...] = (),
    operations: int = 0,
) -> tuple[Outcome, Run]:
    """Run without quiet time at the end. With ``operations`` the run lasts until there were that
    many."""
    plan = Plan(
        seconds=seconds if not operations else 100.0,
        seed=1,
        durable=True,
        workloads=workloads.possible(fake),
        faults=faults,
        rate=0.0,
        concurrency=16,
        without_faults_s=0.0,
    )
    run = Run(fake, plan, directory)

    async def play() -> Outcome:
        playing = asyncio.create_task(run.play())
        while operations and not playing.done():
            if sum(run.measurements.by_op.values()) >= operations and run.clock() >= seconds:
                run.stop()
            await asyncio.sleep(0.05)
        return await playing

    return uvloop.run(play()), run
