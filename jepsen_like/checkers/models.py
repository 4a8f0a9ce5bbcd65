"""Sequential specification of one cache key.

A model is a step function over immutable, hashable states. ``CacheModel`` is a register with
``cas``, ``incr``, ``del`` and expiration. For transactions, it models all keys that share a hash
tag (see ``transactions`` and ``collections``).

**Expiration** is modeled as an implicit operation. Every ``set`` with a TTL adds an ``expire`` with
an unknown outcome, which can take effect at any time after ``set.start + ttl``. The TTL begins when
the ``set`` takes effect, which is not before its start, so earlier expiration is a violation. Late
expiration is allowed while faults are injected, since a cluster without a leader cannot expire
keys. It is a violation after ``Tolerance.strict_expiry_from``. Expiration is also final: an expired
value must never reappear.
"""

import math
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Final, NamedTuple

from jepsen_like.checkers import collections, transactions
from jepsen_like.checkers.history import Operation
from jepsen_like.checkers.pruning import PrefixReads, UniqueWrites

INT64: Final = range(-(2**63), 2**63)
_DECIMAL: Final = re.compile(r"-?(0|[1-9][0-9]*)\Z")

MAX_EXPIRY_DELAY_NS: Final = 500_000_000
"""How long a key may outlive its TTL without faults. This allows for a leader change."""

_REGISTER_OPS: Final = frozenset(("get", "set", "cas", "del", "expire"))


class State(NamedTuple):
    value: str | None = None
    """Current value, or None if the key does not exist."""
    expiry: int = -1
    """History index of the ``set`` that gave the value its TTL, or -1 if the value has no TTL."""


INITIAL: Final = State()


@dataclass(frozen=True, slots=True)
class Tolerance:
    """Deviations that the checkers accept: clock rounding, clock drift and eviction."""

    slack_ns: int = 0
    """Time by which a key may expire early or a stale read may exceed its staleness bound."""
    drift: float = 0.0
    """Additional margin for clock drift, as a fraction of the TTL or staleness bound."""
    evictable: Callable[[str], bool] = lambda key: False
    """Selects keys whose values may disappear at any time, but must never reappear."""
    strict_expiry_from: float = math.inf
    """History time from which late expiration is a violation. Until then, faults can delay it."""

    def expired_by(self, write: Operation) -> float:
        """Return the time by which the value of a ``set`` must have expired, or infinity.

        The TTL counts from ``strict_expiry_from`` at the earliest, because faults delay expiration.
        """
        if len(write.args) < 2 or write.args[1] <= 0 or write.end is None:
            return math.inf
        ttl_ns = float(write.args[1]) * 1e6 * (1.0 + self.drift)
        return max(write.end, self.strict_expiry_from) + ttl_ns + MAX_EXPIRY_DELAY_NS


class CacheModel:
    """Model of a register or counter with expiration."""

    def __init__(self, tolerance: Tolerance = Tolerance()) -> None:
        self._tolerance = tolerance
        self._expired_by: dict[int, float] = {}
        """Time by which the value of each ``set`` must have expired, by operation index."""

    def prepare(self, history: Sequence[Operation]) -> list[Operation]:
        """Return the history with the implicit ``expire`` operations added."""
        prepared: list[Operation] = []
        tolerance = self._tolerance
        for operation in history:
            prepared.append(operation)
            if operation.op == "set":
                self._expired_by[operation.index] = tolerance.expired_by(operation)
            if operation.op in ("set", "cas") and tolerance.evictable(operation.key):
                expire = replace(operation, op="expire", args=(operation.index,), result=None)
                prepared.append(replace(expire, end=None, ok=None))
            elif operation.op == "set" and len(operation.args) == 2 and operation.args[1] > 0:
                ttl_ns = int(operation.args[1] * 1e6 * (1.0 - tolerance.drift)) - tolerance.slack_ns
                start = operation.start + max(0, ttl_ns)
                expire = replace(operation, op="expire", args=(operation.index,), start=start)
                prepared.append(replace(expire, result=None, end=None, ok=None))
        return prepared

    def is_read_only(self, operation: Operation) -> bool:
        """Return whether ``operation``, given its result, leaves every state unchanged."""
        if operation.op == "get":
            return True
        if operation.op in ("cas", "del"):
            return operation.result is False
        if operation.op == "txn":
            return transactions.is_read_only(operation.args)
        if operation.op == "commands":
            return collections.is_read_only(operation.args)
        return operation.op == "incr" and operation.result is None

    def pruning(
        self, known: Sequence[Operation], unknown: Sequence[Operation]
    ) -> tuple[PrefixReads | None, UniqueWrites | None]:
        """Return the pruning rules that apply. ``known`` must be sorted by start time."""
        ops = {x.op for x in [*known, *unknown]}
        if ops == {"txn"}:
            return PrefixReads(known, unknown), None
        if ops <= _REGISTER_OPS:
            return None, UniqueWrites(known, unknown)
        return None, None

    def step(self, state: State, operation: Operation) -> State | None:
        """Return the state after ``operation``, or None if its known result is impossible."""
        known = operation.ok is True
        result = operation.result
        overdue = operation.start > self._expired_by.get(state.expiry, math.inf)
        if overdue and known and _key_existed(operation):
            return None
        match operation.op:
            case "get":
                return state if not known or result == state.value else None
            case "set":
                if known and result is not None and result is not (state.value is None):
                    return None
                args = operation.args
                expires = (len(args) == 2 and args[1] > 0) or self._tolerance.evictable(
                    operation.key
                )
                return State(args[0], operation.index if expires else -1)
            case "cas":
                applies = state.value == operation.args[0]
                if known and applies is not result:
                    return None
                expires = self._tolerance.evictable(operation.key)
                after = State(operation.args[1], operation.index if expires else -1)
                return after if applies else state
            case "incr":
                return _incr(state, operation.args[0], known, result)
            case "append":
                text = (state.value or "") + operation.args[0]
                if known and result is not None and result != len(text.encode()):
                    return None
                return State(text, state.expiry)
            case "del":
                if known and result is not None and result is not (state.value is not None):
                    return None
                return State()
            case "txn":
                new_value, results = transactions.run(state.value, operation.args)
                return State(new_value) if not known or tuple(results) == result else None
            case "commands":
                new_value, replies = collections.run(state.value, operation.args)
                return State(new_value) if not known or replies == result else None
            case "expire":
                return State() if state.expiry == operation.args[0] else state
            case other:
                raise ValueError(f"unknown op {other!r}")


def _key_existed(operation: Operation) -> bool:
    """Return whether the result of ``operation`` shows that the key existed."""
    match operation.op:
        case "get":
            return operation.result is not None
        case "cas" | "del":
            return operation.result is True
        case "set":
            return operation.result is False
        case "incr":
            return operation.result not in (None, operation.args[0])
    return False


def _incr(state: State, delta: int, known: bool, result: Any) -> State | None:
    if state.value is None:
        number = delta
    elif _DECIMAL.match(state.value) and int(state.value) in INT64:
        number = int(state.value) + delta
    else:
        return None if known and result is not None else state
    if number not in INT64:
        return None if known and result is not None else state
    if known and result != number:
        return None
    return State(str(number), state.expiry)
