"""A worker that runs untrusted work in a child process.

The child communicates over a socket on descriptor 0. Each message has a 4-byte length prefix. The
node sends a request. The child may send queries (``?``), to each of which the node replies, and
finishes with a result (``!``, or ``.`` if it also exits). If the child exits without a result, or
is killed, the next request starts a new process. An idle child is killed to free its memory.
"""

import asyncio
import contextlib
import select
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from typing import Final, Protocol

import structlog

from raftcache.runtime.process import child_environment

START_TIMEOUT_S: Final = 10.0
IDLE_TIMEOUT_S: Final = 30.0
POLL_TIMEOUT_MS: Final = 1
"""Maximum time for which the event loop blocks on the child's next message."""
MAX_BLOCKING_S: Final = 0.002
"""Maximum time spent on the chunks of a message before yielding to the event loop."""
_CHUNK_BYTES: Final = 256 * 1024

_log = structlog.get_logger("raftcache.worker")


class WorkerError(Exception):
    """The child process failed to produce a result."""


class WorkerTimeoutError(WorkerError):
    """The child process was killed because it sent no message for too long during a request."""


MessageHandler = Callable[[bytes | WorkerError], object]
"""Receives a request's queries, then its result or failure. The kind byte is included."""


class Worker(Protocol):
    """A separate program that executes one request at a time."""

    def start(self, request: bytes, on_message: MessageHandler) -> None:
        """Send a request. The previous one must have ended or been canceled."""
        ...

    def reply(self, message: bytes) -> None:
        """Reply to the latest query. Do nothing if the request has failed in the meantime."""
        ...

    def poll(self) -> None:
        """Block briefly for the next message, which is cheaper than a tick for each query."""
        ...

    def cancel(self) -> None:
        """Stop the current request, if there is one. Its handler is not called again."""
        ...


class ProcessWorker:
    """A ``Worker`` whose child process is started on first use (see ``Runtime.worker``)."""

    def __init__(
        self, program: str, arguments: Sequence[str], max_s: float, max_bytes: int
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self._command = (sys.executable, "-I", program, *arguments)
        self._max_s = max_s
        self._max_bytes = max_bytes
        self._request: bytes | None = None
        """The current request while it waits for the child process to become ready, otherwise None.
        """
        self._on_message: MessageHandler | None = None
        """The handler of the current request, or None if there is no request."""
        self._buffer = memoryview(bytearray(_CHUNK_BYTES))
        """Receive buffer. ``recv`` would allocate and shrink one, which fragments the heap."""
        self._idle_since = 0.0
        self._reset()

    def _reset(self) -> None:
        self.process: subprocess.Popen[bytes] | None = None
        self._started = self._ready = False
        """Whether the child has reported its startup, and whether it is waiting for a request."""
        self._received = bytearray()
        self._unsent = memoryview(b"")
        self._failure: WorkerError | None = None
        """The reason why the child was killed."""
        self._deadline: float | None = None
        """Monotonic time by which the child must send a message, or None if none is expected."""
        self._timer: asyncio.TimerHandle | None = None

    def start(self, request: bytes, on_message: MessageHandler) -> None:
        assert self._on_message is None
        self._request = request
        self._on_message = on_message
        self._dispatch()

    def reply(self, message: bytes) -> None:
        if self._on_message is not None:
            self._send(message)

    def poll(self) -> None:
        deadline = time.monotonic() + MAX_BLOCKING_S
        while self._deadline is not None and not self._unsent and time.monotonic() < deadline:
            if not self._poll.poll(POLL_TIMEOUT_MS):
                break
            self._read_some()

    def cancel(self) -> None:
        if self._on_message is not None and self._request is None:
            self._kill("the request was canceled")
        self._request = self._on_message = None

    def close(self) -> None:
        """Kill the child process and fail the current request."""
        if self.process is not None:
            self._kill("the node is shutting down")
            self._started = False
            self._on_exit()

    def _dispatch(self) -> None:
        """Send the pending request if the child is ready, starting the child if necessary."""
        if self._request is None:
            return
        if self.process is None:
            try:
                self._start()
            except OSError as error:
                self._finish(WorkerError(f"cannot start the worker process: {error}"))
        elif self._ready:
            request = self._request
            self._request = None
            self._ready = False
            self._send(request)

    def _finish(self, outcome: bytes | WorkerError) -> None:
        on_message = self._on_message
        self._on_message = None
        self._request = None
        if on_message is not None:
            on_message(outcome)

    def _start(self) -> None:
        self._socket, other = socket.socketpair()
        self._socket.setblocking(False)
        # systemd and terminals send these signals to all of a node's processes, but the node still
        # needs the worker while it shuts down. The child inherits the blocked mask.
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
        self._expect_message(START_TIMEOUT_S)

    def _expect_message(self, timeout_s: float) -> None:
        """Kill the child unless it sends a message within ``timeout_s`` seconds."""
        self._deadline = time.monotonic() + timeout_s
        if self._timer is None:  # one timer serves many messages
            self._timer = self._loop.call_later(min(timeout_s, 1.0), self._check_deadline)

    def _check_deadline(self) -> None:
        self._timer = None
        if self._deadline is None:
            self._check_idle()
            return
        remaining_s = self._deadline - time.monotonic()
        if remaining_s > 0:
            self._expect_message(remaining_s)
        else:
            timeout_s = self._max_s if self._started else START_TIMEOUT_S
            kind = WorkerTimeoutError if self._started else WorkerError
            self._kill(f"the worker process did not respond within {timeout_s:g} s", kind)

    def _check_idle(self) -> None:
        if self._ready and time.monotonic() >= self._idle_since + IDLE_TIMEOUT_S:
            self._kill("the worker was idle")
        else:
            self._timer = self._loop.call_later(1.0, self._check_deadline)

    def _kill(self, reason: str, kind: type[WorkerError] = WorkerError) -> None:
        """Kill the child process. ``_read`` detects the exit."""
        assert self.process is not None
        self._failure = kind(reason)
        self._ready = False
        self._deadline = None
        self.process.kill()

    def _send(self, message: bytes) -> None:
        """Send a message. The child must have replied to the previous one."""
        self._expect_message(self._max_s)
        self._unsent = memoryview(message)
        with contextlib.suppress(BlockingIOError, ConnectionError):  # _read handles an exit
            # The child has read the previous message, so at least the length is sent.
            sent = self._socket.sendmsg((len(message).to_bytes(4, "little"), message))
            self._unsent = self._unsent[sent - 4 :]
        if self._unsent:
            self._loop.add_writer(self._socket, self._write_rest)

    def _write_rest(self) -> None:
        with contextlib.suppress(BlockingIOError, ConnectionError):
            self._unsent = self._unsent[self._socket.send(self._unsent) :]
        if not self._unsent:
            self._loop.remove_writer(self._socket)

    def _read(self) -> None:
        self._read_some()
        self.poll()

    def _read_some(self) -> None:
        try:
            count = self._socket.recv_into(self._buffer)
        except BlockingIOError:
            return
        except ConnectionError:
            count = 0
        self._received += self._buffer[:count]
        size = int.from_bytes(self._received[:4], "little")
        if not count:
            self._on_exit()
        elif self._failure:
            self._received.clear()
        elif size > self._max_bytes:
            self._kill(f"the worker sent an oversized message ({size} bytes)")
        elif len(self._received) >= 4 + size > 4:
            message = bytes(memoryview(self._received)[4:])  # only one message is in flight
            self._received = bytearray()
            self._handle_message(message)

    def _handle_message(self, message: bytes) -> None:
        expected = self._deadline is not None
        self._deadline = None
        self._idle_since = time.monotonic()
        if not expected:
            self._kill("the worker sent an unexpected message")
        elif not self._started:
            self._started = self._ready = True
            if message[1:]:
                _log.warning(message[1:].decode(errors="replace"))
            self._dispatch()
        elif message.startswith(b"?") and self._on_message is not None:
            self._on_message(message)
        else:
            self._ready = message.startswith(b"!")
            self._finish(message)

    def _on_exit(self) -> None:
        """Clean up after the child has exited, and fail the request that it was running."""
        assert self.process is not None and self.process.stderr is not None
        if self._timer is not None:
            self._timer.cancel()
        self._loop.remove_reader(self._socket)
        self._loop.remove_writer(self._socket)
        self._socket.close()
        with self.process.stderr as errors:
            last_line = errors.read().decode(errors="replace").split("\n")[-2:-1]
        code = self.process.wait()
        failure = self._failure or WorkerError(
            ": ".join(["the worker process exited", *last_line]) + f" ({code})"
        )
        # A request that has not been sent goes to the next child, unless this one failed to start.
        failed = self._request is None or not self._started
        self._reset()
        if failed:
            self._finish(failure)
        else:
            self._dispatch()
