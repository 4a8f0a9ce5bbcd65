"""The history of every key of a run, according to the shadows.

A *position* is the number of log entries that have been applied so far in all groups, each counted
when the first replica applies it. The states of all keys at one position form a consistent cut. As
in ``commits``, a cross-group transaction takes effect in all groups at its last vote, although each
group installs its writes only later.
"""

import math
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from operator import attrgetter
from typing import Final

from jepsen_like.simulation.env.scheduler import Scheduler
from jepsen_like.simulation.invariants.commits import CommitTracker
from jepsen_like.simulation.invariants.shadow import AppliedEntry, Shadow, point_of
from raftcache.cache.keyspace.table import Entry

_POSITION: Final = attrgetter("position")


@dataclass(slots=True)
class KeyState:
    """The entry of a key from ``position`` until its next change."""

    entry: Entry | None
    """None if the key did not exist."""
    position: int = 0
    group: int = 0
    index: int = 0
    """Index of the log entry of ``group`` that wrote this state."""
    installed_at: float = math.inf
    """Simulated time at which that log entry was first applied, or infinity until then."""
    voted: bool = False
    """Whether the state took effect at a transaction's last vote, before it was installed."""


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
        self, scheduler: Scheduler, commits: CommitTracker, shadows: Sequence[Shadow]
    ) -> None:
        self._scheduler = scheduler
        self._commits = commits
        self._shadows = shadows
        self.states: dict[bytes, list[KeyState]] = {}
        """The states of each key that has ever existed. The first is the initial absence."""
        self.notifications: dict[bytes, list[Notification]] = {}
        """Each key's notifications of all event classes, since notifications were enabled."""
        self.changed_keys: list[bytes] = []
        """The key of each change, in order."""
        self.unix_ms = 0
        """The highest Unix time that any group has reached."""
        self._times: list[float] = []
        self._uninstalled: dict[bytes, tuple[int, Entry | None]] = {}
        """Committed cross-group writes that are not yet applied, as (group, entry) by key."""

    @property
    def position(self) -> int:
        return len(self._times)

    def position_at(self, time_s: float) -> int:
        """Return the position just before the simulated time ``time_s``."""
        return bisect_left(self._times, time_s)

    def group_of(self, key: bytes) -> int:
        """Return the group that owns ``key``. That is the parent until the child has adopted it."""
        point = point_of(key)
        arcs = ((each.machine.cache.arc, group) for group, each in enumerate(self._shadows))
        return max((each for each in arcs if each[0][0] <= point), default=(None, 0))[1]

    def time_ms(self, key: bytes) -> int:
        """Return the clock of the group of ``key`` as of the last log entry."""
        return self._shadows[self.group_of(key)].machine.time_ms

    def on_entry(self, applied: AppliedEntry) -> None:
        group = applied.group
        index = applied.log_index
        cache = applied.machine.cache
        self._times.append(self._scheduler.now)
        self.unix_ms = max(self.unix_ms, cache.time_ms + cache.clock_origin_ms)
        before, self._uninstalled = self._uninstalled, self._committed_writes()
        for key in (*applied.change, *(key for key, (x, _) in before.items() if x == group)):
            if key not in self._uninstalled:
                state = self._record(key, group, cache.table.find(key))
                if state.installed_at == math.inf:
                    state.index = index
                    state.installed_at = self._scheduler.now
        for key, (owner, entry) in self._uninstalled.items():
            state = self._record(key, owner, entry)
            state.voted |= state.position == self.position
        for event, key in applied.events:
            notification = Notification(event, group, index, applied.machine.settings.events)
            self.notifications.setdefault(key, []).append(notification)

    def _committed_writes(self) -> dict[bytes, tuple[int, Entry | None]]:
        return {
            key: (group, entry)
            for group, shadow in enumerate(self._shadows)
            for vote, transaction in shadow.machine.participant.prepared.items()
            for key, entry in transaction.changes
            if self._commits.is_committed(vote, key)
        }

    def _record(self, key: bytes, group: int, entry: Entry | None) -> KeyState:
        """Record ``entry`` if it is new, and return the key's current state."""
        if key not in self.states:
            self.states[key] = [KeyState(None, group=group, installed_at=0.0)]
        states = self.states[key]
        last = states[-1].entry
        if (last and last.version) != (entry and entry.version):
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

    def current(self, key: bytes) -> Entry | None:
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
            states = self.during(key, first, last)
            matching = 0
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
