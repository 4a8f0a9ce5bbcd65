"""A user-supplied program (``--command``) that runs against the cluster during faults."""

import asyncio
import contextlib
import os
import signal
import subprocess
from collections.abc import Callable, Mapping
from typing import Final

from jepsen_like.live.verdict.outcome import ProgramExit
from raftcache.tools.http_client import configured_password

STOP_TIMEOUT_S: Final = 10.0
"""Time allowed for the program to exit after it has been signaled."""
POLL_INTERVAL_S: Final = 0.02


def redacted(command: str) -> str:
    """Return ``command`` without the cluster's password, for output and reports."""
    password = configured_password()
    return command.replace(password, "***") if password else command


class UserProgram:
    """The ``--command`` program, in its own process group and with inherited output.

    A watchdog kills that group when its pipe closes, in ``stop`` or when this process exits.
    """

    def __init__(self, command: str, environment: Mapping[str, str]) -> None:
        self._command = redacted(command)
        self._process = subprocess.Popen(
            # Delay the command until the guard is running.
            ["/bin/sh", "-c", 'read _ && exec /bin/sh -c "$0" </dev/null', command],
            env=os.environ | environment,
            stdin=subprocess.PIPE,
            process_group=0,
        )
        kill = f"read _; kill -s KILL -- -{self._process.pid} 2>/dev/null"
        self._guard = subprocess.Popen(
            ["/bin/sh", "-c", kill], stdin=subprocess.PIPE, process_group=0
        )
        assert self._process.stdin is not None
        with self._process.stdin as gate:
            gate.write(b"\n")

    async def wait(self) -> None:
        while self._process.poll() is None:  # noqa: ASYNC110  (no event signals the child's exit)
            await asyncio.sleep(POLL_INTERVAL_S)

    async def stop(self, signum: signal.Signals, clock: Callable[[], float]) -> ProgramExit:
        """Send ``signum``, wait for the program to exit, and then kill its process group."""
        stopped = self._process.poll() is None
        if stopped:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self._process.pid, signum)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(STOP_TIMEOUT_S):
                    await self.wait()
        at_s = clock()
        self._guard.communicate()
        code = self._process.wait()
        return ProgramExit(
            command=self._command,
            status=128 - code if code < 0 else code,
            at_s=at_s,
            stopped_by=signum if stopped else None,
        )
