"""Helpers that start and inspect live fault-injection runs."""

import asyncio
import sys
from pathlib import Path

import uvloop

from jepsen_like.clients import workloads
from jepsen_like.faults.schedule import Fault
from jepsen_like.live.run import LiveRun
from jepsen_like.live.verdict.outcome import RunOutcome, RunPlan
from tests.support.jepsen.fake_system import DEFECTS, FakeSystem

COMMAND = [sys.executable, "-m", "jepsen_like", "run", "--system", "local"]


def node_pids(out: Path) -> list[int]:
    """Return the process IDs of the nodes that belong to the run in ``out``."""
    found = []
    for entry in Path("/proc").iterdir():
        try:
            command = (entry / "cmdline").read_bytes() if entry.name.isdigit() else b""
        except OSError:
            continue
        if str(out / "nodes").encode() in command:
            found.append(int(entry.name))
    return found


def run_fake(
    fake: FakeSystem,
    directory: Path,
    seconds: float = 2.0,
    faults: tuple[Fault, ...] = (),
    operations: int = 0,
) -> tuple[RunOutcome, LiveRun]:
    """Execute a run without a final fault-free phase, and return its outcome and the run.

    If ``operations`` is nonzero, the run continues until that many operations have completed.
    """
    plan = RunPlan(
        seconds=seconds if not operations else 100.0,
        seed=1,
        durable=True,
        workloads=DEFECTS.get(fake.defect) or workloads.supported_workloads(fake),
        faults=faults,
        rate=0.0,
        concurrency=16,
        fault_free_s=0.0,
    )
    run = LiveRun(fake, plan, directory)

    async def execute() -> RunOutcome:
        task = asyncio.create_task(run.execute())
        while operations and not task.done():
            if sum(run.measurements.by_op.values()) >= operations and run.clock() >= seconds:
                run.stop()
            await asyncio.sleep(0.05)
        return await task

    return uvloop.run(execute()), run
