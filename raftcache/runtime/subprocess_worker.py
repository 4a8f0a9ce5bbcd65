"""``Worker``: a program in a process of its own, for work that is not to be trusted with this one.

The process has one socket, its descriptor 0. Messages have a length of 4 bytes before them. The
node sends a request; the program may ask questions (``?``), and ends with a result (``!``, or ``.``
when its process ends, too). When it ends without one, or takes too long and is killed, the next
request gets a new process.
"""

from __future__ import annotations

import asyncio
import contextlib
import select
import signal
import socket
import subprocess
import sys
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple, Protocol

import structlog

from raftcache.runtime.process import child_environment

START_S: Final = 10.0
"""Most time that a process may take to start."""
PATIENCE_MS: Final = 1
"""How long the node waits for the next question of a program, and does nothing else."""
CONVERSATION_S: Final = 0.002
"""After so long it lets others have their turn."""
_PIECE_BYTES: Final = 256 * 1024

_log = structlog.get_logger("raftcache.worker")

Answer = Callable[[bytes], bytes]
"""Answers the questions of a program. It must not raise anything."""


class WorkerError(Exception):
    """The program has not ended as it should."""


class Worker(Protocol):
    """Runs a program for one request at a time."""

    def run(self, request: bytes, answer: Answer) -> asyncio.Future[bytes]:
        """The result, or a ``WorkerError``."""
        ...


class _Run(NamedTuple):
    request: bytes
    answer: Answer
    result: asyncio.Future[bytes]


class ProcessWorker:
    """``Worker`` with a process, which starts when it is first needed. ``program``: the path of a
    Python file; ``max_s``: how long it may take for one request; ``max_bytes``: of a message."""

    def __init__(
        self, program: str, arguments: Sequence[str], max_s: float, max_bytes: int
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._command = (sys.executable, "-I", program, *arguments)
        self._max_s, self._max_bytes = max_s, max_bytes
        self._waiting: deque[_Run] = deque()
        self._forget_process()

    def _forget_process(self) -> None:
        """Without a process."""
        self.process: subprocess.Popen[bytes] | None = None
        self._running: _Run | None = None
        self._started = self._ready = False
        """``_started``: the process has said that it runs; ``_ready``: it waits for a request."""
        self._received, self._unsent = bytearray(), memoryview(b"")
        self._failure = ""
        """Why the process was killed."""

    def run(self, request: bytes, answer: Answer) -> asyncio.Future[bytes]:
        result: asyncio.Future[bytes] = self._loop.create_future()
        self._waiting.append(_Run(request, answer, result))
        self._next()
        return result

    def close(self) -> None:
        """End the process, and all requests."""
        if self.process is not None:
            self._kill("the node stops")
            self._started = False
            self._ended()

    def _next(self) -> None:
        """Begin with the next request, if there is one and a process that waits for it."""
        if not self._waiting:
            return
        if self.process is None:
            try:
                self._start()
            except OSError as error:
                failed, self._waiting = self._waiting, deque()
                for run in failed:
                    _settle(run, WorkerError(f"no process can be started: {error}"))
        elif self._ready:
            self._ready = False
            self._running = self._waiting.popleft()
            self._kill_after(self._max_s, "the script runs")
            self._send(self._running.request)

    def _start(self) -> None:
        self._socket, other = socket.socketpair()
        self._socket.setblocking(False)
        # systemd and terminals send these to all processes of a node, which still needs this one
        # while it stops. The process inherits that they are blocked.
        before = signal.pthread_sigmask(signal.SIG_BLOCK, (signal.SIGTERM, signal.SIGINT))
        try:
            with other:
                self.process = subprocess.Popen(
                    self._command,
                    stdin=other.fileno(),
                    stdout=subprocess.DEVNULL,
                    stderr=subprocess.PIPE,
                    env=child_environment(),
                )
        except OSError:
            self._socket.close()
            raise
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, before)
        self._loop.add_reader(self._socket, self._read)
        self._poll = select.poll()
        self._poll.register(self._socket, select.POLLIN)
        self._kill_after(START_S, "the process starts")

    def _kill_after(self, most_s: float, what: str) -> None:
        late = f"{what} for more than {most_s * 1000:.0f} ms"
        self._timer = self._loop.call_later(most_s, self._kill, late)

    def _kill(self, why: str) -> None:
        """End the process; ``_read`` sees that."""
        assert self.process is not None
        self._failure = why
        self.process.kill()

    def _send(self, message: bytes) -> None:
        """Send a message; the one before has been answered."""
        self._unsent = memoryview(len(message).to_bytes(4, "little") + message)
        self._write()
        if self._unsent:
            self._loop.add_writer(self._socket, self._write_rest)

    def _write(self) -> None:
        with contextlib.suppress(BlockingIOError, ConnectionError):  # if it has ended: see _read
            self._unsent = self._unsent[self._socket.send(self._unsent) :]

    def _write_rest(self) -> None:
        self._write()
        if not self._unsent:
            self._loop.remove_writer(self._socket)

    def _read(self) -> None:
        """Take a message, and those that follow at once. A busy node would otherwise answer one
        question in each turn of its event loop, and a script may have dozens."""
        ends = time.monotonic() + CONVERSATION_S
        self._read_some()
        while self._running is not None and not self._unsent and time.monotonic() < ends:
            if not self._poll.poll(PATIENCE_MS):
                break
            self._read_some()

    def _read_some(self) -> None:
        try:
            data = self._socket.recv(_PIECE_BYTES)
        except BlockingIOError:
            return
        except ConnectionError:
            data = b""
        self._received += data
        size = int.from_bytes(self._received[:4], "little")
        if not data:
            self._ended()
        elif size > self._max_bytes:
            self._kill(f"a message of {size} bytes")
        elif len(self._received) >= 4 + size > 4:
            message = bytes(self._received[5:])  # it sends one at a time
            kind, self._received = bytes(self._received[4:5]), bytearray()
            self._take(kind, message)

    def _take(self, kind: bytes, message: bytes) -> None:
        running = self._running
        if kind == b"?" and running is not None:
            self._send(running.answer(message))
            return
        self._timer.cancel()
        self._running, self._started, self._ready = None, True, kind == b"!"
        if running is not None:
            _settle(running, message)
        elif message:
            _log.warning(message.decode(errors="replace"))
        self._next()

    def _ended(self) -> None:
        """The process has ended."""
        assert self.process is not None and self.process.stderr is not None
        self._timer.cancel()
        self._loop.remove_reader(self._socket)
        self._loop.remove_writer(self._socket)
        self._socket.close()
        with self.process.stderr as errors:
            told = errors.read().decode(errors="replace").split("\n")[-2:-1]
        code = self.process.wait()
        why = self._failure or ": ".join(["the process has ended", *told]) + f" ({code})"
        # One that has not even started would not do so for the next request, either.
        failed = [self._running] if self._running is not None else []
        if not self._started:
            failed += self._waiting
            self._waiting.clear()
        self._forget_process()
        for run in failed:
            _settle(run, WorkerError(why))
        self._next()


def _settle(run: _Run, outcome: bytes | WorkerError) -> None:
    if run.result.done():  # who has asked has gone
        return
    if isinstance(outcome, WorkerError):
        run.result.set_exception(outcome)
    else:
        run.result.set_result(outcome)
