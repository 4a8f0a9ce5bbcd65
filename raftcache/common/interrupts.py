"""Signal handlers that raise ``KeyboardInterrupt``.

Python runs a handler between any two calls, and two places need care:

- A finalizer or weak reference callback discards the exception, so the command would continue.
- A constructor leaves an incomplete object, whose finalizer would fail and print a traceback.

Both reach ``sys.unraisablehook``.
"""

from __future__ import annotations

import sys
from functools import partial
from typing import NoReturn


def interrupt(_signum: int, _frame: object) -> NoReturn:
    """Handle a signal like ``signal.default_int_handler``, but safely in both places."""
    guard_finalizers()
    raise KeyboardInterrupt


def guard_finalizers() -> None:
    """From now on, repeat an interrupt that a finalizer discards, and ignore its other errors."""
    sys.unraisablehook = _on_finalizer_error


def _on_finalizer_error(event: sys.UnraisableHookArgs) -> None:
    if isinstance(event.exc_value, KeyboardInterrupt):
        # Another signal would be handled inside this hook, which also discards exceptions.
        sys.setprofile(partial(_raise_at_next_call, event.exc_value))


def _raise_at_next_call(error: BaseException, _frame: object, event: str, _arg: object) -> None:
    """Act as a profile function, which Python removes once it has raised an exception."""
    if event in ("call", "c_call"):
        raise error
