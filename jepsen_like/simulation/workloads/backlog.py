"""A client whose demand for memory moves between groups, so that their budgets change."""

import asyncio
from contextlib import suppress
from itertools import islice
from typing import Final

from jepsen_like.clients.host import ClientHost
from jepsen_like.clients.keys import KeyKind
from jepsen_like.clients.target import OutcomeUnknown, Rejected
from jepsen_like.workloads.self_checking import Filler

VALUE_BYTES: Final = 20_000
MAX_VALUES: Final = 7
"""Enough values to fill most of the memory beyond ``CLAIMED_BYTES``."""
TTL_MS: Final = 1500
"""TTL of the stored values, in case the client cannot delete them."""


class Backlog(Filler):
    """A client that builds up non-evictable data in one group at a time, and deletes it again."""

    prefix = "backlog"

    def __init__(self, host: ClientHost) -> None:
        super().__init__(host)
        self._tags = [*islice(self._names, 6)]

    async def _step(self) -> None:
        tag = self._random.choice(self._tags)
        count = self._random.randint(3, MAX_VALUES)
        keys = [f"{KeyKind.PROTECTED.prefix}-{{{tag}}}{number}" for number in range(count)]
        for key in keys:
            with suppress(Rejected, OutcomeUnknown):
                if not self._stopped:
                    await self._execute("SET", key, "x" * VALUE_BYTES, "PX", str(TTL_MS))
        await self._pause()
        with suppress(Rejected, OutcomeUnknown):
            await self._execute("DEL", *keys)

    async def _pause(self) -> None:
        await asyncio.sleep(self._random.uniform(0.0, 0.4))
