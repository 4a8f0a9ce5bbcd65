"""Helpers for callbacks that may raise and futures that may be canceled."""

import asyncio
from collections.abc import Callable, Iterable


def for_each[T](items: Iterable[T], call: Callable[[T], object]) -> None:
    """Call ``call`` for every item even if some calls raise, then re-raise the last error."""
    failure: Exception | None = None
    for item in items:
        try:
            call(item)
        except Exception as error:
            failure = error
    if failure is not None:
        raise failure


def reraise(error: Exception) -> None:
    """Raise ``error``. Use with ``call_soon`` to report it without interrupting the caller."""
    raise error


def set_result_if_pending[T](future: asyncio.Future[T], result: T) -> None:
    if not future.done():
        future.set_result(result)
