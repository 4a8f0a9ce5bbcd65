"""Workload that replaces a function library and calls it through any node.

Each version of the library returns its number. A call must never return a version that an
acknowledged ``FUNCTION LOAD`` has replaced. With several such clients, this also shows whether
concurrent changes to different libraries overwrite each other.
"""

from __future__ import annotations

from contextlib import suppress
from itertools import count

from jepsen_like.clients.host import ClientHost
from jepsen_like.clients.target import OutcomeUnknown, Rejected
from jepsen_like.workloads.self_checking import SelfCheckingClient


class FunctionClient(SelfCheckingClient):
    """The only client that loads and calls its library."""

    prefix = "function"

    def __init__(self, host: ClientHost, name: str = "") -> None:
        super().__init__(host, name)
        self._name, self._versions = f"version_{name}", count(1)
        self._acknowledged = 0
        self._unknown: set[int] = set()
        """The library versions whose ``FUNCTION LOAD`` had an unknown outcome, and so may take
        effect at any time.
        """

    async def _step(self) -> None:
        with suppress(Rejected, OutcomeUnknown):
            if self._acknowledged and self._random.random() < 0.6:
                await self._call()
                return
            self._unknown.add(version := next(self._versions))
            source = (
                f"#!lua name={self._name}\n"
                f"redis.register_function('{self._name}', function() return {version} end)"
            )
            await self._execute("FUNCTION", "LOAD", "REPLACE", source, multi_step=True)
            self._unknown.remove(version)
            self._acknowledged = version
            await self._call()

    async def _call(self) -> None:
        try:
            key = next(self._names)
            version = await self._execute("FCALL", self._name, "1", key, multi_step=True)
        except ValueError as error:
            if "Function not found" not in str(error):  # other clients send FUNCTION FLUSH
                raise
            return
        self._host.counts["function calls checked"] += 1
        if version != self._acknowledged and version not in self._unknown:
            details = f"{self._name} returned {version}, expected {self._acknowledged}"
            self._host.violation("replaced function called", details)
