"""The history of every key of a run, according to the reference models.

A *position* is the number of log entries that have been applied so far in all groups, each counted
when the first replica applies it. The states of all keys at one position form a consistent cut. As
in ``commits``, a cross-group transaction takes effect in all groups at its last vote, although each
group installs its writes only later.
"""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import Final

from jepsen_like.reference import ReferenceEntry, ReferenceModel
from jepsen_like.reference.model import Cause, Step, point_of
from jepsen_like.simulation.env.scheduler import Scheduler
from jepsen_like.simulation.invariants.commits import CommitTracker
from raftcache.config.limits import MAX_GROUPS

_LAPSES: Final = (Cause.EXPIRATION, Cause.EVICTION, Cause.FLUSH)
_POSITION: Final = attrgetter("position")


@dataclass(slots=True)
class KeyState:
    """The entry of a key from ``position`` until its next change."""

    entry: ReferenceEntry | None
    """None if the key did not exist."""
    position: int = 0
    group: int = 0
    index: int = 0
    """Index of the log entry of ``group`` that wrote this state."""
    installed_at: float = math.inf
    """Simulated time at which that log entry was first applied, or infinity until then."""
    voted: bool = False
    """Whether the state took effect at a transaction's last vote, before it was installed."""
    lapsed: bool = False
    """Whether this state's log entry expired, evicted or flushed the key."""


@dataclass(frozen=True, slots=True)
class Notification:
    """A keyspace notification of the log entry at ``index`` of ``group``."""

    event: str
    group: int
    index: int
    flags: str
    """The ``notify_keyspace_events`` setting after the log entry."""


class Timeline:
    """The states and keyspace notifications of all keys. Call ``on_entry`` for each log entry."""

    def __init__(
        self, scheduler: Scheduler, commits: CommitTracker, models: Sequence[ReferenceModel]
    ) -> None:
        self._scheduler, self._commits, self._models = scheduler, commits, models
        self.states: dict[bytes, list[KeyState]] = {}
        """The states of each key that has ever existed. The first is the initial absence."""
        self.notifications: dict[bytes, list[Notification]] = {}
        """Each key's notifications of all event classes, since notifications were enabled."""
        self.changed_keys: list[bytes] = []
        """The key of each change, in order."""
        self.unix_ms = 0
        """The highest Unix time that any group has reached."""
        self._times: list[float] = []
        self._uninstalled: dict[bytes, tuple[int, ReferenceEntry | None]] = {}
        """Committed cross-group writes that are not yet applied, as (group, entry) by key."""
        self._flags = [""] * MAX_GROUPS
        self._steps: list[list[Step] | None] = [None] * MAX_GROUPS

    @property
    def position(self) -> int:
        return len(self._times)

    def position_at(self, time_s: float) -> int:
        """Return the position just before the simulated time ``time_s``."""
        return bisect_left(self._times, time_s)

    def group_of(self, key: bytes) -> int:
        """Return the group that owns ``key``. That is the parent until the child has adopted it."""
        point = point_of(key)
        arcs = ((model.arc, group) for group, model in enumerate(self._models))
        return max((each for each in arcs if each[0][0] <= point), default=(None, 0))[1]

    def time_ms(self, key: bytes) -> int:
        """Return the clock of the group of ``key`` as of the last log entry."""
        return self._models[self.group_of(key)].time_ms

    def on_entry(self, group: int, index: int, model: ReferenceModel) -> None:
        """Record the effects of the log entry that ``model`` has just applied."""
        if model.steps is self._steps[group]:
            return  # the model has skipped the entry
        self._steps[group] = model.steps
        self._times.append(self._scheduler.now)
        self.unix_ms = max(self.unix_ms, model.time_ms + model.epoch_ms)
        before, self._uninstalled = self._uninstalled, self._committed_writes()
        lapsed = {key for step in model.steps if step.cause in _LAPSES for key in step.entries}
        for key in (*model.changed, *(key for key, (x, _) in before.items() if x == group)):
            if key not in self._uninstalled:
                state = self._record(key, group, model.entries.get(key))
                if state.installed_at == math.inf:
                    state.index, state.installed_at = index, self._scheduler.now
                    state.lapsed = key in lapsed
        for key, (owner, entry) in self._uninstalled.items():
            state = self._record(key, owner, entry)
            state.voted |= state.position == self.position
        earlier_flags, flags = self._flags[group], model.settings.events
        self._flags[group] = flags
        for step in model.steps if {"K", "E"} & {*earlier_flags} else ():
            for event, key in step.events:
                notification = Notification(event, group, index, flags)
                self.notifications.setdefault(key, []).append(notification)

    def _committed_writes(self) -> dict[bytes, tuple[int, ReferenceEntry | None]]:
        return {
            key: (group, entry)
            for group, model in enumerate(self._models)
            for vote, transaction in model.prepared.items()
            if not transaction.committed and self._commits.is_unanimous(vote)
            for key, entry in transaction.writes.items()
        }

    def _record(self, key: bytes, group: int, entry: ReferenceEntry | None) -> KeyState:
        """Record ``entry`` if it is new, and return the key's current state."""
        if key not in self.states:
            self.states[key] = [KeyState(None, group=group, installed_at=0.0)]
        states = self.states[key]
        if states[-1].entry is not entry:
            states.append(KeyState(entry, self.position, group))
            self.changed_keys.append(key)
        return states[-1]

    def during(self, key: bytes, first: int, last: int) -> list[KeyState]:
        """Return the states that ``key`` had at the positions ``first`` to ``last``, inclusive."""
        states = self.states.get(key) or [KeyState(None, installed_at=0.0)]
        start, end = (bisect_right(states, each, key=_POSITION) for each in (first, last))
        return states[start - 1 : end]

    def strings(self, key: bytes, first: int, last: int) -> list[bytes | None]:
        """Return the value of each state in ``during``, or None unless it is a string."""
        values = (state.entry and state.entry.value for state in self.during(key, first, last))
        return [value if type(value) is bytes else None for value in values]

    def current(self, key: bytes) -> ReferenceEntry | None:
        """Return the committed entry of ``key``, or None if the key does not exist."""
        return self.states[key][-1].entry if key in self.states else None

    def find_conflict(
        self,
        keys: Iterable[bytes],
        matches: Callable[[bytes, KeyState], bool],
        first: int,
        last: int,
    ) -> bytes | None:
        """Return None if all ``keys`` match at one position, or else a key that rules this out."""
        possible = (1 << (last - first + 1)) - 1  # one bit per position
        for key in keys:
            states, matching = self.during(key, first, last), 0
            starts = [max(0, state.position - first) for state in states]
            for state, start, end in zip(
                states, starts, [*starts[1:], last - first + 1], strict=True
            ):
                if matches(key, state):
                    matching |= (1 << end) - (1 << start)
            possible &= matching
            if not possible:
                return key
        return None

    def describe(self, key: bytes, first: int, last: int) -> str:
        """Describe the states of ``key`` at the positions ``first`` to ``last``, for a report."""
        return " -> ".join(
            f"{state.entry!r:.200} (group {state.group}, entry {state.index})"
            for state in self.during(key, first, last)
        )
