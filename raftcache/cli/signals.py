"""The effects of signals on the ``raftcache`` command.

A signal that must end the process needs a handler, because the kernel otherwise discards it for
process 1 of a container.

On ``TERM`` or ``INT``, a node that is loading exits at once, and any other shuts down gracefully,
both with status 0. A second signal ends the wait for other nodes, but not ``shutdown_grace``.

Other commands clean up and exit with status 130, which only another ``INT`` cuts short. A
``restore`` that has begun to write exits with status 4, and ``import`` and ``export`` take the
first signal as the request to cut over. ``demo`` exits with status 0 after ``INT``, or else with
128 plus the signal's number.
"""

import os
import signal
from collections.abc import Callable
from typing import Any, Final

from raftcache.common.interrupts import interrupt

_STOP: Final = (signal.SIGTERM, signal.SIGINT)


def install(*, node: bool) -> None:
    """Set the initial handlers. Call this before any slow import."""
    if os.getpid() == 1:
        signal.signal(signal.SIGQUIT, lambda signum, _: os._exit(128 + signum))
    if node:
        on_stop(lambda *_: os._exit(0))  # loading is safe against a crash at any point
        # Tools send these to reload files or reopen logs, which a node does by itself.
        for signum in (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2):
            signal.signal(signum, signal.SIG_IGN)  # script workers inherit this
    else:
        on_interrupt(interrupt)


def on_stop(handler: Any) -> Callable[[], object]:
    """Handle the signals that stop a node. Return a function that undoes this."""
    previous = [signal.signal(signum, handler) for signum in _STOP]
    return lambda: [*map(signal.signal, _STOP, previous)]


def on_interrupt(handler: Any) -> None:
    """Handle the signals that interrupt any other command."""
    on_stop(handler)
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # as under nohup
        signal.signal(signal.SIGHUP, handler)
