"""The signal handler that interrupts a command.

Python runs a handler between any two calls, and two places need care:

- A finalizer or weak reference callback discards the exception, so the command would continue.
- A constructor leaves an incomplete object, whose finalizer would fail and print a traceback.

Python passes both exceptions to ``sys.unraisablehook``.
"""

import signal
import sys
from functools import partial
from typing import NoReturn


class Interrupt(KeyboardInterrupt):
    """The signal ``signum`` has interrupted the command."""

    def __init__(self, signum: int) -> None:
        super().__init__()
        self.signum = signum


def interrupt(signum: int, _frame: object) -> NoReturn:
    """Handle a signal by raising ``Interrupt``, and protect the cleanup that follows."""
    sys.unraisablehook = _on_unraisable
    # A shell or make may repeat the signal. Only Ctrl-C cuts the cleanup short.
    signal.signal(signal.SIGINT, interrupt)
    for repeated in (signal.SIGHUP, signal.SIGTERM):
        signal.signal(repeated, signal.SIG_IGN)
    raise Interrupt(signum)


def _on_unraisable(event: sys.UnraisableHookArgs) -> None:
    """Repeat a discarded interrupt, and ignore other errors."""
    if isinstance(event.exc_value, Interrupt):
        # Another signal would be handled inside this hook, which also discards exceptions.
        sys.setprofile(partial(_raise_at_next_call, event.exc_value))


def _raise_at_next_call(error: BaseException, _frame: object, event: str, _arg: object) -> None:
    """Act as a profile function, which Python removes once it has raised an exception."""
    if event == "call":  # raising at "c_call" could skip the release of a lock
        raise error
