"""Helpers that run the CLI in this process, in a subprocess or on a pseudo-terminal."""

import contextlib
import os
import pty
import select
import signal
import subprocess
import sys
import time
from collections.abc import Iterator

from typer.testing import CliRunner, Result

# ``options`` copies ``NODE_CONFIG_PATH`` into help texts, so import it before a test patches that.
from raftcache.cli import build, options  # noqa: F401

PYTHON = sys.executable
TIMEOUT_S = 60


def invoke(*arguments: object) -> Result:
    """Run a command in this process."""
    return CliRunner().invoke(build(str(arguments[0])), [*map(str, arguments)])


def raftcache(
    *arguments: str | bytes, stdin: bytes = b"", **environment: str
) -> subprocess.CompletedProcess[bytes]:
    """Run the CLI in a subprocess and wait for it to exit."""
    return subprocess.run(
        [sys.executable, "-m", "raftcache", *arguments],
        input=stdin,
        capture_output=True,
        env=clean_environment() | environment,
        timeout=TIMEOUT_S,
        check=False,
    )


def clean_environment() -> dict[str, str]:
    """Return the current environment without ``RAFTCACHE_*`` variables."""
    return {k: v for k, v in os.environ.items() if not k.startswith("RAFTCACHE_")}


class Terminal:
    """The controlling side of a pseudo-terminal."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self.text = b""

    def until(self, text: bytes) -> None:
        deadline = time.monotonic() + TIMEOUT_S
        while text not in self.text:
            ready, _, _ = select.select([self._descriptor], [], [], deadline - time.monotonic())
            assert ready, self.text.decode()
            self.text += os.read(self._descriptor, 65536)

    def send(self, data: bytes) -> None:
        os.write(self._descriptor, data)


@contextlib.contextmanager
def terminal(*command: str) -> Iterator[tuple[int, Terminal]]:
    """Run a command on a new pseudo-terminal, and yield its process ID and the terminal."""
    pid, descriptor = pty.fork()
    if pid == 0:
        os.execve(command[0], command, clean_environment() | {"COLUMNS": "200", "TERM": "dumb"})
    try:
        yield pid, Terminal(descriptor)
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGTERM)
        with contextlib.suppress(ChildProcessError):
            os.waitpid(pid, 0)
        os.close(descriptor)
