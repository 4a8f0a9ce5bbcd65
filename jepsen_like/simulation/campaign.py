"""Execution of many seeds, each in its own process.

A seed therefore cannot affect a later one, and an exception, a crash or an infinite loop fails only
that seed.
"""

import multiprocessing
import signal
import traceback
from collections.abc import Callable, Generator, Iterable
from dataclasses import replace
from itertools import islice
from multiprocessing.connection import Connection, wait
from typing import Final

from jepsen_like.simulation.options import Options
from jepsen_like.simulation.run import RunResult, run
from raftcache.testing.launcher import kill_on_parent_exit

MAX_CPU_S: Final = 600.0
"""CPU time after which a seed is killed, per minute of faults. A seed takes about 1% of this."""


def run_seeds(seeds: Iterable[tuple[int, Options]], jobs: int) -> Generator[RunResult]:
    """Run up to ``jobs`` seeds at a time, and yield each result without its history."""
    waiting = iter(seeds)
    running = list[_SeedProcess]()
    try:
        while True:
            running.extend(_SeedProcess(*each) for each in islice(waiting, jobs - len(running)))
            if not running:
                return
            ready = wait([each.reader for each in running])
            finished = next(each for each in running if each.reader in ready)
            result = finished.result()
            running.remove(finished)
            finished.close()
            yield result
    finally:
        for each in running:
            each.close()


class _SeedProcess:
    def __init__(self, seed: int, options: Options) -> None:
        self._seed = seed
        self._options = options
        context = multiprocessing.get_context("fork")
        self.reader, writer = context.Pipe(duplex=False)
        arguments = writer, kill_on_parent_exit()
        self._process = context.Process(target=self._run, args=arguments, daemon=True)
        # Ctrl-C signals the whole process group. The child inherits a mask that blocks it.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
        try:
            with writer:
                self._process.start()
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def _run(self, writer: Connection, prepare: Callable[[], None]) -> None:
        prepare()
        signal.setitimer(signal.ITIMER_PROF, MAX_CPU_S * max(1.0, self._options.seconds / 60))
        try:
            writer.send(replace(run(self._seed, self._options), history=[]))
        except Exception as error:
            frame = traceback.extract_tb(error.__traceback__)[-1]
            writer.send(self._crash(f"{error!r:.300} ({frame.filename}:{frame.lineno})"))

    def result(self) -> RunResult:
        try:
            result: RunResult = self.reader.recv()
        except EOFError, OSError:
            self._process.join()
            if (status := self._process.exitcode or 0) == -signal.SIGPROF:
                return self._crash("the run exceeded its limit on CPU time")
            cause = signal.Signals(-status).name if status < 0 else f"status {status}"
            return self._crash(f"the process ended with {cause}")
        return result

    def _crash(self, details: str) -> RunResult:
        return RunResult(self._seed, [], crash=details)

    def close(self) -> None:
        self._process.kill()
        self._process.join()
        self.reader.close()
