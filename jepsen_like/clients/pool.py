"""An application with aiohttp's connection pool, whose load does not depend on the replies."""

import asyncio
import contextlib
import itertools
import random
import time
from collections.abc import Callable, Sequence
from typing import Final

import aiohttp

from jepsen_like.clients.connection import TlsAddress

POOL_SIZE: Final = 500
ATTEMPTS, ATTEMPT_TIMEOUT_S = 3, 1.0
"""An attempt that times out closes its connection. The next one goes to another node at once."""
WRITE_SHARE: Final = 0.1


class PooledClients:
    """Reads and rewrites ``entries``, which are keys and values that never change.

    Args:
        addresses: Returns the HTTP addresses of the current nodes.
        on_invalid: Receives the description of a wrong value or of an unexpected status.
    """

    def __init__(
        self,
        addresses: Callable[[], Sequence[TlsAddress]],
        entries: Sequence[tuple[str, str]],
        rng: random.Random,
        on_invalid: Callable[[str], None],
    ) -> None:
        self._addresses = addresses
        self._entries = entries
        self._rng = rng
        self._on_invalid = on_invalid
        self.succeeded = self.failed = self.hits = 0

    async def run(self, rate: float) -> None:
        """Start ``rate`` requests per second until canceled."""
        connector = aiohttp.TCPConnector(limit=POOL_SIZE)
        async with aiohttp.ClientSession(connector=connector) as pool, asyncio.TaskGroup() as tasks:
            for due_s in itertools.count(time.monotonic(), 1 / rate):
                await asyncio.sleep(due_s - time.monotonic())
                tasks.create_task(self._request(pool))

    async def _request(self, pool: aiohttp.ClientSession) -> None:
        method = "PUT" if self._rng.random() < WRITE_SHARE else "GET"
        key, value = self._rng.choice(self._entries)
        for address in self._rng.sample(self._addresses(), ATTEMPTS):
            with contextlib.suppress(aiohttp.ClientError, TimeoutError):
                async with asyncio.timeout(ATTEMPT_TIMEOUT_S):
                    if await self._attempt(pool, address, method, key, value.encode()):
                        self.succeeded += 1
                        return
        self.failed += 1

    async def _attempt(
        self, pool: aiohttp.ClientSession, address: TlsAddress, method: str, key: str, value: bytes
    ) -> bool:
        url = f"https://{address[0]}:{address[1]}/v1/keys/{key}"
        data = value if method == "PUT" else None
        async with pool.request(method, url, data=data, ssl=address.context) as response:
            status = response.status
            body = await response.read()
        if status == 429 or status >= 500:
            return False
        if (method, status, body) == ("GET", 200, value):
            self.hits += 1
        elif (method, status) not in (("GET", 404), ("PUT", 200), ("PUT", 201)):
            self._on_invalid(f"{method} {key:.30} returned {status} {body!r:.60}")
        return True
