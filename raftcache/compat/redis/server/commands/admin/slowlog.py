"""``SLOWLOG`` and ``LATENCY``: slow commands and latency histograms.

A command's duration runs from its arrival to its reply. Unlike in Redis, it includes waiting time,
which clients also observe. The commands of a batch are completed together and share one entry. On
the fast path, a batch holds the pipelines of several clients.
"""

from collections import deque
from functools import partial
from itertools import islice
from typing import Final, NamedTuple

from raftcache.compat.redis.commands.spec import MAX_NAMES, SERVER, TABLE, CommandSpec
from raftcache.compat.redis.server.backend import Backend
from raftcache.compat.redis.server.plans import Plan
from raftcache.compat.redis.server.replies import (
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
from raftcache.compat.redis.server.session import Session
from raftcache.runtime.counters import Histogram

_command = partial(CommandSpec, "server")

SLOWER_THAN_S: Final = 0.01
DEFAULT_MAX_ENTRIES: Final = 128
"""Default for ``slowlog-max-len``, which ``CONFIG SET`` can raise to ``MAX_ENTRIES``."""
MAX_ENTRIES: Final = 4096
MAX_ARGUMENTS: Final = 32
MAX_ARGUMENT_BYTES: Final = 128
_NO_EVENTS: Final = (
    b"raftcache does not record latency events. Use SLOWLOG GET for slow commands and LATENCY"
    b" HISTOGRAM for the latency of each command."
)
DEFAULT_COUNT: Final = 10
"""Default number of entries that ``SLOWLOG GET`` returns."""


class SlowLogEntry(NamedTuple):
    """A slow command. ``timestamp`` is in cluster time, and ``name`` is the client's."""

    entry_id: int
    timestamp: int
    microseconds: int
    arguments: list[bytes]
    address: str
    name: bytes


class SlowLog:
    """The most recent slow commands of a node's clients."""

    slower_than_s = SLOWER_THAN_S
    """Duration in seconds at which a command is logged as slow. ``inf`` disables the log."""

    def __init__(self, backend: Backend) -> None:
        self._wall = backend.service.wall
        self._traces = backend.context.traces
        self.entries: deque[SlowLogEntry] = deque(maxlen=DEFAULT_MAX_ENTRIES)
        self._next_id = 0

    def resize(self, max_entries: int) -> None:
        """Set the maximum number of entries, dropping the oldest ones if necessary."""
        self.entries = deque(islice(self.entries, max_entries), maxlen=max_entries)

    def add(self, command: list[bytes], pipelined: int, seconds: float, session: Session) -> None:
        """Log a slow batch, which consists of ``command`` and ``pipelined`` others."""
        if seconds < self.slower_than_s:
            return
        if self._traces is not None and (name := command[0].upper()) in TABLE:
            self._traces.slow_command(name.decode(), 1 + pipelined, session.address, seconds)
        summarized = summarize(command, MAX_ARGUMENT_BYTES)
        if pipelined:
            summarized.append(b"... (%d more commands)" % pipelined)
        microseconds = int(seconds * 1e6)
        entry = SlowLogEntry(
            self._next_id,
            int(self._wall()),
            microseconds,
            summarized,
            session.address,
            session.name,
        )
        self._next_id += 1
        self.entries.appendleft(entry)


def summarize(command: list[bytes], max_bytes: int) -> list[bytes]:
    """Return a command for display, with its arguments truncated and passwords redacted.

    An unknown command is hidden entirely, because it may be a misspelled ``AUTH``.
    """
    spec = TABLE.get(command[0].upper())
    if spec is None:
        return [b"(unknown command)"]
    summarized = [
        argument
        if (excess := len(argument) - max_bytes) <= 0
        else argument[:max_bytes] + b"... (%d more bytes)" % excess
        for argument in command[: min(MAX_ARGUMENTS, spec.secret_at)]
    ]
    summarized += [b"(redacted)"] * (min(len(command), MAX_ARGUMENTS) - len(summarized))
    if len(command) > MAX_ARGUMENTS:
        summarized[-1] = b"... (%d more arguments)" % (len(command) - MAX_ARGUMENTS + 1)
    return summarized


@_command(
    "slowlog",
    -2,
    "admin loading stale",
    subcommands={"get": -2, "len": 2, "reset": 2},
    current_acls="get",
    summary="Reads or resets the log of slow commands.",
)
def slowlog(session: Session, args: list[bytes]) -> Plan:
    log = session.backend.shared(SlowLog)
    name = args[1].upper()
    if name == b"GET" and len(args) <= 3:
        count = DEFAULT_COUNT
        if len(args) == 3:
            try:
                count = int(args[2])
            except ValueError:
                count = -2
            if count < -1:
                raise RedisError("ERR count should be greater than or equal to -1")
        entries = list(log.entries)[: None if count == -1 else count]
        return array(_encode_entry(each) for each in entries)
    if name == b"LEN":
        return integer(len(log.entries))
    if name == b"RESET":
        log.entries.clear()
        return OK
    raise _subcommand_error(args)


def _subcommand_error(args: list[bytes]) -> RedisError:
    """Return Redis's error for a variadic subcommand with too many arguments."""
    command = args[0].decode().upper()
    subcommand = args[1].decode(errors="replace")
    return RedisError(
        f"ERR unknown subcommand or wrong number of arguments for '{subcommand}'. Try {command}"
        " HELP."
    )


def _encode_entry(entry: SlowLogEntry) -> bytes:
    return array(
        [
            integer(entry.entry_id),
            integer(entry.timestamp),
            integer(entry.microseconds),
            array(bulk(argument) for argument in entry.arguments),
            bulk(entry.address.encode()),
            bulk(entry.name),
        ]
    )


@_command(
    "latency",
    -2,
    f"admin {SERVER}",
    max_args=MAX_NAMES,
    subcommands={"doctor": 2, "graph": 3, "histogram": -2, "history": 3, "latest": 2, "reset": -2},
    summary="Reports command latencies.",
)
def latency(session: Session, args: list[bytes]) -> Plan:
    """Handle ``LATENCY``. Only ``HISTOGRAM`` has data, because latency events are not recorded."""
    name = args[1].upper()
    if name == b"HISTOGRAM":
        seconds = session.backend.counters.seconds
        requested = [arg.decode(errors="replace").lower() for arg in args[2:]] or list(seconds)
        found: dict[str, Reply] = {
            each: _distribution(seconds[each]) for each in requested if each in seconds
        }
        return encode(found, session.resp3)
    if name == b"DOCTOR":
        return verbatim(_NO_EVENTS, session.resp3)
    if name == b"GRAPH":
        event = args[2].decode(errors="replace")
        raise RedisError(f"ERR No samples available for event '{event}'")
    return integer(0) if name == b"RESET" else EMPTY


def _distribution(histogram: Histogram) -> Reply:
    """Return the call count and the cumulative histogram, keyed by upper bound in microseconds."""
    buckets: dict[str, Reply] = {}
    cumulative = 0
    for bound, count in zip([*histogram.bounds, 10.0], histogram.counts, strict=True):
        cumulative += count
        if count:
            buckets[f"{bound * 1e6:.0f}"] = cumulative
    return {"calls": histogram.count, "histogram_usec": buckets}
