"""A brute-force linearizability checker, used as an oracle for the real one."""

from __future__ import annotations

import itertools
from collections.abc import Sequence

from jepsen_like.checkers.history import Operation
from jepsen_like.checkers.models import CacheModel, State


def brute_force(history: Sequence[Operation]) -> bool:
    """Try every order of the known operations with every subset of the unknown ones."""
    model = CacheModel()
    operations = model.prepare([x for x in history if x.ok is not False])
    known = [x for x in operations if x.ok]
    unknown = [x for x in operations if x.ok is None]
    for count in range(len(unknown) + 1):
        for chosen in itertools.combinations(unknown, count):
            for order in itertools.permutations([*known, *chosen]):
                if _in_time(order) and _explains(model, order):
                    return True
    return False


def _in_time(order: Sequence[Operation]) -> bool:
    return not any(
        (later.end is not None and later.end < earlier.start) or _pipelined(later, earlier)
        for earlier, later in itertools.combinations(order, 2)
    )


def _pipelined(first: Operation, second: Operation) -> bool:
    """Whether ``first`` has to come first."""
    together = first.pipeline is not None and first.pipeline == second.pipeline
    return together and first.ok is second.ok is True and first.index < second.index


def _explains(model: CacheModel, order: Sequence[Operation]) -> bool:
    state: State | None = model.initial
    for operation in order:
        assert state is not None
        state = model.step(state, operation)
        if state is None:
            return False
    return True
