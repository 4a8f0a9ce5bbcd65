"""Linearizability checker based on the algorithm of Wing and Gong, with Lowe's improvements.

**Search.** Operations are linearized one at a time, depth first, with backtracking. A configuration
is the set of linearized operations plus the model state. An operation may be linearized next if it
started no later than the earliest end of all remaining operations. An operation that starts exactly
when another one ends is concurrent with it, because clocks have finite resolution and equal
timestamps do not establish an order. This can hide a violation but cannot cause a false positive.
Operations with equal start times are also concurrent, so their order in the file is irrelevant.

**Pipelines.** An operation follows the successful operations that precede it in its pipeline. An
earlier operation with an unknown outcome may be linearized later.

**Memoization (Lowe).** No configuration is visited twice. Successful operations are stored as the
length of the linearized prefix plus a bit mask for later operations, so a configuration stays small
however long the history is.

**Read-only operations.** An operation that cannot change any state (a read or a failed cas) is
linearized as early as possible, without branching. No other operation depends on it, so any
linearization that has it later can move it to this point. That is not true of a write that happens
to leave the current state unchanged, because it might change a later state.

**Unknown outcomes.** These operations never end: they may be linearized at any point after their
start, or not at all. They are tried last, and only if they change the state. Two rules limit the
branching. Among operations with the same name and arguments, the earliest is used first, since it
can substitute for any of the others. A configuration is pruned if it already failed with a subset
of these operations used. Most histories need few of them, so a long search first tries
linearizations with 0, 1, 2 and so on.

**Limits.** If time or memory runs out, the verdict is ``UNDECIDED``, never ``VALID``.
"""

import contextlib
import enum
import math
import time
from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from jepsen_like.checkers.explanation import explain
from jepsen_like.checkers.history import Evidence, Operation, by_key
from jepsen_like.checkers.models import INITIAL, CacheModel, State
from jepsen_like.checkers.pruning import is_unobserved

NEVER: Final = math.inf
CLOCK_CHECK_INTERVAL: Final = 1024
FIRST_SEARCH_DIVISOR: Final = 20
"""The first search gets 1/20 of the budget, as do the restricted ones in ``_retry_search``."""


class Verdict(enum.IntEnum):
    """Outcome of a check. The values are used as exit statuses."""

    VALID = 0
    INVALID = 1
    UNDECIDED = 2


@dataclass(frozen=True, slots=True)
class KeyReport:
    """Result for one key. The fields from ``prefix`` onward are set only if it is invalid."""

    key: str
    verdict: Verdict
    operations: int
    configurations: int
    prefix: tuple[Operation, ...] = ()
    """A valid linearization of the history before ``culprit`` returned."""
    culprit: Operation | None = None
    """First operation that cannot be linearized, or None if locating it exceeded the budget."""
    evidence: Evidence = ()
    explanation: str = ""
    """The violation in plain words, if there is a ``culprit``."""

    def __str__(self) -> str:
        return self.explanation or f"no order of the operations on key {self.key} fits the results"


@dataclass(frozen=True, slots=True)
class LinearizabilityReport:
    keys: tuple[KeyReport, ...] = field(default_factory=tuple)

    @property
    def verdict(self) -> Verdict:
        """Overall verdict: invalid if any key is invalid, valid if all are, otherwise undecided."""
        verdicts = [key.verdict for key in self.keys]
        if Verdict.INVALID in verdicts:
            return Verdict.INVALID
        return Verdict.UNDECIDED if Verdict.UNDECIDED in verdicts else Verdict.VALID

    @property
    def invalid_keys(self) -> list[KeyReport]:
        return [key for key in self.keys if key.verdict is Verdict.INVALID]


class _OutOfBudgetError(Exception):
    """The search for a linearization exceeded its time limit or its limit on memoized states."""


@dataclass(slots=True)
class SearchBudget:
    """Time and memory limits of a search for a linearization."""

    deadline: float
    configurations: int
    """Maximum number of search states that are memoized. Each takes a few hundred bytes."""
    clock: Callable[[], float] = time.monotonic

    @classmethod
    def of(
        cls,
        seconds: float,
        configurations: int = 1_000_000,
        clock: Callable[[], float] = time.monotonic,
    ) -> SearchBudget:
        return cls(clock() + seconds, configurations, clock)

    def share(self, parts: int) -> SearchBudget:
        """Return a budget with the remaining time and the memory limit divided by ``parts``."""
        left = max(0.0, self.deadline - self.clock())
        return SearchBudget.of(left / parts, self.configurations // parts, self.clock)


class _Search:
    """Depth-first search for a linearization of the operations on one key.

    A configuration is ``(low, mask, used, state)``. All operations of ``known`` before index
    ``low`` are linearized, and bit ``i`` of ``mask`` is set if operation ``low + i`` is too.
    ``used`` is the bit set of the linearized ``unknown`` operations, at most ``max_unknown``.
    """

    def __init__(
        self,
        operations: Sequence[Operation],
        model: CacheModel,
        budget: SearchBudget,
        max_unknown: int | None = None,
    ) -> None:
        applied = [x for x in operations if x.ok is True]
        self.known = sorted(applied, key=lambda x: (x.start, x.end))
        self.starts = [x.start for x in self.known]
        self.ends = [NEVER if x.end is None else x.end for x in self.known]
        self.pipeline_predecessors = _pipeline_predecessors(self.known)
        self.read_only = [model.is_read_only(x) for x in self.known]
        self.unknown = sorted(_useful_unknowns(operations), key=lambda x: x.start)
        self.unknown_starts = [x.start for x in self.unknown]
        self.max_unknown = len(self.unknown) if max_unknown is None else max_unknown
        self.previous_duplicate = _previous_duplicates(self.unknown)
        self.pruning, self.readers = model.pruning(self.known, self.unknown)
        self.model = model
        self.budget = budget
        self.steps = 0
        self.visited: dict[tuple[int, int, State], list[int]] = {}
        self.configurations = 0
        self.path: list[Operation] = []
        self.best: list[Operation] = []
        self.best_depth = -1
        self.best_configuration = (0, 0)

    def run(self) -> bool:
        """Return whether a linearization exists. If so, ``path`` contains one."""
        stack: list[tuple[Iterator[tuple[int, int, int, State]], int]] = []
        low = 0
        mask = 0
        used = 0
        state = INITIAL
        while True:
            mark = len(self.path)
            low, mask, state = self._linearize_read_only(low, mask, state)
            if low == len(self.known):
                return True
            if self._is_allowed(low, mask, state) and self._is_new(low, mask, used, state):
                self._remember_best(low, mask)
                stack.append((self._moves(low, mask, used, state), mark))
            else:
                del self.path[mark:]
                self._undo_move(stack)
            while stack:
                move = next(stack[-1][0], None)
                if move is not None:
                    low, mask, used, state = move
                    break
                _, mark = stack.pop()
                del self.path[mark:]
                self._undo_move(stack)
            else:
                return False

    def _undo_move(self, stack: Sequence[object]) -> None:
        if stack:
            self.path.pop()

    def candidates(self, low: int, mask: int) -> tuple[list[int], float]:
        """Return the operations that may come next, and the earliest end of all remaining ones."""
        found: list[int] = []
        horizon = NEVER
        index = low
        bits = mask
        starts = self.starts
        ends = self.ends
        pipeline_predecessors = self.pipeline_predecessors
        while index < len(starts) and starts[index] <= horizon:
            if not bits & 1:
                before = pipeline_predecessors[index]
                if before < low or mask >> (before - low) & 1:
                    found.append(index)
                if ends[index] < horizon:
                    horizon = ends[index]
            bits >>= 1
            index += 1
        return found, horizon

    def _linearize_read_only(self, low: int, mask: int, state: State) -> tuple[int, int, State]:
        """Greedily linearize the read-only candidates that are valid in ``state``."""
        step = self.model.step
        progress = True
        while progress:
            progress = False
            for index in self.candidates(low, mask)[0]:
                if self.read_only[index] and step(state, self.known[index]) is not None:
                    self.path.append(self.known[index])
                    mask |= 1 << (index - low)
                    progress = True
            while mask & 1:
                mask >>= 1
                low += 1
        return low, mask, state

    def _is_allowed(self, low: int, mask: int, state: State) -> bool:
        """Return False if a read that is not yet linearized contradicts ``state``."""
        return self.pruning is None or self.pruning.allows(low, mask, state.value)

    def _may_replace(self, low: int, mask: int, before: State, after: State) -> bool:
        """Return False if a remaining read needs the old value, which no write can restore."""
        readers = self.readers
        return (
            readers is None
            or before.value == after.value
            or readers.may_replace(low, mask, before.value)
        )

    def _is_new(self, low: int, mask: int, used: int, state: State) -> bool:
        """Memoize a configuration and return whether it still needs to be explored.

        An earlier visit with a subset of ``used`` had all the choices that this one has.
        """
        self.steps += 1
        if self.steps % CLOCK_CHECK_INTERVAL == 0 and self.budget.clock() > self.budget.deadline:
            raise _OutOfBudgetError
        seen = self.visited.setdefault((low, mask, state), [])
        if any(other & used == other for other in seen):
            return False
        self.configurations += 1
        if self.configurations > self.budget.configurations:
            raise _OutOfBudgetError
        seen.append(used)
        return True

    def _moves(
        self, low: int, mask: int, used: int, state: State
    ) -> Iterator[tuple[int, int, int, State]]:
        """Yield each successor configuration, after appending its operation to ``path``."""
        step = self.model.step
        found, horizon = self.candidates(low, mask)
        for index in self._sort_candidates(found, state):
            if self.read_only[index]:
                continue  # inconsistent with this state, or it would already be linearized
            after = step(state, self.known[index])
            if after is not None:
                new_low = low
                new_mask = mask | 1 << (index - low)
                while new_mask & 1:
                    new_mask >>= 1
                    new_low += 1
                if not self._may_replace(new_low, new_mask, state, after):
                    continue
                self.path.append(self.known[index])
                yield new_low, new_mask, used, after
        if used.bit_count() >= self.max_unknown:
            return
        for index in range(bisect_right(self.unknown_starts, horizon)):
            bit = 1 << index
            if used & bit or self.previous_duplicate[index] & ~used:
                continue
            after = step(state, self.unknown[index])
            if after is None or after == state:
                continue
            if self._may_replace(low, mask, state, after):
                self.path.append(self.unknown[index])
                yield low, mask, used | bit, after

    def _sort_candidates(self, found: list[int], state: State) -> list[int]:
        """Sort by end time. For an absent key, operations that report creating it come first."""
        ends = self.ends
        if state.value is not None:
            return sorted(found, key=ends.__getitem__)
        known = self.known
        return sorted(found, key=lambda index: (known[index].result is not True, ends[index]))

    def _remember_best(self, low: int, mask: int) -> None:
        depth = low + mask.bit_count()
        if depth > self.best_depth:
            self.best_depth = depth
            self.best = list(self.path)
            self.best_configuration = (low, mask)


def _pipeline_predecessors(known: Sequence[Operation]) -> list[int]:
    """Return the index of each operation's predecessor in its pipeline, or -1 if it has none."""
    last: dict[int, int] = {}
    before: list[int] = []
    for index, operation in enumerate(known):
        number = operation.pipeline
        before.append(-1 if number is None else last.get(number, -1))
        if number is not None:
            last[number] = index
    return before


def _useful_unknowns(operations: Sequence[Operation]) -> list[Operation]:
    """Return the operations with an unknown outcome on which a result may depend.

    Reads have no effect. A write is irrelevant if its value was never read and no other operation,
    such as ``cas``, could observe it.
    """
    unknown = [x for x in operations if x.ok is None and x.op != "get"]
    if all(x.op == "get" or (x.op == "set" and _is_blind_write(x)) for x in operations):
        values = {x.result for x in operations if x.ok is True and x.op == "get"}
        return [x for x in unknown if x.args[0] in values]
    if all(x.op == "txn" for x in operations):
        return [x for x in unknown if not is_unobserved(x, operations)]
    return unknown


def _is_blind_write(write: Operation) -> bool:
    """Return whether a ``set`` has no TTL and does not show whether the key existed."""
    return len(write.args) == 1 and write.result is None


def _previous_duplicates(unknown: Sequence[Operation]) -> list[int]:
    """Return, for each operation, the bit of its previous duplicate in ``unknown``, or 0."""
    last: dict[tuple[object, ...], int] = {}
    before: list[int] = []
    for index, operation in enumerate(unknown):
        # A set with a TTL has no duplicates, because it has its own expiration.
        discriminator = (
            operation.index if operation.op == "set" and len(operation.args) == 2 else None
        )
        signature = (operation.op, operation.args, discriminator)
        before.append(last.get(signature, 0))
        last[signature] = 1 << index
    return before


def _history_as_of(
    operations: Sequence[Operation], returned: Sequence[Operation]
) -> list[Operation]:
    """Return the history when the last of ``returned`` ended. All other outcomes are unknown."""
    instant = returned[-1].end or 0
    known = {id(x) for x in returned}
    return [
        x if id(x) in known else replace(x, end=None, ok=None, result=None)
        for x in operations
        if x.start <= instant
    ]


def check_key(
    key: str, history: Sequence[Operation], model: CacheModel, budget: SearchBudget
) -> KeyReport:
    operations = model.prepare([x for x in history if x.ok is not False])
    search = _Search(operations, model, budget.share(FIRST_SEARCH_DIVISOR))
    try:
        verdict = Verdict.VALID if search.run() else Verdict.INVALID
    except _OutOfBudgetError:
        search, verdict = _retry_search(operations, model, budget)
    report = KeyReport(key, verdict, len(history), search.configurations)
    if verdict is Verdict.INVALID:
        report = _find_culprit(report, operations, search, model, budget)
    if report.culprit is not None:
        explanation, evidence = explain(report.culprit, report.prefix, history, model)
        report = replace(report, explanation=explanation, evidence=evidence)
    return report


def _retry_search(
    operations: Sequence[Operation], model: CacheModel, budget: SearchBudget
) -> tuple[_Search, Verdict]:
    """Search with 0, 1, 2 and so on unknown outcomes applied, and then without a limit."""
    search = _Search(operations, model, budget)
    share = budget.share(FIRST_SEARCH_DIVISOR)
    with contextlib.suppress(_OutOfBudgetError):
        for limit in range(len(search.unknown)):
            attempt = _Search(operations, model, share, limit)
            if attempt.run():
                return attempt, Verdict.VALID
    try:
        return search, Verdict.VALID if search.run() else Verdict.INVALID
    except _OutOfBudgetError:
        return search, Verdict.UNDECIDED


def _find_culprit(
    report: KeyReport,
    operations: Sequence[Operation],
    search: _Search,
    model: CacheModel,
    budget: SearchBudget,
) -> KeyReport:
    """Return a copy of ``report`` that names the first operation that cannot be linearized.

    Binary search works because no extension of a nonlinearizable prefix is linearizable.
    """
    returns = sorted((x for x in search.known), key=lambda x: (x.end or 0, x.start))
    good = -1
    bad = len(returns) - 1
    best: list[Operation] = []
    try:
        while bad - good > 1:
            middle = (good + bad) // 2
            attempt = _Search(_history_as_of(operations, returns[: middle + 1]), model, budget)
            if attempt.run():
                good = middle
                best = attempt.path
            else:
                bad = middle
    except _OutOfBudgetError:
        stuck, _ = search.candidates(*search.best_configuration)
        evidence = [(search.known[index], "Cannot come next") for index in stuck]
        evidence += [(x, "End of the longest valid order") for x in search.best[-1:]]
        return replace(report, evidence=(*evidence,))
    return replace(report, prefix=tuple(best), culprit=returns[bad])


def check(
    history: Sequence[Operation],
    *,
    model: CacheModel | None = None,
    seconds: float = 60.0,
    configurations: int = 1_000_000,
) -> LinearizabilityReport:
    """Check a history for linearizability, one key at a time.

    ``stale`` reads are ignored, because the ``staleness`` module checks them.

    Args:
        seconds: Time limit for all keys together.
        configurations: Maximum number of search states that are memoized at a time.
    """
    model = model or CacheModel()
    numbered = [x if x.index >= 0 else replace(x, index=i) for i, x in enumerate(history)]
    budget = SearchBudget.of(seconds, configurations)
    parts = by_key(x for x in numbered if x.op != "stale")
    return LinearizabilityReport(
        tuple(check_key(key, part, model, budget) for key, part in parts.items())
    )
