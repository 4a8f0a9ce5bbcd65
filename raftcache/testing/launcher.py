"""Starts server processes for local clusters and for the fault-injection harness."""

import contextlib
import ctypes
import os
import signal
import subprocess
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final

STOP_TIMEOUT_S: Final = 15.0
"""Time allowed for a graceful shutdown, after which a server is killed."""
LOG_TAIL_LINES: Final = 12
_PR_SET_PDEATHSIG: Final = 1


class ServerProcess(subprocess.Popen[bytes]):
    """A child process that appends its output to ``log`` and does not outlive this process.

    It has its own process group, so Ctrl-C reaches only the parent. If the command
    ``watches_stdin``, it must shut down when that pipe closes. Otherwise, the kernel kills it when
    this process exits (Linux only), and signals go to its whole process group, because the command
    may be a wrapper such as ``nsenter``.
    """

    def __init__(
        self,
        command: Sequence[str],
        log: Path,
        environment: Mapping[str, str],
        *,
        directory: Path | None = None,
        watches_stdin: bool,
    ) -> None:
        self._watches_stdin = watches_stdin
        with log.open("ab") as output:
            super().__init__(
                command,
                stdin=subprocess.PIPE if watches_stdin else subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                env=environment,
                cwd=directory,
                process_group=0,
                preexec_fn=None if watches_stdin else kill_on_parent_exit(),
            )

    @property
    def exit_reason(self) -> str | None:
        """A description of how the process exited, or None if it is still running."""
        code = self.poll()
        if code is None:
            return None
        return f"killed by {signal.Signals(-code).name}" if code < 0 else f"exit status {code}"

    def send_signal(self, sig: int) -> None:
        """Send the signal ``sig``, unless the process has exited."""
        if self._watches_stdin:
            super().send_signal(sig)
        elif self.poll() is None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.pid, sig)

    def shut_down(self) -> None:
        """Send SIGTERM, and resume the process so that it handles the signal if it is paused."""
        self.send_signal(signal.SIGTERM)
        self.send_signal(signal.SIGCONT)

    def release(self) -> None:
        """Close the pipe to the standard input of the process, if there is one."""
        if self.stdin is not None:
            self.stdin.close()


def kill_on_parent_exit() -> Callable[[], None]:
    """Return a ``preexec_fn`` that makes the kernel kill the child when this process exits."""
    parent = os.getpid()
    prctl = ctypes.CDLL(None).prctl

    def prepare() -> None:
        prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
        if os.getppid() != parent:
            os._exit(1)

    return prepare


def log_tail(log: Path) -> str:
    """Return the last lines of the file ``log``, or an empty string if it cannot be read."""
    try:
        return "\n".join(log.read_text(errors="replace").splitlines()[-LOG_TAIL_LINES:])
    except OSError:
        return ""
