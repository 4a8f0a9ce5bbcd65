"""``MONITOR``: streams the commands of a node's clients, with the fast path disabled."""

from functools import partial
from typing import Final

from raftcache.compat.redis.commands.spec import SERVER, TABLE, CommandSpec
from raftcache.compat.redis.server.backend import Backend
from raftcache.compat.redis.server.commands.admin.slowlog import summarize
from raftcache.compat.redis.server.plans import Plan
from raftcache.compat.redis.server.replies import OK, RedisError
from raftcache.compat.redis.server.session import Session

_command = partial(CommandSpec, "server")

MAX_MONITORS: Final = 16
"""Maximum number of monitoring clients per node."""
MAX_ARGUMENT_BYTES: Final = 1024
"""Length at which arguments are truncated."""
_ESCAPES: Final = {
    **{byte: f"\\x{byte:02x}" for byte in (*range(32), *range(127, 256))},
    **{ord(char): repr(char)[1:-1] for char in "\n\r\t\\"},
    ord("\a"): "\\a",
    ord("\b"): "\\b",
    ord('"'): '\\"',
}
"""Redis's escape sequences for special and unprintable characters."""


class Monitors:
    """The clients in ``MONITOR`` mode. A slow one receives a count of its dropped commands."""

    def __init__(self, backend: Backend) -> None:
        self._backend = backend
        self._missed: dict[Session, int] = {}
        """Commands dropped for each client since the last write to it."""
        self._lines: list[bytes] = []
        """Output lines collected during the current event-loop iteration."""
        backend.on_disconnect.append(self.remove)

    def add(self, session: Session) -> None:
        if session.connection is None or session.connection.transport is None:
            return  # the client disconnected during its transaction
        if len(self._missed) >= MAX_MONITORS:
            raise RedisError(f"ERR too many MONITOR clients; the limit is {MAX_MONITORS} per node")
        self._missed.setdefault(session, 0)
        self._backend.monitors = self
        self._backend.disable_fastpath()

    def remove(self, session: Session) -> None:
        self._missed.pop(session, None)
        if not self._missed:
            self._backend.monitors = None

    def __contains__(self, session: Session) -> bool:
        return session in self._missed

    def record(self, session: Session, args: list[bytes]) -> None:
        """Queue an authorized command for the monitors. As in Redis, admin commands are omitted."""
        command = TABLE.get(args[0].upper())
        if command is None or "admin" in command.flags or session in self._missed:
            return
        if not self._lines:
            self._backend.call_soon(self._flush)
        summarized = summarize(args, MAX_ARGUMENT_BYTES)
        quoted = " ".join([f'"{arg.decode("latin-1").translate(_ESCAPES)}"' for arg in summarized])
        self._lines.append(self._format_line(f"{session.database} {session.address}", quoted))

    def _format_line(self, origin: str, quoted: str) -> bytes:
        return f"+{self._backend.service.wall():.6f} [{origin}] {quoted}\r\n".encode()

    def _flush(self) -> None:
        lines, self._lines = self._lines, []
        output = b"".join(lines)
        for session, missed in list(self._missed.items()):
            assert session.connection is not None
            if session.reply_off:  # as in Redis, the lines count as replies
                continue
            if not session.connection.keeps_up:
                self._missed[session] += len(lines)
            elif missed:
                self._missed[session] = 0
                gap = self._format_line("0 raftcache", f'"{missed} commands were dropped"')
                session.connection.push(gap + output)
            else:
                session.connection.push(output)


@_command(
    "monitor",
    1,
    f"admin {SERVER}",
    current_acls=True,
    summary="Streams the commands that the node receives.",
)
def monitor(session: Session, args: list[bytes]) -> Plan:
    session.backend.shared(Monitors).add(session)
    return OK
