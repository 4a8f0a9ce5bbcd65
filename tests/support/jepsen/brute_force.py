"""A brute-force linearizability checker, used as an oracle for the real one."""

import itertools
from collections.abc import Sequence

from jepsen_like.checkers.history import Operation
from jepsen_like.checkers.models import CacheModel, State


def brute_force(history: Sequence[Operation]) -> bool:
    """Return whether ``history`` is linearizable.

    Every order of the completed operations is tried with every subset of those of unknown outcome.
    """
    model = CacheModel()
    operations = model.prepare([x for x in history if x.ok is not False])
    known = [x for x in operations if x.ok]
    unknown = [x for x in operations if x.ok is None]
    for count in range(len(unknown) + 1):
        for chosen in itertools.combinations(unknown, count):
            for order in itertools.permutations([*known, *chosen]):
                if _respects_real_time(order) and _is_valid_order(model, order):
                    return True
    return False


def _respects_real_time(order: Sequence[Operation]) -> bool:
    return not any(
        (later.end is not None and later.end < earlier.start)
        or _precedes_in_pipeline(later, earlier)
        for earlier, later in itertools.combinations(order, 2)
    )


def _precedes_in_pipeline(first: Operation, second: Operation) -> bool:
    """Return whether pipeline order requires ``first`` to precede ``second``."""
    same_pipeline = first.pipeline is not None and first.pipeline == second.pipeline
    return same_pipeline and first.ok is second.ok is True and first.index < second.index


def _is_valid_order(model: CacheModel, order: Sequence[Operation]) -> bool:
    state: State | None = State()
    for operation in order:
        assert state is not None
        state = model.step(state, operation)
        if state is None:
            return False
    return True
