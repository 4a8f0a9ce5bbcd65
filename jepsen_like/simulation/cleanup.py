"""Freeing of a finished run, so that one process can execute many."""

import gc
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import structlog
from greenlet import getcurrent, greenlet

from jepsen_like.simulation.cluster import trace_logs
from jepsen_like.simulation.env.process import Process
from raftcache.cache.engine.fiber import Fiber
from raftcache.native import core

MAX_COLLECTIONS: Final = 10
"""A collection frees nothing if it closes a suspended generator that resurrects the run."""


@contextmanager
def freed_on_exit() -> Iterator[None]:
    """Free the clusters that were created in the context and are no longer referenced.

    Until then, garbage collection is disabled, because its timing would depend on earlier runs.
    """
    _collect()
    gc.freeze()  # later collections and searches cover only this run's objects
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        _end_processes()
        _collect()
        if was_enabled:
            gc.enable()


def _end_processes() -> None:
    """Kill all processes, whose pending tasks and greenlets would keep the nodes alive."""
    previous_logging = trace_logs(None)
    for each in [x for x in gc.get_objects() if type(x) is Process]:
        each.scheduler.trace = None
        each.crash()
    # The garbage collector cannot free the stack of a suspended greenlet.
    for stack in [x for x in gc.get_objects() if type(x) in (Fiber, greenlet)]:
        if isinstance(stack, Fiber):
            stack.cancel()
            stack._enter()  # noqa: SLF001  # a dead process has no ticks
        elif stack and stack.parent is not None:
            stack.parent = getcurrent()
            stack.throw()
    structlog.configure(**previous_logging)


def _collect() -> None:
    for _ in range(MAX_COLLECTIONS):
        gc.collect()
        if not any(type(each) is Process for each in gc.get_objects()):
            break
    while core.free_dropped(1000):
        pass
