"""``BITOP``, and the ``Calculation`` class for expensive commands that read entire values and
compute a result from them.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial, reduce
from operator import and_, or_, xor
from typing import Final

from raftcache.cache.commands.arguments import SYNTAX
from raftcache.cache.commands.spec import MAX_NAMES, WRITE, CommandSpec
from raftcache.cache.engine.draft import Workspace
from raftcache.cache.errors import LimitError
from raftcache.cache.ops import Delete, Get, Set, Simple
from raftcache.native import ENABLED, core
from raftcache.server.resp.plans import Job, JobBudget, Plan
from raftcache.server.resp.replies import RedisError, checked, error, integer
from raftcache.server.resp.session import Session

_command = partial(CommandSpec, "bitmap")

CalculationOutcome = tuple[bytes, Simple | None]
"""The encoded reply of a command such as ``BITOP`` or ``LCS``, and the write to apply, if any."""


class Calculation(Job):
    """A command that atomically reads ``keys``, computes a result and optionally writes one key."""

    def __init__(
        self,
        session: Session,
        keys: Sequence[bytes],
        calculate: Callable[[Sequence[bytes]], CalculationOutcome],
        writes: bytes | None = None,
        work: Callable[[Sequence[bytes]], int] = lambda values: sum(map(len, values)),
    ) -> None:
        """Prepare the command without running it.

        Args:
            calculate: Computes the reply and the optional write from the values of ``keys``. A
                missing key has an empty value.
            writes: The key that the command writes, if any.
            work: Estimates, in advance, the number of bytes that ``calculate`` will process.
        """
        super().__init__(keys if writes is None else [*keys, writes])
        self._sources = keys
        self._calculate = calculate
        self._work = work
        self._max_bytes = session.backend.limits.max_response_bytes

    def run(self, state: Workspace, budget: JobBudget) -> bytes:
        found = state.run([Get(key) for key in self._sources])
        try:
            values = [checked(result).value or b"" for result in found]
            size = sum(map(len, values))
            if size > self._max_bytes:
                raise LimitError(
                    f"ERR the values total {size} bytes, which exceeds max_response_bytes"
                    f" ({self._max_bytes})"
                )
            budget.spend(self._work(values))
            reply, write = self._calculate(values)
            if write is not None:
                checked(state.run([write])[0])
        except LimitError:
            raise
        except RedisError as exc:
            return error(str(exc))
        return reply


_FOLDS: Final[dict[bytes, Callable[[int, int], int]]] = {b"AND": and_, b"OR": or_, b"XOR": xor}


def combine_in_python(name: bytes, values: list[bytes]) -> bytes:
    """Apply the ``BITOP`` operation ``name`` to ``values``, padding shorter ones with zeros."""
    size = max(map(len, values))
    # Start with the shortest, because each step costs as much as its longer operand.
    numbers = [int.from_bytes(value, "little") for value in sorted(values, key=len)]
    combined = numbers[0] ^ (1 << 8 * size) - 1 if name == b"NOT" else reduce(_FOLDS[name], numbers)
    return combined.to_bytes(size, "little")


combine = core.combine if ENABLED else combine_in_python


@_command(
    "bitop",
    -4,
    WRITE,
    keys_at=(2, -1, 1),
    max_args=MAX_NAMES,
    key_flags="OW update, RO access",
    summary="Stores the result of a bitwise operation on strings.",
)
def bitop(session: Session, args: list[bytes]) -> Plan:
    """Handle ``BITOP AND | OR | XOR | NOT destkey key [key ...]``."""
    name, destination, keys = args[1].upper(), args[2], args[3:]
    if name != b"NOT" and name not in _FOLDS:
        raise RedisError(SYNTAX)
    if name == b"NOT" and len(keys) > 1:
        raise RedisError("ERR BITOP NOT must be called with a single source key.")

    def calculate(values: Sequence[bytes]) -> CalculationOutcome:
        combined = combine(name, list(values))
        return integer(len(combined)), Set(destination, combined) if combined else Delete(
            destination
        )

    return Calculation(session, keys, calculate, writes=destination)
