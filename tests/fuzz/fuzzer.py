"""Coverage-guided mutation fuzzer. Inputs that reach new lines of raftcache join the pool."""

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
"""Maximum input size. Short findings are easier to analyze."""
MAX_SECONDS: Final = 5.0
"""CPU time limit per input. Exceeding it counts as a finding."""
TOKEN: Final = re.compile(rb"""[^\s:;,=&?/"']+""")
PACKAGE_DIRECTORY: Final = str(Path(raftcache.__file__).parent)

Run = Callable[[bytes], None]


def target_names() -> list[str]:
    """Return the names of all targets."""
    return [module.name for module in pkgutil.iter_modules(targets.__path__)]


def target(name: str) -> Run:
    """Return the ``run`` function of a target."""
    run: Run = importlib.import_module(f"{targets.__name__}.{name}").run
    return run


def corpus(name: str) -> list[Path]:
    """Return the paths of a target's saved inputs."""
    return sorted((HERE / "corpus" / name).glob("*"))


class FuzzFailureError(Exception):
    """A failing input. It is saved to the corpus, and the message shows how to replay it."""

    def __init__(self, name: str, data: bytes) -> None:
        digest = hashlib.sha256(data).hexdigest()[:12]
        self.path = HERE / "corpus" / name / f"finding-{digest}"
        self.path.parent.mkdir(parents=True, exist_ok=True)
        self.path.write_bytes(data)
        super().__init__(f"{data!r}\npython -m tests.fuzz {name} {self.path}")


def fuzz(name: str, seconds: float, seed: int) -> int:
    """Fuzz a target for ``seconds`` and return the number of inputs tried.

    Raises:
        FuzzFailureError: An input exposed a bug.
    """
    rng = random.Random(seed)
    run = target(name)
    pool = [path.read_bytes() for path in corpus(name)] or [b""]
    coverage = CoverageTracker()
    for data in pool:
        coverage.run_and_record(run, data)
    tried = 0
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        data = mutate(rng, pool)
        tried += 1
        try:
            if coverage.run_and_record(run, data):
                pool.append(data)
        except Exception as error:
            raise FuzzFailureError(name, data) from error
    return tried


def mutate(rng: random.Random, pool: list[bytes]) -> bytes:
    """Return a random mutation of an input from ``pool``."""
    data = bytearray(rng.choice(pool))
    for _ in range(rng.choice((1, 1, 2, 4, 8))):
        start = rng.randint(0, len(data))
        end = min(len(data), start + rng.choice((0, 1, 1, 2, 4, 16, 64)))
        match rng.randrange(7):
            case 0:
                data[start:end] = b""
            case 1:
                data[start:end] = rng.randbytes(end - start)
            case 2:
                data[start:start] = bytes(data[start:end]) * rng.choice((1, 2, 50))
            case 3:  # delimiters and escape characters
                data[start:end] = rng.choice(
                    (b"\r\n", b"\n", b"\r", b"\0", b" ", b'"', b"\\", b"%")
                )
            case 4:  # boundary values
                number = rng.choice((0, 1, 2 ** rng.randrange(70)))
                data[start:end] = b"%d" % (number + rng.randint(-1, 1))
            case 5:  # delete a token or replace it with another
                if tokens := list(TOKEN.finditer(data)):
                    start, end = rng.choice(tokens).span()
                    data[start:end] = rng.choice((b"", rng.choice(tokens)[0]))
            case _:
                other = rng.choice(pool)
                begin = rng.randint(0, len(other))
                data[start:end] = other[begin : begin + rng.randint(0, 200)]
    return bytes(data[:MAX_BYTES])


class CoverageTracker:
    """Tracker of the raftcache lines that no input has reached. Compiled modules are not traced."""

    def __init__(self) -> None:
        self._lines: dict[CodeType, set[int]] = {}
        self._found_new_line = False

    def run_and_record(self, run: Run, data: bytes) -> bool:
        """Run the target on ``data`` and return whether it reached a new line."""
        self._found_new_line = False
        previous = sys.gettrace()
        with cpu_time_limit():
            sys.settrace(self._enter)
            try:
                run(data)
            finally:
                sys.settrace(previous)
        return self._found_new_line

    def _enter(self, frame: FrameType, event: str, argument: Any) -> Any:
        code = frame.f_code
        if code not in self._lines:
            in_package = code.co_filename.startswith(PACKAGE_DIRECTORY)
            self._lines[code] = (
                {line for _, _, line in code.co_lines() if line} if in_package else set()
            )
        # Tracing is about 10 times slower, so skip functions that are fully covered.
        return self._line if self._lines[code] else None

    def _line(self, frame: FrameType, event: str, argument: Any) -> Any:
        lines = self._lines[frame.f_code]
        if frame.f_lineno in lines:
            lines.remove(frame.f_lineno)
            self._found_new_line = True
        return self._line


@contextmanager
def cpu_time_limit() -> Iterator[None]:
    """Limit the block to ``MAX_SECONDS`` of CPU time and suppress its log output.

    Raises:
        TimeoutError: The limit was exceeded.
    """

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
