"""Execution of a fault schedule, one *episode* (a set of overlapping faults) at a time."""

import asyncio
import math
import random
from collections.abc import Sequence

from jepsen_like.faults.schedule import Fault
from jepsen_like.live.fault_context import FaultContext
from jepsen_like.live.nemeses import NEMESES, QUIET_S, restarts_nodes


def group_episodes(faults: Sequence[Fault]) -> list[list[Fault]]:
    found: list[list[Fault]] = []
    end = -1.0
    for fault in sorted(faults, key=lambda fault: fault.start):
        if not found or fault.start > end:
            found.append([])
        found[-1].append(fault)
        end = max(end, fault.start + fault.seconds)
    return found


class Injector:
    """Starts each fault on schedule, but delays an episode if the previous one ran late.

    This preserves the recovery period. After ``restarts_until``, faults that restart nodes are
    skipped.
    """

    def __init__(
        self, context: FaultContext, faults: Sequence[Fault], restarts_until: float = math.inf
    ) -> None:
        self._restarts_until = restarts_until
        self._context = context
        self._episodes = group_episodes(faults)
        self.between_episodes = asyncio.Lock()
        """Held during an episode. Acquire it to delay the next one."""

    async def run(self, clock: float) -> None:
        """Inject faults until none remain or the phase ends. ``clock`` is the run's time."""
        loop = asyncio.get_running_loop()
        origin = loop.time() - clock
        earliest_start = 0.0
        for episode in self._episodes:
            if max(loop.time() - origin, episode[0].start) >= self._restarts_until:
                episode = [x for x in episode if not restarts_nodes(x.family)]
                if not episode:
                    continue
            start = max(earliest_start, episode[0].start)
            await self._context.sleep(start - (loop.time() - origin))
            if self._context.finished:
                return
            first = episode[0].start
            async with self.between_episodes, asyncio.TaskGroup() as group:
                for fault in episode:
                    group.create_task(self._inject(fault, fault.start - first))
            earliest_start = loop.time() - origin + QUIET_S[0]

    async def _inject(self, fault: Fault, after_s: float) -> None:
        await self._context.sleep(after_s)
        if not self._context.finished:
            action = NEMESES[fault.family].action
            await action(self._context, random.Random(fault.seed), fault.seconds)
