"""The names of the keys that change at a server, by ``CLIENT TRACKING ON BCAST``.

Unlike keyspace events this needs no ``CONFIG SET``, and ends with the connection: nothing of it
stays at the server. It does not tell the database of a key. Redis and Valkey tell nothing of
consumer groups, ``SWAPDB`` and functions.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Container
from typing import Final

from hiredis import ReplyError

from raftcache.tools.migrate.servers import Address, Connection, Server, is_temporary

MOST_NAMES: Final = 2_000_000
"""Names that are kept, some 300 MB. With more, all keys are compared instead."""
PING_S: Final = 10.0
"""A master that does not answer for so long is listened to anew."""


class Changes:
    """The changes at a server that were not taken yet."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self.names: dict[bytes, float] = {}
        """Each with the time of its first change, the earliest first."""
        self.missed_since: float | None = None
        """Since then any key may have changed: after a flush, or while nobody listened."""
        self.refusal = ""
        """Why the server does not tell of changes, if it does not."""
        self._listeners: dict[Address, _Listener] = {}

    async def refresh(self) -> None:
        """Listen at every master, and hear of all writes that these have answered so far."""
        if self.refusal:
            return
        masters = self._server.masters
        for address in [each for each in self._listeners if each not in masters]:
            self._listeners.pop(address).close()
        for address in masters:
            if address in self._listeners and await self._listeners[address].ping():
                continue
            if address in self._listeners:
                self._listeners.pop(address).close()
                await self._server.distrust(address)
            self.miss()
            with contextlib.suppress(OSError):
                await self._listen(address)

    async def _listen(self, address: Address) -> None:
        connection = await Connection.open(address, self._server.login)
        try:
            (reply,) = await connection.ask([("HELLO", 3)])
            if not isinstance(reply, ReplyError):
                # Changes may come with the reply. They were missed, as all before it.
                reply, *_ = await connection.ask([("CLIENT", "TRACKING", "ON", "BCAST")])
        except BaseException:
            connection.close()
            raise
        if isinstance(reply, ReplyError):
            connection.close()
            self.refusal = "" if is_temporary(reply) else str(reply)
        else:
            self._listeners[address] = _Listener(connection, self)

    @property
    def listening(self) -> bool:
        """Whether every master had a listener at the last ``refresh``."""
        return self._listeners.keys() == set(self._server.masters)

    def add(self, names: list[bytes]) -> None:
        """Note that these keys have changed."""
        now = time.monotonic()
        for name in names:
            self.names.setdefault(name, now)
        if len(self.names) > MOST_NAMES:
            self.miss()
            self.names = {}

    def miss(self) -> None:
        """Note that any key may have changed."""
        self.missed_since = self.missed_since or time.monotonic()

    def take(self, but: Container[bytes]) -> dict[bytes, float]:
        """Remove the names, ``but`` for some, and return them."""
        names = self.names
        self.names = {name: since for name, since in names.items() if name in but}
        return {name: since for name, since in names.items() if name not in but}

    def close(self) -> None:
        """Stop listening."""
        while self._listeners:
            self._listeners.popitem()[1].close()


class _Listener:
    """A connection that tracks all keys of one master."""

    def __init__(self, connection: Connection, changes: Changes) -> None:
        self._connection = connection
        self._answered = asyncio.Event()
        self._task = asyncio.create_task(self._listen(changes))

    async def _listen(self, changes: Changes) -> None:
        with contextlib.suppress(OSError):
            while True:
                for reply in await self._connection.receive(None):
                    if not (isinstance(reply, list) and reply[0] == b"invalidate"):
                        self._answered.set()
                    elif reply[1] is None:
                        changes.miss()
                    else:
                        changes.add(reply[1])
        changes.miss()
        self._answered.set()

    async def ping(self) -> bool:
        """Wait for all that the master has sent. Returns whether it is still there."""
        if self._task.done():
            return False
        self._answered.clear()
        self._connection.send([("PING",)])
        try:
            await asyncio.wait_for(self._answered.wait(), PING_S)
        except TimeoutError:
            return False
        return not self._task.done()

    def close(self) -> None:
        self._task.cancel()
        self._connection.close()
