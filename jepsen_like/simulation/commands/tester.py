"""Base class of the model-based test clients, called *testers*.

A tester is the only client of its keys and tracks their possible states (``KeyspaceState``). Each
reply eliminates the states that contradict the reply. A request with an unknown outcome may take
effect at any later time, so after such a request the tester switches to new keys.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable, Iterator, Sequence
from itertools import count
from typing import Final

from jepsen_like.clients.target import OutcomeUnknown
from jepsen_like.simulation.cluster import Cluster
from jepsen_like.simulation.commands.keyspace_state import (
    ExecutionInterval,
    KeyspaceState,
    UndecidedError,
)
from jepsen_like.simulation.env.process import EPOCH
from jepsen_like.simulation.workloads.target import SimTarget
from jepsen_like.waivers import waive
from jepsen_like.workloads.strict import PooledClient, StrictClient

FAST_STEPS: Final = 25
"""Steps sent at 10 times the usual rate, so that short runs still cover many kinds of request."""
WALL_JUMPS_S: Final = 100_000.0
"""Tolerated wall-clock error after a clock jump. It exceeds the sum of all jumps in one run."""
WALL_DRIFT: Final = 0.025
"""Tolerated wall-clock error per elapsed second. Clocks start accurate and drift by up to 2%."""


class WrongReplyError(Exception):
    """A reply contradicted the model. The violation has already been reported."""


class Tester(StrictClient):
    """A ``FeatureWorkload`` that uses keys of its own and checks each reply against a model."""

    def __init__(
        self, name: str, cluster: Cluster, target: SimTarget, think_s: float | None
    ) -> None:
        super().__init__(name, target, think_s)
        self._usual_think_s, self._steps = self._think_s, 0
        self._cluster, self._scheduler, self._target = cluster, cluster.scheduler, target
        self._states = [KeyspaceState()]
        self._tags = (f"{{{name}-{tag}}}" if tag % 2 else f"{name}-{tag}." for tag in count(1))
        """New key prefixes. Every second one is a hash tag."""

    @abstractmethod
    def _switch_keys(self) -> None:
        """Switch to fresh keys, which are known not to exist."""

    async def _attempt(self) -> None:
        self._steps += 1
        fast = self._steps < FAST_STEPS and self._scheduler.now < self._fault_free_since
        self._think_s = self._usual_think_s / (10 if fast else 1)
        try:
            await self._step()
        except OutcomeUnknown as error:
            self._record_failure(error)
            await self._wait_out_unknown()
            self._switch_keys()
        except (WrongReplyError, UndecidedError) as error:
            self._cluster.counts["replies that no model predicts"] += type(error) is UndecidedError
            self._switch_keys()

    async def _wait_out_unknown(self) -> None:
        """Wait until an unknown outcome, such as a ``FLUSHALL``, cannot affect the next keys."""

    def _unevictable_prefixes(self, names: tuple[bytes, ...]) -> Iterator[bytes]:
        """Yield unused prefixes under which none of ``names`` can be evicted."""
        for tag in self._tags:
            if not any(self._target.evicts(tag + name.decode()) for name in names):
                yield tag.encode()

    def _unix(self) -> float:
        return EPOCH + self._scheduler.now

    def _check_reply(
        self,
        check: Callable[[KeyspaceState], bool],
        expected: Callable[[], str],
        connection: int = 0,
    ) -> None:
        """Keep the states that are consistent with a reply, or raise ``WrongReplyError``.

        Args:
            check: Applies the request to a state and returns whether the reply is valid.
            expected: Describes the expected reply for the violation report.
        """
        wall_error_s = WALL_DRIFT * self._scheduler.now + WALL_JUMPS_S * self._cluster.wall_jumped
        interval = ExecutionInterval(
            EPOCH + self._sent_at, self._unix(), EPOCH + self._fault_free_since, wall_error_s
        )
        possible: list[KeyspaceState] = []
        for state in self._states:
            for valid, after in state.outcomes(interval, connection, check):
                if valid and after not in possible:
                    possible.append(after)
        if not possible:
            self._report("unexpected reply", expected())
            raise WrongReplyError
        if all(state.spurious_abort for state in possible):
            waive(self._cluster.counts, "WATCH of a missing key aborted")
        self._states = possible

    def _check_race(
        self, checks: Sequence[Callable[[KeyspaceState], bool]], expected: Callable[[], str]
    ) -> None:
        """Check that two concurrent requests took effect one after the other, in either order."""

        def check(state: KeyspaceState) -> bool:
            first, second = checks[::-1] if state.maybe() else checks
            valid = first(state)
            state.advance_time()
            return valid and second(state)

        self._cluster.counts["races checked"] += 1
        self._check_reply(check, expected)


class PipelinedTester(Tester, PooledClient):
    """A model-based test client with a pool of pipelined connections."""

    def _drop(self, connection_id: int) -> None:
        super()._drop(connection_id)
        for state in self._states:
            state.sessions.pop(connection_id, None)
