"""``MONITOR``: clients that are told of all commands of a node's clients.

While nobody monitors, that costs nothing: only then does the front take commands
(``Session.front_may_serve``).
"""

from __future__ import annotations

from functools import partial
from typing import Final

from raftcache.server.resp.backend import Backend
from raftcache.server.resp.commands.admin.slowlog import summary
from raftcache.server.resp.plans import Plan
from raftcache.server.resp.replies import OK, RedisError
from raftcache.server.resp.session import Session
from raftcache.server.resp.table import SERVER, TABLE, declare

_command = partial(declare, "server")

MOST_MONITORS: Final = 16
"""Clients of a node that ``MONITOR`` at the same time."""
MOST_ARGUMENT_BYTES: Final = 1024
"""Longer arguments are told in part."""
_SPECIAL: Final = {
    **{byte: f"\\x{byte:02x}" for byte in (*range(32), *range(127, 256))},
    **{ord(char): repr(char)[1:-1] for char in "\n\r\t\\"},
    ord("\a"): "\\a",
    ord("\b"): "\\b",
    ord('"'): '\\"',
}
"""Redis's escapes for characters that are not shown as they are."""


class Monitors:
    """The clients that are told of all commands. One that reads too slowly misses some, and is told
    how many."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._missed: dict[Session, int] = {}
        """The clients, each with the number of commands that it has missed lately."""
        self._lines: list[bytes] = []
        """Commands of this turn of the event loop."""
        backend.on_gone.append(self.remove)

    def add(self, session: Session) -> None:
        """Tell this client from now on."""
        if session.connection is None or session.connection.transport is None:
            return  # it has gone while its transaction was under way
        if len(self._missed) >= MOST_MONITORS:
            raise RedisError(f"ERR at most {MOST_MONITORS} clients of a node monitor it")
        self._missed.setdefault(session, 0)
        self._backend.monitors = self
        self._backend.leave_to_python()

    def remove(self, session: Session) -> None:
        """Tell this client no more."""
        self._missed.pop(session, None)
        if not self._missed:
            self._backend.monitors = None

    def __contains__(self, session: Session) -> bool:
        return session in self._missed

    def note(self, session: Session, args: list[bytes]) -> None:
        """A client has sent a command that it may. As with Redis, those of administrators are not
        told."""
        command = TABLE.get(args[0].upper())
        if command is None or "admin" in command.flags or session in self._missed:
            return
        if not self._lines:
            self._backend.call_soon(self._tell)
        shown = summary(args, MOST_ARGUMENT_BYTES)
        words = " ".join([f'"{word.decode("latin-1").translate(_SPECIAL)}"' for word in shown])
        self._lines.append(self._line(f"{session.database} {session.address}", words))

    def _line(self, origin: str, words: str) -> bytes:
        return f"+{self._backend.service.wall():.6f} [{origin}] {words}\r\n".encode()

    def _tell(self) -> None:
        lines, self._lines = self._lines, []
        told = b"".join(lines)
        for session, missed in list(self._missed.items()):
            assert session.connection is not None
            if not session.connection.keeps_up:
                self._missed[session] += len(lines)
            elif missed:
                self._missed[session] = 0
                gap = self._line("0 raftcache", f'"{missed} commands are missing here"')
                session.connection.push(gap + told)
            else:
                session.connection.push(told)


@_command("monitor", 1, f"admin {SERVER}")
def monitor(session: Session, args: list[bytes]) -> Plan:
    """All commands of this node's Redis clients from now on, its own excepted."""
    session.backend.shared(Monitors).add(session)
    return OK
