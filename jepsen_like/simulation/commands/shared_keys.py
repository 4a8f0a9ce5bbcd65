"""Checker that validates the replies of contending clients against the Raft log.

The simulator knows every committed state of the contended keys (see ``invariants.commits``), and
which state was current when each command was sent and completed. No search for a linearization
order is needed. Two conditions must hold:

- Each reply matches what ``shared_commands`` returns for *one* of the states between request and
  reply. Running the command on that state must leave it unchanged or produce the next state.
- Each state change is caused by a distinct command.

Concurrent commands, such as scripts, may be applied in sequence within one log entry. A command
with an unknown outcome may have caused any later change, or none. The keys never expire and are
never evicted.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final

from jepsen_like.simulation.commands.shared_commands import Entry, State
from jepsen_like.simulation.invariants.shadow import Change

MAX_CALLS_PER_ENTRY: Final = 4
"""One call for each of the 3 clients, plus an earlier one whose outcome is unknown."""


@dataclass(slots=True, eq=False)
class RecordedCall:
    """A client's command or transaction (a *call*), either completed or with an unknown outcome."""

    description: str
    """Description of the command and its reply, for reports."""
    outcomes: Callable[[State], Iterable[State]]
    """Replays the call on a state, and returns the next states that match the reply."""
    first: int
    """Index in ``SharedKeys.states`` of the committed state when the request was sent."""
    last: int | None
    """The same index when the reply arrived, or None if the outcome is unknown."""
    times: tuple[float, float]
    """Times of the request and the reply. The latter is infinite if the outcome is unknown."""

    def overlaps(self, other: RecordedCall) -> bool:
        """Return whether ``other`` is a different, concurrent call."""
        overlap = self.times[0] <= other.times[1] and other.times[0] <= self.times[1]
        return overlap and other is not self

    def spans(self, before: int, after: int) -> bool:
        """Return whether the call was in flight in all states from ``before`` through ``after``."""
        return self.first <= before and (self.last is None or after <= self.last)


class SharedKeys:
    """The committed states of the initially missing keys ``names``, and the calls on them."""

    def __init__(self, names: Sequence[bytes]) -> None:
        self.names = names
        self.states: list[State] = [dict.fromkeys(names, Entry(version=0))]
        self.calls: list[RecordedCall] = []

    @property
    def current_index(self) -> int:
        return len(self.states) - 1

    def on_change(self, change: Change) -> None:
        """Record a new state if ``change`` affects one of the keys."""
        relevant = {key: entry for key, entry in change.items() if key in self.names}
        if not relevant:
            return
        state = self.states[-1].copy()
        for key, entry in relevant.items():
            if entry is not None:
                state[key] = Entry(entry.value, bool(entry.deadline), entry.version)
            elif state[key].value is not None:
                state[key] = Entry(version=len(self.states))
        self.states.append(state)

    def find_violation(self) -> str | None:
        """Describe the first violation, or return None. All calls must have finished."""
        explanations: set[frozenset[RecordedCall]] = {frozenset()}
        """For each attribution of the changes so far, the calls in flight that it has used up."""
        for index in range(len(self.states)):
            for call in self.calls:
                if call.last == index:
                    consuming = {explanation for explanation in explanations if call in explanation}
                    if consuming != explanations and not self._changes_nothing(call):
                        explanations = consuming
                    if not explanations:
                        return (
                            "the reply is not possible in any state between request and reply:"
                            f" {call.description}; states: {self._describe(call.first, index)}"
                        )
                    explanations = {explanation - {call} for explanation in explanations}
            if index < self.current_index:
                causes = list(self._causes(self.calls, index, index + 1))
                explanations = {
                    explanation | cause
                    for explanation in explanations
                    for cause in causes
                    if explanation.isdisjoint(cause)
                }
                if not explanations:
                    return (
                        "no in-flight command could have caused the committed change"
                        f" {self._describe(index, index + 1)}"
                    )
        return None

    def _changes_nothing(self, call: RecordedCall) -> bool:
        """Return whether ``call`` may have changed nothing, or been reverted in its log entry."""
        assert call.last is not None
        indexes = range(call.first, call.last + 1)
        read_only = (
            _visible(after) == _visible(self.states[index])
            for index in indexes
            for after in call.outcomes(self.states[index])
        )
        concurrent = [call, *filter(call.overlaps, self.calls)]
        reverted = (
            call in cause for index in indexes for cause in self._causes(concurrent, index, index)
        )
        return any(read_only) or any(reverted)

    def _causes(
        self, candidates: list[RecordedCall], before: int, after: int
    ) -> Iterator[frozenset[RecordedCall]]:
        """Yield the subsets that, in some order, turn state ``before`` into state ``after``."""
        goal = _visible(self.states[after])

        def chains(
            state: State, used: set[RecordedCall], calls: list[RecordedCall]
        ) -> Iterator[frozenset[RecordedCall]]:
            for call in calls:
                others = (
                    list(filter(call.overlaps, calls))
                    if len(used) + 1 < MAX_CALLS_PER_ENTRY
                    else []
                )
                for successor in call.outcomes(state):
                    if _visible(successor) == goal:
                        yield frozenset((*used, call))
                    yield from chains(successor, {*used, call}, others)

        return chains(self.states[before], set(), [x for x in candidates if x.spans(before, after)])

    def _describe(self, first: int, last: int) -> str:
        """Describe the states from ``first`` through ``last``, and the calls in flight."""
        states = " -> ".join(f"{_visible(each)!r:.300}" for each in self.states[first : last + 1])
        calls = [each for each in self.calls if each.spans(last, first) and each.last != each.first]
        return f"{states}; commands in flight: {'; '.join(call.description for call in calls)}"


def _visible(state: State) -> dict[bytes, tuple[bytes, bool]]:
    """Return each existing key's value and whether it has a TTL."""
    return {key: (x.value, x.has_ttl) for key, x in state.items() if x.value is not None}
