"""Drafts on the entries of a bare machine."""

from __future__ import annotations

from collections.abc import Sequence

from raftcache.cache import Machine
from raftcache.cache.engine.draft import Copy, Draft


class Entries:
    """A ``Source``. ``apart``: each key is in a group of its own."""

    def __init__(self, machine: Machine, *, apart: bool) -> None:
        self._machine, self._apart = machine, apart

    def copy(self, key: bytes) -> Copy:
        entry = self._machine.cache.table.get(key)
        return Copy.of(self._machine.read(key), None if entry is None else entry.value)

    def in_one_group(self, keys: Sequence[bytes]) -> bool:
        return not self._apart


def draft_on(machine: Machine, now_ms: int, *, apart: bool = False) -> Draft:
    return Draft(Entries(machine, apart=apart), now_ms)
