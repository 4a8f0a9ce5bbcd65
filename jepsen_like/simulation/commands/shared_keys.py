"""``SharedKeys``: judges the replies of clients that use the same few keys, by the log.

The simulator knows each state that the keys had (``commits``), and in which of them a command was
sent and answered. So there is no order to search for. Two things have to hold:

- A command gets the reply that the model gives in *one* of the states between request and reply,
  and what the model then makes of that state is the same state, or the next one.
- Each change is that of a command of its own.

Commands that are under way at the same time may share an entry of the log, one after the other, as
scripts do. One whose outcome is unknown may have made any later change, or none. Keys do not
expire, and are not evicted.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from jepsen_like.simulation.commands.redis_world import Entry, Expiry, Place, World
from jepsen_like.simulation.env.process import EPOCH
from jepsen_like.simulation.invariants.commits import Change
from raftcache.cache.databases import database_of, name_of

FAR_AWAY: Final = Expiry(EPOCH + 100_000, math.inf, EPOCH)
"""Some time after the end of the run."""
MOST_TOGETHER: Final = 4
"""Calls that share an entry of the log: one of each client, and one that has been given up."""
OWN_VERSIONS: Final = 2**60
"""The model counts its changes from here, and the log never gets so far."""


@dataclass(slots=True, eq=False)
class Call:
    """A command, or a transaction, that was not refused."""

    told: str
    """The command and its reply in words."""
    outcomes: Callable[[World], Iterable[World]]
    """What the model makes of a state, if it gives the same reply there."""
    first: int
    """The state in which it was sent, as a place in ``SharedKeys.states``."""
    last: int | None
    """The state in which it was answered; ``None``: its outcome is unknown."""
    times: tuple[float, float]
    """The seconds at which it was sent, and by which it was answered."""

    def meets(self, other: Call) -> bool:
        """Whether another call was under way at the same time."""
        overlap = self.times[0] <= other.times[1] and other.times[0] <= self.times[1]
        return overlap and other is not self

    def spans(self, before: int, after: int) -> bool:
        """Whether it was sent by the state ``before``, and not answered until ``after``."""
        return self.first <= before and (self.last is None or after <= self.last)


class SharedKeys:
    """The keys of all databases with these ``names``, which do not exist yet."""

    def __init__(self, names: Sequence[bytes]) -> None:
        self.names = names
        self.states = [World()]
        self.states[0].version = OWN_VERSIONS
        self.calls: list[Call] = []

    @property
    def now(self) -> int:
        """The place of the present state."""
        return len(self.states) - 1

    def on_change(self, change: Change) -> None:
        """Some keys have changed, perhaps these."""
        ours = {key: entry for key, entry in change.items() if name_of(key) in self.names}
        if not ours:
            return
        world = self.states[-1].copy()
        for key, entry in ours.items():
            with world.selected(database_of(key)):
                world.remove(name_of(key))
                if entry is not None:
                    expiry = FAR_AWAY._replace(date_ms=entry.date) if entry.deadline else None
                    world.keys[name_of(key)] = Entry(
                        entry.value, entry.version, expiry, entry.flags
                    )
        self.states.append(world)

    def problem(self) -> str | None:
        """The first thing that is wrong, in words. For the time when all calls have ended."""
        ways: set[frozenset[Call]] = {frozenset()}
        """For each way to explain the changes so far, the open calls that it has used."""
        for place in range(len(self.states)):
            for call in self.calls:
                if call.last == place:
                    using = {way for way in ways if call in way}
                    if using != ways and not self._changes_nothing(call):
                        ways = using
                    if not ways:
                        return f"{call.told}, with {self._told(call.first, place)}"
                    ways = {way - {call} for way in ways}
            if place < self.now:
                causes = list(self._causes(self.calls, place, place + 1))
                ways = {way | cause for way in ways for cause in causes if way.isdisjoint(cause)}
                if not ways:
                    return f"no command has made {self._told(place, place + 1)}"
        return None

    def _changes_nothing(self, call: Call) -> bool:
        """Whether an answered call is right without a change of its own."""
        assert call.last is not None
        places = range(call.first, call.last + 1)
        alone = (
            _visible(after) == _visible(self.states[place])
            for place in places
            for after in call.outcomes(self.states[place])
        )
        near = [call, *filter(call.meets, self.calls)]
        undone = (call in cause for place in places for cause in self._causes(near, place, place))
        return any(alone) or any(undone)

    def _causes(self, among: list[Call], before: int, after: int) -> Iterator[frozenset[Call]]:
        """All sets of these calls that lead from one state to the other."""
        goal = _visible(self.states[after])

        def chains(world: World, used: set[Call], calls: list[Call]) -> Iterator[frozenset[Call]]:
            for call in calls:
                others = list(filter(call.meets, calls)) if len(used) + 1 < MOST_TOGETHER else []
                for then in call.outcomes(world):
                    if _visible(then) == goal:
                        yield frozenset((*used, call))
                    yield from chains(then, {*used, call}, others)

        return chains(self.states[before], set(), [x for x in among if x.spans(before, after)])

    def _told(self, first: int, last: int) -> str:
        """These states in words, and the calls under way."""
        states = " -> ".join(f"{_visible(each)!r:.300}" for each in self.states[first : last + 1])
        calls = [each for each in self.calls if each.spans(last, first) and each.last != each.first]
        return f"{states}; under way: {'; '.join(call.told for call in calls)}"


def _visible(world: World) -> dict[Place, tuple[bytes, bool]]:
    """The value of each key, and whether it has a time to live."""
    return {
        (number, key): (entry.value, entry.expiry is not None)
        for number, keys in world.databases.items()
        for key, entry in keys.items()
    }
