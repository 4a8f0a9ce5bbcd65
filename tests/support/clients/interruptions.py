"""Calls a function between any two lines of an operation, as a signal handler or finalizer can."""

import contextlib
import opcode
import signal
import sys
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any


class TimeLimitError(Exception):
    """The exception of a signal handler."""


def time_limit() -> None:
    raise TimeLimitError


@contextlib.contextmanager
def signal_handler(number: int, handler: Callable[..., object]) -> Iterator[None]:
    previous = signal.signal(number, handler)
    try:
        yield
    finally:
        signal.signal(number, previous)


class Interruptions:
    """Repeats an operation until it has been interrupted once at each line that it executes.

    Only files whose path contains one of ``files`` count.
    """

    def __init__(self, *files: str) -> None:
        self._files = files
        self._visited: set[object] = set()

    def __iter__(self) -> Iterator[int]:
        number = 0
        while number == len(self._visited):
            yield (number := number + 1)
        assert self._visited

    @contextlib.contextmanager
    def calling(self, handler: Callable[[], object]) -> Iterator[None]:
        """Call ``handler`` at the first line of the block that has not been interrupted yet."""
        count = len(self._visited)
        previous = sys.gettrace()

        def trace(frame: FrameType, event: str, _: object) -> Any:
            code = frame.f_code
            if len(self._visited) > count or not any(x in code.co_filename for x in self._files):
                return None
            place = code, frame.f_lineno, frame.f_back and frame.f_back.f_code
            # A handler never runs at a ``try`` line, a NOP that no enclosing clause may cover.
            is_nop = code.co_code[frame.f_lasti] == opcode.opmap["NOP"]
            if event == "line" and not is_nop and place not in self._visited:
                self._visited.add(place)
                handler()
            return trace

        sys.settrace(trace)
        try:
            with contextlib.suppress(TimeLimitError):
                yield
        finally:
            sys.settrace(previous)
