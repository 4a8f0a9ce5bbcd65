"""Termination of the process after an error that may have left Raft state inconsistent.

The event loop only logs an exception, so the node would continue with a partial update of its log,
term or vote. Raft tolerates a crash at any point, so the process exits instead.
"""

import functools
import os
from collections.abc import Callable
from typing import Concatenate, Final, Protocol

import structlog

from raftcache.runtime import output
lazy from raftcache.runtime.effects import Runtime

EXIT_STATUS: Final = 70
"""``EX_SOFTWARE`` from ``sysexits.h``."""


class _HasRuntime(Protocol):
    @property
    def _runtime(self) -> Runtime: ...


def exit_process(event: str, error: BaseException, **fields: object) -> None:
    """Log ``error`` and exit, without running any other callback."""
    try:
        structlog.get_logger().critical(event, **fields, exit_status=EXIT_STATUS, exc_info=error)
        output.drain()
    finally:
        os._exit(EXIT_STATUS)


def aborts_on_error[Self: _HasRuntime, **P, R](
    method: Callable[Concatenate[Self, P], R],
) -> Callable[Concatenate[Self, P], R]:
    """Decorate a method so that any exception calls ``self._runtime.abort``."""

    @functools.wraps(method)
    def guarded(self: Self, /, *args: P.args, **kwargs: P.kwargs) -> R:
        try:
            return method(self, *args, **kwargs)
        except Exception as error:
            self._runtime.abort("Raft step failed", error, step=method.__qualname__)
            raise

    return guarded
