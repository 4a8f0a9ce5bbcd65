"""Change tracking for the source server, based on ``CLIENT TRACKING ON BCAST``.

Unlike keyspace notifications, tracking requires no ``CONFIG SET`` and ends with the connection, so
it leaves no state on the server. Invalidation messages do not identify the key's database. Redis
and Valkey send none for consumer groups, ``SWAPDB`` or functions.
"""

import asyncio
import contextlib
import time
from collections.abc import Container
from typing import Final

from hiredis import ReplyError

from raftcache.compat.redis.migrate.servers import (
    RedisAddress,
    RedisConnection,
    RedisServer,
    is_transient,
)

MAX_TRACKED_KEYS: Final = 2_000_000
"""Beyond this many changed keys (about 300 MB), the names are dropped in favor of a sweep."""
PING_TIMEOUT_S: Final = 10.0
"""Time to wait for a reply to ``PING`` before reconnecting to a master."""


class ChangeTracker:
    """A tracker of the keys that have changed on the source server and have not been copied yet."""

    def __init__(self, server: RedisServer) -> None:
        self._server = server
        self.names: dict[bytes, float] = {}
        """The monotonic time of each key's first change, oldest first."""
        self.missed_since: float | None = None
        """Monotonic time since which changes may have been missed, as after a disconnect."""
        self.tracking_error = ""
        """The server's error message if it rejected ``CLIENT TRACKING``, otherwise empty."""
        self._listeners: dict[RedisAddress, _Listener] = {}

    async def refresh(self) -> None:
        """Subscribe to every master, and receive the invalidations for all earlier writes."""
        if self.tracking_error:
            return
        masters = self._server.masters
        for address in [each for each in self._listeners if each not in masters]:
            self._listeners.pop(address).close()
        for address in masters:
            if address in self._listeners and await self._listeners[address].ping():
                continue
            if address in self._listeners:
                self._listeners.pop(address).close()
                await self._server.drop_connection(address)
            self.mark_missed()
            with contextlib.suppress(OSError):
                await self._listen(address)

    async def _listen(self, address: RedisAddress) -> None:
        connection = await RedisConnection.open(address, self._server.login)
        try:
            (reply,) = await connection.execute([("HELLO", 3)])
            if not isinstance(reply, ReplyError):
                # Invalidations may arrive with the reply. They count as missed changes.
                reply, *_ = await connection.execute([("CLIENT", "TRACKING", "ON", "BCAST")])
        except BaseException:
            connection.close()
            raise
        if isinstance(reply, ReplyError):
            connection.close()
            self.tracking_error = "" if is_transient(reply) else str(reply)
        else:
            self._listeners[address] = _Listener(connection, self)

    @property
    def listening(self) -> bool:
        """Whether every master was subscribed to at the last ``refresh``."""
        return self._listeners.keys() == set(self._server.masters)

    def add(self, names: list[bytes]) -> None:
        now = time.monotonic()
        for name in names:
            self.names.setdefault(name, now)
        if len(self.names) > MAX_TRACKED_KEYS:
            self.mark_missed()
            self.names = {}

    def mark_missed(self) -> None:
        """Record that changes may have been missed, so any key may have changed."""
        self.missed_since = self.missed_since or time.monotonic()

    def take(self, exclude: Container[bytes]) -> dict[bytes, float]:
        """Remove and return the changed keys, except for those in ``exclude``."""
        names = self.names
        self.names = {name: since for name, since in names.items() if name in exclude}
        return {name: since for name, since in names.items() if name not in exclude}

    def close(self) -> None:
        while self._listeners:
            self._listeners.popitem()[1].close()


class _Listener:
    """A connection that receives invalidation messages for all keys of one master."""

    def __init__(self, connection: RedisConnection, changes: ChangeTracker) -> None:
        self._connection = connection
        self._replied = asyncio.Event()
        self._task = asyncio.create_task(self._listen(changes))

    async def _listen(self, changes: ChangeTracker) -> None:
        with contextlib.suppress(OSError):
            while True:
                for reply in await self._connection.receive(None):
                    if not (isinstance(reply, list) and reply[0] == b"invalidate"):
                        self._replied.set()
                    elif reply[1] is None:
                        changes.mark_missed()
                    else:
                        changes.add(reply[1])
        changes.mark_missed()
        self._replied.set()

    async def ping(self) -> bool:
        """Return whether the master replied, in which case all earlier invalidations arrived."""
        if self._task.done():
            return False
        self._replied.clear()
        self._connection.send([("PING",)])
        try:
            await asyncio.wait_for(self._replied.wait(), PING_TIMEOUT_S)
        except TimeoutError:
            return False
        return not self._task.done()

    def close(self) -> None:
        self._task.cancel()
        self._connection.close()
