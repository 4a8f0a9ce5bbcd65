"""Checks that every write is applied at most as often as clients asked for it, and never after a
node has said that it was not.

A client notices this only if the difference can be seen in its history: a write of the value that a
key has already, or one that another write covers, cannot. Here all writes count. Equal ones are
counted together.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Any

from jepsen_like.simulation.env.scheduler import Scheduler
from raftcache.cache.ops import REFUSED, Export, Get, Once, Query, Result, Status


class AtMostOnce:
    """Counts the writes of a cluster."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._asked: Counter[Any] = Counter()
        self._refused: Counter[Any] = Counter()
        """Writes that were surely not applied, as their clients were told."""
        self._applied: Counter[Any] = Counter()

    def asked(self, ops: Sequence[Any]) -> None:
        """A node has got these operations from a client."""
        self._asked.update(ops)

    def told(self, ops: Sequence[Any], results: Sequence[Result]) -> None:
        """A client gets the results of its operations."""
        for op, result in zip(ops, results, strict=False):
            if result.status in REFUSED:
                self._refused[op] += 1
                self._check(op)

    def applied(self, op: Any, result: Result) -> None:
        """An entry of the log with this operation was applied."""
        if result.status is not Status.LOCKED:
            self._applied[op] += 1
            self._check(op)

    def _check(self, op: Any) -> None:
        asked, refused, applied = self._asked[op], self._refused[op], self._applied[op]
        allowed = asked - refused
        if type(op) in (Get, Query, Export) or (type(op) is Once and allowed):
            return  # nodes repeat these by themselves
        if asked and applied > allowed:
            self._scheduler.violation(
                "a write was applied too often",
                f"{op}: asked {asked} times, refused {refused} times, applied {applied} times",
            )
