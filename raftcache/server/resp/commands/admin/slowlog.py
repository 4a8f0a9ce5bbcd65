"""``SLOWLOG`` and ``LATENCY``: the commands that took long, and how long commands take.

The time of a command is that from its arrival to its reply. Unlike Redis's it includes waiting, as
clients notice that, too. Commands of one pipeline are answered together, and are one entry.
"""

from __future__ import annotations

from collections import deque
from functools import partial
from itertools import islice
from typing import Final, NamedTuple

from raftcache.runtime.counters import Histogram
from raftcache.server.resp.backend import Backend
from raftcache.server.resp.plans import Plan
from raftcache.server.resp.replies import (
    EMPTY,
    OK,
    RedisError,
    Reply,
    array,
    bulk,
    encode,
    integer,
    verbatim,
)
from raftcache.server.resp.session import Session
from raftcache.server.resp.table import MAX_NAMES, SERVER, TABLE, declare

_command = partial(declare, "server")

SLOWER_THAN_S: Final = 0.01
MAX_ENTRIES: Final = 128
"""Entries, unless ``CONFIG SET slowlog-max-len`` says otherwise, which has a limit, too:"""
MOST_ENTRIES: Final = 4096
MAX_ARGUMENTS: Final = 32
MAX_ARGUMENT_BYTES: Final = 128
_NO_EVENTS: Final = (
    b"raftcache records no latency events. SLOWLOG GET shows slow commands, LATENCY HISTOGRAM how"
    b" long each command takes."
)
DEFAULT_COUNT: Final = 10
"""Entries that ``SLOWLOG GET`` shows."""


class Slow(NamedTuple):
    """An entry. ``at``: Unix time in seconds; ``address`` and ``name``: of the client."""

    number: int
    at: int
    microseconds: int
    arguments: list[bytes]
    address: str
    name: bytes


class SlowLog:
    """The latest slow commands of all clients of one node."""

    slower_than_s = SLOWER_THAN_S
    """``inf``: nothing is kept."""

    def __init__(self, backend: Backend) -> None:
        self._wall, self._traces = backend.service.wall, backend.context.traces
        self.entries: deque[Slow] = deque(maxlen=MAX_ENTRIES)
        self._next = 0

    def keep(self, most: int) -> None:
        """Keep so many entries from now on."""
        self.entries = deque(islice(self.entries, most), maxlen=most)

    def add(self, command: list[bytes], more: int, seconds: float, session: Session) -> None:
        """Keep a pipeline that took ``seconds``, unless that is not slow: its first command, and
        how many there were behind it."""
        if seconds < self.slower_than_s:
            return
        if self._traces is not None and (name := command[0].upper()) in TABLE:
            self._traces.slow_command(name.decode(), 1 + more, session.address, seconds)
        shown = summary(command, MAX_ARGUMENT_BYTES)
        if more:
            shown.append(b"... (%d more commands)" % more)
        microseconds = int(seconds * 1e6)
        entry = Slow(
            self._next, int(self._wall()), microseconds, shown, session.address, session.name
        )
        self._next += 1
        self.entries.appendleft(entry)


def summary(command: list[bytes], most_bytes: int) -> list[bytes]:
    """A command for people: its first arguments, each cut after ``most_bytes``, and no password.
    One may stand anywhere in what is no command, such as a misspelt ``AUTH``."""
    known = TABLE.get(command[0].upper())
    if known is None:
        return [b"(an unknown command)"]
    shown = [
        argument
        if (left := len(argument) - most_bytes) <= 0
        else argument[:most_bytes] + b"... (%d more bytes)" % left
        for argument in command[: min(MAX_ARGUMENTS, known.secret_at)]
    ]
    shown += [b"(redacted)"] * (min(len(command), MAX_ARGUMENTS) - len(shown))
    if len(command) > MAX_ARGUMENTS:
        shown[-1] = b"... (%d more arguments)" % (len(command) - MAX_ARGUMENTS + 1)
    return shown


@_command("slowlog", -2, "admin loading stale", subcommands={"get": -2, "len": 2, "reset": 2})
def slowlog(session: Session, args: list[bytes]) -> Plan:
    """``SLOWLOG GET [count] | LEN | RESET``."""
    log, name = session.backend.shared(SlowLog), args[1].upper()
    if name == b"GET" and len(args) <= 3:
        count = DEFAULT_COUNT
        if len(args) == 3:
            try:
                count = int(args[2])
            except ValueError:
                count = -2
            if count < -1:
                raise RedisError("ERR count should be greater than or equal to -1")
        shown = list(log.entries)[: None if count == -1 else count]
        return array(_entry(each) for each in shown)
    if name == b"LEN":
        return integer(len(log.entries))
    if name == b"RESET":
        log.entries.clear()
        return OK
    raise _wrong_use(args)


def _wrong_use(args: list[bytes]) -> RedisError:
    """Redis's error about too many arguments of a subcommand whose arity allows any number."""
    command, given = args[0].decode().upper(), args[1].decode(errors="replace")
    return RedisError(
        f"ERR unknown subcommand or wrong number of arguments for '{given}'. Try {command} HELP."
    )


def _entry(slow: Slow) -> bytes:
    return array(
        [
            integer(slow.number),
            integer(slow.at),
            integer(slow.microseconds),
            array(bulk(argument) for argument in slow.arguments),
            bulk(slow.address.encode()),
            bulk(slow.name),
        ]
    )


@_command(
    "latency",
    -2,
    f"admin {SERVER}",
    most=MAX_NAMES,
    subcommands={"doctor": 2, "graph": 3, "histogram": -2, "history": 3, "latest": 2, "reset": -2},
)
def latency(session: Session, args: list[bytes]) -> Plan:
    """``LATENCY HISTOGRAM [command ...]``. Other subcommands are about events, which this server
    does not record."""
    name = args[1].upper()
    if name == b"HISTOGRAM":
        seconds = session.backend.counters.seconds
        asked = [arg.decode(errors="replace").lower() for arg in args[2:]] or list(seconds)
        found: dict[str, Reply] = {
            each: _distribution(seconds[each]) for each in asked if each in seconds
        }
        return encode(found, session.resp3)
    if name == b"DOCTOR":
        return verbatim(_NO_EVENTS, session.resp3)
    if name == b"GRAPH":
        event = args[2].decode(errors="replace")
        raise RedisError(f"ERR No samples available for event '{event}'")
    return integer(0) if name == b"RESET" else EMPTY


def _distribution(histogram: Histogram) -> Reply:
    """Calls by upper bounds in microseconds, each with all calls below it."""
    buckets: dict[str, Reply] = {}
    below = 0
    for bound, count in zip([*histogram.bounds, 10.0], histogram.counts, strict=True):
        below += count
        if count:
            buckets[f"{bound * 1e6:.0f}"] = below
    return {"calls": histogram.count, "histogram_usec": buckets}
