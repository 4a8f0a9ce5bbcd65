"""Background client that writes large values during memory pressure and disk-full faults.

To fill memory, the client writes more keys than fit into the part of the keyspace that may be
evicted. It writes them in rotation, so that each write to a full cache evicts a key. To make a
node lag, it writes larger values at a higher rate.

A node whose disk is full can keep writing to files that it has preallocated. To exhaust that space,
the client repeatedly overwrites a few keys in every group with large values, which does not
increase memory usage.

Before a soak test measures memory, the client overwrites these keys with small values. This fills
the recent log and the watch history, whose slow growth under a light load would resemble a leak.
"""

import asyncio
import random
from collections.abc import Callable
from itertools import count, cycle, islice
from typing import Final

from jepsen_like.clients.target import Client, OutcomeUnknown, Rejected
from jepsen_like.live.fault_context import FaultContext
from jepsen_like.live.system import System

WRITERS: Final = 4
MEMORY_KEYS, MEMORY_BYTES = 1200, 32 * 1024
"""Number and size of the values that fill memory."""
DISK_KEYS, DISK_BYTES = 40, 64 * 1024
"""Number and size of the values that exhaust preallocated files."""
LAG_VALUE_BYTES: Final = 200 * 1024
PRESSURE_PAUSE_S: Final = 0.02
FAST_PAUSE_S: Final = 0.002
WARM_UP_PAUSE_S: Final = 0.01
ERROR_PAUSE_S: Final = 0.02
IDLE_INTERVAL_S: Final = 0.1
TIMEOUT_S: Final = 1.0


class Filler:
    def __init__(
        self, system: System, context: FaultContext, seed: int, warming_up: Callable[[], bool]
    ) -> None:
        self._warming_up = warming_up
        self._system = system
        self._context = context
        self._rng = random.Random(f"run/{seed}/filler")
        disk_keys = _keys(DISK_KEYS, lambda key: True)
        memory_keys = None
        if any(map(system.evicts, disk_keys)):
            memory_keys = cycle(_keys(MEMORY_KEYS, system.evicts))
            disk_keys = _keys(DISK_KEYS, system.evicts)  # other groups must stay small
        self._disk_keys = cycle(disk_keys)
        self._memory_keys = memory_keys

    async def run(self) -> None:
        """Write until canceled."""
        async with asyncio.TaskGroup() as group:
            for _ in range(WRITERS):
                group.create_task(self._write())

    async def _write(self) -> None:
        system = self._system
        context = self._context
        rng = self._rng
        clients: dict[tuple[str, str], Client] = {}
        small = "x" * MEMORY_BYTES
        large = "x" * DISK_BYTES
        try:
            while True:
                keys = self._memory_keys
                value = small
                pause_s = PRESSURE_PAUSE_S
                if context.some_disks_full:
                    keys = self._disk_keys
                    value = large
                    pause_s = FAST_PAUSE_S
                elif context.lagging:
                    value = "x" * LAG_VALUE_BYTES
                    pause_s = FAST_PAUSE_S
                elif self._warming_up():
                    keys = self._disk_keys
                    value = "x"
                    pause_s = WARM_UP_PAUSE_S
                elif not context.pressure:
                    keys = None
                if keys is None:
                    await asyncio.sleep(IDLE_INTERVAL_S)
                    continue
                endpoint = rng.choice(system.nodes), rng.choice(system.protocols)
                if endpoint not in clients:
                    clients[endpoint] = system.connect(*endpoint)
                try:
                    await clients[endpoint].invoke("set", next(keys), (value,), TIMEOUT_S)
                    context.filled_bytes += len(value)
                except Rejected, OutcomeUnknown:
                    pause_s = ERROR_PAUSE_S
                await asyncio.sleep(pause_s)
        finally:
            for client in clients.values():
                await client.close()


def _keys(number: int, predicate: Callable[[str], bool]) -> list[str]:
    names = (f"f{i}" for i in count())
    return list(islice((name for name in names if predicate(name)), number))
