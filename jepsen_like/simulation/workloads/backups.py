"""The backup workload, with more frequent fault injection (buggify) in the backup code."""

from __future__ import annotations

import random
from typing import Final

from jepsen_like.simulation.marks import Marks
from jepsen_like.simulation.workloads.target import SimTarget
from jepsen_like.workloads.backups import BackupWorkload

BOOSTED_POINTS: Final = {"backup pauses a group after others resumed": 0.2}
"""Minimum firing probabilities of the buggify points (rare code paths that the simulator takes at
random) in the backup code.

A run takes few backups, so these points would otherwise rarely fire.
"""


class SimBackupWorkload(BackupWorkload):
    """A ``BackupWorkload`` that makes the fault-injection hooks (buggify points) of backups fire
    more often.
    """

    def __init__(self, target: SimTarget, marks: Marks) -> None:
        super().__init__(target)
        self._marks = marks

    async def _back_up(self, rng: random.Random) -> None:
        self._marks.boosted |= BOOSTED_POINTS
        await super()._back_up(rng)
