"""Contended transactions in a simulated cluster."""

from typing import Any

import pytest

from jepsen_like.simulation.workloads.target import SimTarget
from tests.support.cluster.stage import Stage

pytestmark = pytest.mark.slow

CLIENTS = 32


def test_few_attempts_per_commit_reach_the_sequencer() -> None:
    """With a fixed delay of 50 ms, nearly every client has an attempt in the sequencer's queue."""
    stage = Stage(groups=2, native=True)
    target = SimTarget(stage.cluster)
    source = stage.key_of(0)
    destination = stage.key_of(1)
    attempts = 0
    commits = 0

    async def transfer(tx: Any) -> None:
        nonlocal attempts
        attempts += 1
        tx.set(source, b"%d" % (int(await tx.get(source, b"0")) - 1))
        tx.incr(destination)

    async def run(node: str) -> None:
        nonlocal commits
        transaction = target.python_client([node], target.process).transaction(transfer)
        while True:
            await transaction()
            commits += 1

    for number in range(CLIENTS):
        target.spawn(run(stage.cluster.names[number % 3]))
    stage.wait(3.0)
    assert attempts < commits * CLIENTS / 4
