"""Structured logging to standard error, one line per event, in console or JSON format.

The code logs through structlog (``structlog.get_logger()``). Messages that libraries log through
``logging`` get the same format. Every line has a UTC timestamp, a level, an event and the node
name.

Clients can trigger log lines and must not be able to fill the disk, so each event is rate-limited
(see ``RateLimit``). An event must therefore be a constant string, with variable data in fields.
"""

import logging
import sys
import time
from collections.abc import Callable
from typing import Any, Final, Literal

import structlog
from structlog.typing import EventDict, Processor, WrappedLogger

from raftcache.common.terminal import printable

BURST: Final = 1000
"""Lines of one kind that can be logged before rate limiting starts."""
_MAX_KINDS: Final = 1000


class RateLimit:
    """A token bucket for each *kind* of log line: an event text or a library's logger name."""

    def __init__(self, per_s: int, now: Callable[[], float]) -> None:
        self._per_s = per_s
        self._now = now
        self._kinds: dict[str, tuple[float, float, int]] = {}
        """(tokens, time of last update, lines suppressed) for each kind."""

    def admit(self, kind: str) -> int | None:
        """Return None to suppress a line, or else how many were suppressed before it."""
        now = self._now()
        if kind not in self._kinds and len(self._kinds) >= _MAX_KINDS:
            kind = ""
        tokens, updated_at, suppressed = self._kinds.get(kind, (BURST, now, 0))
        tokens = min(BURST, tokens + (now - updated_at) * self._per_s)
        passes = tokens >= 1
        self._kinds[kind] = (tokens - 1, now, 0) if passes else (tokens, now, suppressed + 1)
        return suppressed if passes else None

    def __call__(self, _logger: WrappedLogger, _method: str, event: EventDict) -> EventDict:
        """Rate-limit a structlog event."""
        suppressed = self.admit(str(event["event"]))
        if suppressed is None:
            raise structlog.DropEvent
        return {**event, "suppressed": suppressed} if suppressed else event

    def filter(self, record: logging.LogRecord) -> bool:
        """Rate-limit a ``logging`` record."""
        suppressed = self.admit(f"logger {record.name}")
        record.suppressed = suppressed
        return suppressed is not None


def configure(
    node: str,
    level: Literal["debug", "info", "warning", "error"] = "info",
    form: Literal["console", "json", "auto"] = "auto",
    per_s: int = 1,
) -> None:
    """Configure logging for this process.

    Args:
        node: The node name to add to every line.
        level: The minimum level to log.
        form: The output format. ``auto`` selects console on a terminal and JSON otherwise.
        per_s: The sustained rate of lines per second for each event (see ``RateLimit``).
    """
    terminal = sys.stderr.isatty()
    number = logging.getLevelNamesMapping()[level.upper()]

    def add_node(_logger: WrappedLogger, _method: str, event: EventDict) -> EventDict:
        event.setdefault("node", node)
        return event

    rate_limit = RateLimit(per_s, time.monotonic)
    shared: list[Processor] = [
        structlog.processors.add_log_level,
        structlog.processors.TimeStamper(fmt="iso", utc=True),
        add_node,
    ]
    renderers = (
        _console(terminal) if form == "console" or (form == "auto" and terminal) else _json()
    )
    structlog.configure(
        processors=[rate_limit, *shared, *renderers],
        wrapper_class=structlog.make_filtering_bound_logger(number),
        logger_factory=structlog.WriteLoggerFactory(file=sys.stderr),
        cache_logger_on_first_use=True,
    )
    _route_logging(number, shared, renderers, rate_limit)


def _console(terminal: bool) -> list[Processor]:
    def escape(_logger: WrappedLogger, _method: str, event: EventDict) -> EventDict:
        return {name: printable(x) if isinstance(x, str) else x for name, x in event.items()}

    return [
        structlog.processors.format_exc_info,
        escape,
        structlog.dev.ConsoleRenderer(
            colors=terminal, exception_formatter=structlog.dev.plain_traceback
        ),
    ]


def _json() -> list[Processor]:
    return [structlog.processors.format_exc_info, structlog.processors.JSONRenderer(default=str)]


def _route_logging(
    number: int, shared: list[Processor], renderers: list[Processor], rate_limit: RateLimit
) -> None:
    """Apply structlog's format and rate limit to the standard library's ``logging``."""

    def add_logger(_logger: WrappedLogger, _method: str, event: EventDict) -> EventDict:
        record: Any = event.get("_record")
        if record is not None:
            event["logger"] = record.name
            if record.suppressed:
                event["suppressed"] = record.suppressed
        return event

    formatter = structlog.stdlib.ProcessorFormatter(
        foreign_pre_chain=[*shared, add_logger],
        processors=[structlog.stdlib.ProcessorFormatter.remove_processors_meta, *renderers],
    )
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(formatter)
    handler.addFilter(rate_limit.filter)
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(max(number, logging.INFO))
