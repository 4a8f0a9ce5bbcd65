"""Runs ``raftcache ARGUMENT...``, and appends ``Sample`` lines to the file in the first argument.

A *stall* is the CPU time of the event loop's thread between two ticks of a timer. It overstates the
longest iteration by up to ``TICK_S``, and excludes the time that other processes take.
"""

import asyncio
import json
import runpy
import signal
import sys
import time
import traceback
from itertools import islice
from pathlib import Path
from types import FrameType
from typing import Final, NamedTuple, TextIO

from raftcache.node import Node

TICK_S: Final = 0.01
SAMPLE_S: Final = 0.1
LOCATE_AFTER_S: Final = 0.04


class Sample(NamedTuple):
    stall_s: float
    """The longest since the previous sample."""
    location: str
    """The innermost functions after ``LOCATE_AFTER_S`` of that stall."""
    resident_bytes: int
    """The peak since the previous sample."""
    votes: bool
    """Whether no replica waits for its restart check."""


class _Probe:
    def __init__(self, node: Node, output: TextIO) -> None:
        self._node = node
        self._output = output
        self._location = ""
        self._longest = (0.0, "")
        self._ticked_at = time.thread_time()
        self._sampled_at = 0.0
        signal.signal(signal.SIGPROF, self._locate)
        signal.siginterrupt(signal.SIGPROF, False)

    def _locate(self, _signum: int, frame: FrameType | None) -> None:
        frames = islice(traceback.walk_stack(frame), 4)
        self._location = " < ".join(each.f_code.co_qualname for each, _ in frames)

    def tick(self) -> None:
        self._longest = max(self._longest, (time.thread_time() - self._ticked_at, self._location))
        if time.monotonic() - self._sampled_at >= SAMPLE_S:
            groups = [each.raft for each in self._node.replicas.values()]
            sample = Sample(
                *self._longest,
                proc_bytes("self/status", "VmHWM"),
                not any(each.restart_check.waiting for each in groups),
            )
            Path("/proc/self/clear_refs").write_text("5")  # resets VmHWM
            print(json.dumps(sample), file=self._output, flush=True)
            self._longest = (0.0, "")
            self._sampled_at = time.monotonic()
        signal.setitimer(signal.ITIMER_PROF, LOCATE_AFTER_S)
        self._location = ""
        self._ticked_at = time.thread_time()
        asyncio.get_running_loop().call_later(TICK_S, self.tick)


def proc_bytes(file: str, field: str) -> int:
    return 1024 * int(Path("/proc", file).read_text().partition(f"{field}:")[2].split()[0])


def _main(output: TextIO) -> None:
    start = Node.start

    async def start_probed(self: Node) -> None:
        await start(self)
        _Probe(self, output).tick()

    Node.start = start_probed  # type: ignore[method-assign]
    try:
        runpy.run_module("raftcache", run_name="__main__")
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)


if __name__ == "__main__":
    with open(sys.argv.pop(1), "a", encoding="utf-8") as samples:
        _main(samples)
