"""Output for operators that never blocks the caller.

Each destination has a bounded buffer and a thread, which makes all system calls. Lines that do not
fit or cannot be written are dropped and counted.

Writing takes no lock, because finalizers and signal handlers write too, and a daemon thread can die
with its lock held when the interpreter exits. Writers only append to the buffer, the thread only
removes from its start, and the GIL makes both atomic.
"""

import atexit
import contextlib
import io
import os
import select
import stat
import sys
import threading
import time
from concurrent.futures import Future
from pathlib import Path
from queue import SimpleQueue
from typing import Any, Final

import structlog

MAX_BUFFER_BYTES: Final = 4 * 1024**2
WAIT_S: Final = 2.0
"""How long a starting or exiting node waits for a destination."""

dropped_lines: Final = {"stderr": 0, "stdout": 0, "audit": 0}
"""Totals for this process, by destination."""
_outputs: Final[list[_Output]] = []


class _Output:
    def __init__(self, name: str, descriptor: int) -> None:
        self._name = name
        self._descriptor = descriptor
        self._buffer = bytearray()
        self._reported = dropped_lines[name]
        self._wakeups: SimpleQueue[bool] = SimpleQueue()
        """False stops the thread."""
        threading.Thread(target=self._run, name=f"output-{name}", daemon=True).start()
        _outputs.append(self)

    def append(self, data: bytes) -> None:
        if len(self._buffer) + len(data) > MAX_BUFFER_BYTES:
            self._drop(data)
            return
        self._buffer.extend(data)
        if self._wakeups.empty():
            self._wakeups.put(True)

    def drain(self, deadline: float) -> None:
        while self._buffer and time.monotonic() < deadline:
            time.sleep(0.001)

    def _drop(self, data: bytes | bytearray) -> None:
        lines = data.count(b"\n")  # a call within the increment could switch threads
        dropped_lines[self._name] += lines

    def _run(self) -> None:
        while self._wakeups.get():
            while self._buffer:
                with contextlib.suppress(MemoryError):
                    self._write_some()

    def _write_some(self) -> None:
        buffer = self._buffer
        size = buffer.find(b"\n") + 1 or len(buffer)
        try:
            size = max(size, buffer.rfind(b"\n", 0, self._prepare(size)) + 1)
            size = os.write(self._descriptor, buffer[:size])
        except BlockingIOError:
            select.select([], [self._descriptor], [])
            return
        except OSError as error:
            self._drop(buffer[:size])
            self._on_error(error)
        else:
            lines = dropped_lines[self._name] - self._reported
            if lines and len(buffer) - size < MAX_BUFFER_BYTES // 2:  # the report must fit
                self._reported += lines
                structlog.get_logger().error("log lines dropped", output=self._name, lines=lines)
        del buffer[:size]  # last, so that ``drain`` also waits for the report

    def _prepare(self, _line_bytes: int, /) -> int:
        """Prepare for the next line, and return how many bytes to write at once."""
        return select.PIPE_BUF  # not interleaved with the lines of a pipe's other writers

    def _on_error(self, error: OSError) -> None:
        """Report a failed write, if there is another place to report it."""


class LogFile(_Output):
    """The audit log's file, which only its owner can read, rotated to ``.old`` at ``max_bytes``.

    Each write goes to the file that then has the name, so other programs may rotate it too.
    The constructor raises ``OSError`` if opening the file fails within ``WAIT_S``.
    """

    def __init__(self, path: Path, max_bytes: int) -> None:
        self._path = path
        self._max_bytes = max_bytes
        self._opened: Future[None] = Future()
        super().__init__("audit", -1)
        try:
            self._opened.result(WAIT_S)
        except TimeoutError:  # for example, a FIFO without a reader
            structlog.get_logger().warning("log file is not open yet", file=str(path))
        except OSError:
            self.close()
            raise

    def write(self, line: str) -> None:
        """Append a line. A failure is reported in the node's log."""
        self.append(f"{line}\n".encode())

    def close(self) -> None:
        """Close the file, waiting up to ``WAIT_S`` for the buffered lines."""
        self._wakeups.put(False)
        self.drain(time.monotonic() + WAIT_S)
        _outputs.remove(self)

    def _run(self) -> None:
        try:
            self._descriptor = self._open()
            self._opened.set_result(None)
        except OSError as error:
            self._opened.set_exception(error)
        super()._run()
        with contextlib.suppress(OSError):
            os.close(self._descriptor)

    def _open(self) -> int:
        return os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o600)

    def _prepare(self, line_bytes: int, /) -> int:
        if self._descriptor < 0:
            self._descriptor = self._open()
        held = os.fstat(self._descriptor)
        try:
            if not self._has_name(held):
                held = self._reopen()
        except OSError as error:  # logrotate may have yet to set the new file's owner
            if not held.st_nlink or held.st_size + line_bytes > self._max_bytes:
                raise
            self._on_error(error)
        # A link such as /dev/stdout is not ours to rename.
        if held.st_size + line_bytes > self._max_bytes and not self._path.is_symlink():
            self._path.replace(f"{self._path}.old")  # logrotate uses numbers and dates
            held = self._reopen()
        return min(self._max_bytes - held.st_size, select.PIPE_BUF)

    def _has_name(self, held: os.stat_result) -> bool:
        try:
            return os.path.samestat(held, self._path.stat())
        except FileNotFoundError:
            return False

    def _reopen(self) -> os.stat_result:
        old, self._descriptor = self._descriptor, self._open()
        os.close(old)
        return os.fstat(self._descriptor)

    def _on_error(self, error: OSError) -> None:
        structlog.get_logger().error(
            "failed to write to log file", file=str(self._path), error=str(error)
        )


class _StandardStream(io.FileIO):
    def __init__(self, name: str, descriptor: int) -> None:
        super().__init__(descriptor, "w", closefd=False)
        self._output = _Output(name, descriptor)

    def write(self, data: Any, /) -> int:
        self._output.append(bytes(data))
        return len(data)


def unblock_standard_streams() -> None:
    """Replace ``sys.stderr`` and ``sys.stdout``, which carry logs, warnings and tracebacks."""
    for name, descriptor in (("stderr", 2), ("stdout", 1)):
        if (original := getattr(sys, name)) is not None:
            _reopen_nonblocking(descriptor)
            raw = _StandardStream(name, descriptor)
            text = io.TextIOWrapper(raw, original.encoding, "backslashreplace", line_buffering=True)
            setattr(sys, name, text)
    atexit.register(drain)


def _reopen_nonblocking(descriptor: int) -> None:
    """Keep a pipe or terminal from blocking C code, such as the report of a crash (Linux only).

    Setting ``O_NONBLOCK`` on the inherited descriptor would affect the processes that share it.
    """
    with contextlib.suppress(OSError):
        if stat.S_ISFIFO(os.fstat(descriptor).st_mode) or os.isatty(descriptor):
            own = os.open(f"/proc/self/fd/{descriptor}", os.O_WRONLY | os.O_NONBLOCK | os.O_NOCTTY)
            os.dup2(own, descriptor)
            os.close(own)


def drain() -> None:
    """Wait up to ``WAIT_S`` until all buffered lines have been written."""
    deadline = time.monotonic() + WAIT_S
    for output in _outputs[::-1]:  # the others report to standard error
        output.drain(deadline)
