"""The fuzzer: mutations of a corpus, of which those are built upon that reach new lines of ours."""

from __future__ import annotations

import hashlib
import importlib
import pkgutil
import random
import re
import signal
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from types import CodeType, FrameType
from typing import Any, Final

from structlog.testing import capture_logs

import raftcache
from tests.fuzz import targets

HERE: Final = Path(__file__).parent
MAX_BYTES: Final = 1024
"""Largest size of an input; findings are read best when they are short."""
MAX_SECONDS: Final = 5.0
"""CPU time for one input. One that takes more is a finding."""
WORD: Final = re.compile(rb"""[^\s:;,=&?/"']+""")
OURS: Final = str(Path(raftcache.__file__).parent)

Run = Callable[[bytes], None]


def names() -> list[str]:
    """All targets."""
    return [module.name for module in pkgutil.iter_modules(targets.__path__)]


def target(name: str) -> Run:
    """The function of a target, which takes an input."""
    run: Run = importlib.import_module(f"{targets.__name__}.{name}").run
    return run


def corpus(name: str) -> list[Path]:
    """The kept inputs of a target."""
    return sorted((HERE / "corpus" / name).glob("*"))


class FaultError(Exception):
    """An input that shows a fault, and how to repeat it."""

    def __init__(self, name: str, data: bytes) -> None:
        digest = hashlib.sha256(data).hexdigest()[:12]
        self.path = HERE / "corpus" / name / f"finding-{digest}"
        self.path.parent.mkdir(parents=True, exist_ok=True)
        self.path.write_bytes(data)
        super().__init__(f"{data!r}\npython -m tests.fuzz {name} {self.path}")


def fuzz(name: str, seconds: float, seed: int) -> int:
    """Try new inputs for so long; returns how many. ``FaultError``: one of them shows a fault."""
    draw, run = random.Random(seed), target(name)
    pool = [path.read_bytes() for path in corpus(name)] or [b""]
    unreached = Unreached()
    for data in pool:
        unreached.shrink(run, data)
    tried, end = 0, time.monotonic() + seconds
    while time.monotonic() < end:
        data = mutated(draw, pool)
        tried += 1
        try:
            if unreached.shrink(run, data):
                pool.append(data)
        except Exception as fault:
            raise FaultError(name, data) from fault
    return tried


def mutated(draw: random.Random, pool: list[bytes]) -> bytes:
    """A new input, made of those in the pool."""
    data = bytearray(draw.choice(pool))
    for _ in range(draw.choice((1, 1, 2, 4, 8))):
        start = draw.randint(0, len(data))
        end = min(len(data), start + draw.choice((0, 1, 1, 2, 4, 16, 64)))
        match draw.randrange(7):
            case 0:
                data[start:end] = b""
            case 1:
                data[start:end] = draw.randbytes(end - start)
            case 2:
                data[start:start] = bytes(data[start:end]) * draw.choice((1, 2, 50))
            case 3:  # what parsers look for
                data[start:end] = draw.choice(
                    (b"\r\n", b"\n", b"\r", b"\0", b" ", b'"', b"\\", b"%")
                )
            case 4:  # numbers at the edges of what fits
                number = draw.choice((0, 1, 2 ** draw.randrange(70)))
                data[start:end] = b"%d" % (number + draw.randint(-1, 1))
            case 5:  # a word is left out, or another stands in its place
                if words := list(WORD.finditer(data)):
                    start, end = draw.choice(words).span()
                    data[start:end] = draw.choice((b"", draw.choice(words)[0]))
            case _:
                other = draw.choice(pool)
                begin = draw.randint(0, len(other))
                data[start:end] = other[begin : begin + draw.randint(0, 200)]
    return bytes(data[:MAX_BYTES])


class Unreached:
    """Lines of ours that no input has reached yet. (Compiled modules have none.)"""

    def __init__(self) -> None:
        self._lines: dict[CodeType, set[int]] = {}
        self._news = False

    def shrink(self, run: Run, data: bytes) -> bool:
        """Run it; whether it reaches some of them."""
        self._news = False
        previous = sys.gettrace()
        with limited():
            sys.settrace(self._enter)
            try:
                run(data)
            finally:
                sys.settrace(previous)
        return self._news

    def _enter(self, frame: FrameType, event: str, argument: Any) -> Any:
        code = frame.f_code
        if code not in self._lines:
            ours = code.co_filename.startswith(OURS)
            self._lines[code] = {line for _, _, line in code.co_lines() if line} if ours else set()
        # Tracing takes ten times as long as running: what is known is not traced.
        return self._line if self._lines[code] else None

    def _line(self, frame: FrameType, event: str, argument: Any) -> Any:
        lines = self._lines[frame.f_code]
        if frame.f_lineno in lines:
            lines.remove(frame.f_lineno)
            self._news = True
        return self._line


@contextmanager
def limited() -> Iterator[None]:
    """``TimeoutError`` when what is done in it takes more than ``MAX_SECONDS`` of CPU time. What is
    logged meanwhile, such as refusals, is not shown."""

    def stop(number: int, frame: FrameType | None) -> None:
        raise TimeoutError(f"one input took more than {MAX_SECONDS} s of CPU time")

    previous = signal.signal(signal.SIGVTALRM, stop)
    signal.setitimer(signal.ITIMER_VIRTUAL, MAX_SECONDS)
    try:
        with capture_logs():
            yield
    finally:
        signal.setitimer(signal.ITIMER_VIRTUAL, 0)
        signal.signal(signal.SIGVTALRM, previous)
