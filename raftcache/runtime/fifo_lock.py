"""A lock for tasks. ``asyncio.Lock`` searches all waiters for each one that is canceled."""

import asyncio
from collections import OrderedDict

from raftcache.runtime.callbacks import set_result_if_pending


class FifoLock:
    """An asynchronous context manager that admits one task at a time, in order of arrival."""

    def __init__(self) -> None:
        self._queue: OrderedDict[asyncio.Future[None], float] = OrderedDict()
        """One future per task, with its arrival time. The first task holds the lock."""

    def queue_delay_s(self) -> float:
        """Return the time since the task that holds the lock arrived, or 0."""
        now = asyncio.get_running_loop().time()
        return now - next(iter(self._queue.values()), now)

    async def __aenter__(self) -> None:
        loop = asyncio.get_running_loop()
        acquired = loop.create_future()
        self._queue[acquired] = loop.time()
        self._wake_first()
        try:
            await acquired
        except asyncio.CancelledError:
            del self._queue[acquired]
            self._wake_first()
            raise

    async def __aexit__(self, *_: object) -> None:
        self._queue.popitem(last=False)
        self._wake_first()

    def _wake_first(self) -> None:
        if self._queue:
            set_result_if_pending(next(iter(self._queue)), None)
