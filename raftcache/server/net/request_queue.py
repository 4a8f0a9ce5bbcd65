"""A queue of clients whose input waits in their sockets (see ``limits``).

The node reads only from the clients at the head whose requests fit into the *window*, and always
from the first.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from raftcache.server.net.connection import ClientConnection

PROGRESS_BYTES: Final = 64 * 1024
"""The input that counts as progress."""
STALL_TICKS: Final = 2
"""``TICK_S`` intervals without progress after which a client in the window has stalled."""
MAX_WORK_TICKS: Final = 60
"""Replaces ``STALL_TICKS`` while the node works on the client's request."""


@dataclass(slots=True)
class _Request:
    size: int
    received: int
    """The client's ``progress`` when it last made some."""
    idle_ticks: int = 0


class RequestQueue:
    def __init__(self) -> None:
        self._window_bytes = math.inf
        self._window_factor = 1
        """Doubles when clients stall, until a request ends, so that many cannot block the queue."""
        self.reading: dict[ClientConnection, _Request] = {}
        """The clients in the window."""
        self._reading_bytes = 0
        self.paused: OrderedDict[ClientConnection, _Request] = OrderedDict()
        """The clients beyond the window."""

    def set_window(self, size: float) -> None:
        if size != self._window_bytes:
            self._window_bytes = size
            self._move_window()

    def put(self, client: ClientConnection, size: int) -> None:
        """Append ``client``, or update the size of its request."""
        if client in self.reading:
            self._reading_bytes += size - self.reading[client].size
            self.reading[client].size = size
        elif client in self.paused:
            self.paused[client].size = size
        else:
            self._append(client, _Request(size, client.progress))
        self._move_window()

    def _append(self, client: ClientConnection, request: _Request) -> None:
        if self.paused:
            self.paused[client] = request
            client.throttle_reading(True)
        else:
            self.reading[client] = request
            self._reading_bytes += request.size

    def remove(self, client: ClientConnection) -> None:
        if client in self.reading:
            self._reading_bytes -= self.reading.pop(client).size
        elif client in self.paused:
            del self.paused[client]
            client.throttle_reading(False)
        else:
            return
        self._move_window()
        if not self.reading:
            self._window_factor = 1

    def on_request_end(self, client: ClientConnection) -> None:
        """Move a client to the end of the queue, in case its next request is as large."""
        if client in self.reading:
            size = self.reading.pop(client).size
            self._reading_bytes -= size
            self._append(client, _Request(size, client.progress))
        elif client in self.paused:
            self.paused.move_to_end(client)
        else:
            return
        self._window_factor = 1
        self._move_window()

    def _move_window(self) -> None:
        """Pause the clients beyond the window, and resume the others."""
        window_bytes = self._window_factor * self._window_bytes
        while self._reading_bytes > window_bytes and len(self.reading) > 1:
            client, request = self.reading.popitem()
            self._reading_bytes -= request.size
            self.paused[client] = request
            self.paused.move_to_end(client, last=False)
            client.throttle_reading(True)
        while self.paused:
            client, request = next(iter(self.paused.items()))
            if self.reading and self._reading_bytes + request.size > window_bytes:
                break
            self.reading[client] = self.paused.pop(client)
            self._reading_bytes += request.size
            request.idle_ticks = 0
            client.throttle_reading(False)

    def remove_stalled(self) -> list[ClientConnection]:
        """Remove and return the clients that have stalled. Call this once per ``TICK_S``."""
        stalled = []
        for client, request in self.reading.items():
            if client.progress - request.received >= PROGRESS_BYTES:
                request.received = client.progress
                request.idle_ticks = 0
                continue
            request.idle_ticks += 1
            if request.idle_ticks >= (MAX_WORK_TICKS if client.awaits_reply else STALL_TICKS):
                stalled.append(client)
        if stalled and self.paused:
            self._window_factor *= 2
        for client in stalled:
            self.remove(client)
        return stalled
