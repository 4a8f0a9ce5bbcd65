"""Readiness and watchdog notifications for systemd (``Type=notify``, sd_notify(3)).

Startup is complete when the node is ready, however long it takes to catch up, so a rolling restart
can run ``systemctl restart`` on one node after another.

The first of three nodes cannot become ready alone, and the operator may be waiting for it. Startup
is therefore also reported as complete if the node stays *stalled*: one of its groups has no leader,
or its lowered ``max_memory`` awaits approval. ``systemctl status`` shows the reason.
"""

import contextlib
import os
import socket
from collections.abc import Callable
from typing import Final

from raftcache.runtime.effects import Cancellable, Runtime

STALL_TIMEOUT_S: Final = 5.0
"""Much longer than it takes to connect to running nodes and elect leaders."""
STARTUP_INTERVAL_S: Final = 0.1
WATCHDOG_INTERVAL_S: Final = 1.0
EXIT_TIMEOUT_S: Final = 20.0
MAX_STATUS_CHARS: Final = 1000
"""systemd drops messages larger than 4,096 bytes."""


class SystemdNotifier:
    """A sender of notifications to systemd, inactive unless ``NOTIFY_SOCKET`` is set."""

    def __init__(
        self,
        runtime: Runtime,
        not_ready: Callable[[], str | None],
        is_progressing: Callable[[], bool],
    ) -> None:
        self._runtime = runtime
        self._not_ready = not_ready
        self._is_progressing = is_progressing
        path = os.environ.get("NOTIFY_SOCKET", "")
        self._address = "\0" + path[1:] if path.startswith("@") else path
        self._timer: Cancellable | None = None
        self._started = False
        self._stall_deadline = 0.0

    def start(self) -> None:
        """Start sending notifications. Call this once the node is listening."""
        if self._address:
            self._stall_deadline = self._runtime.now() + STALL_TIMEOUT_S
            self._poll()

    def stopping(self, grace_s: float) -> None:
        """Report a shutdown that waits up to ``grace_s``. A timeout now replaces the watchdog."""
        self.close()
        timeout_us = round((grace_s + EXIT_TIMEOUT_S) * 1e6)
        self._send("STOPPING=1", "STATUS=stopping", f"EXTEND_TIMEOUT_USEC={timeout_us}")

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _poll(self) -> None:
        reason = self._not_ready()
        now = self._runtime.now()
        status = "ready" if reason is None else f"not ready: {' '.join(reason.split())}"
        lines = ["WATCHDOG=1", f"STATUS={status[:MAX_STATUS_CHARS]}"]
        if self._is_progressing():
            self._stall_deadline = now + STALL_TIMEOUT_S
        if not self._started and (reason is None or now >= self._stall_deadline):
            self._started = self._send(*lines, "READY=1")
        else:
            self._send(*lines)
        wait_s = WATCHDOG_INTERVAL_S if self._started else STARTUP_INTERVAL_S
        self._timer = self._runtime.call_later(wait_s, self._poll)

    def _send(self, *lines: str) -> bool:
        """Send a notification without blocking and return whether it was sent."""
        if self._address:
            with (
                contextlib.suppress(OSError),
                socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender,
            ):
                sender.setblocking(False)
                sender.sendto("\n".join(lines).encode(errors="replace"), self._address)
                return True
        return False
