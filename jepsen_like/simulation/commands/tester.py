"""``Tester``: what the testers of all protocols do alike.

A tester has keys of its own, and knows the states that they may have (``World``). Each reply leaves
those in which it is right. After a request of unknown outcome, which may take effect at any time,
it takes new keys.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterator
from itertools import count
from typing import ClassVar, Final

from jepsen_like.clients.target import Refused, Unknown
from jepsen_like.simulation.cluster import Cluster
from jepsen_like.simulation.commands.redis_world import Moment, UndecidedError, World
from jepsen_like.simulation.env.process import EPOCH
from jepsen_like.simulation.workloads.target import SimTarget

THINK_S: Final = (0.03, 0.1, 0.3)
"""Mean pauses between two requests or pipelines."""
WALL_JUMPS_S: Final = 100_000.0
"""All jumps of wall clocks in a run together are shorter."""
WALL_DRIFT: Final = 0.025
"""Wall clocks begin with the right time, and run up to 2 % fast or slow."""
TOLD: Final = 12
"""Requests before the wrong one that a violation tells."""


class WrongReplyError(Exception):
    """A reply was wrong, and has been reported."""


class Tester(ABC):
    """A client with keys of its own; a ``Participant`` of a run."""

    protocol: ClassVar[str]
    """The name of its port in ``cluster.PORTS``."""
    haste: ClassVar[float] = 1.0
    """Factor by which its pauses are shorter than ``THINK_S``."""

    def __init__(
        self, name: str, cluster: Cluster, target: SimTarget, think_s: float | None
    ) -> None:
        """``think_s``: mean pause between two requests; ``None``: the seed draws it."""
        self._name = name
        self._cluster = cluster
        self._target = target
        self._scheduler = cluster.scheduler
        self._draw = cluster.scheduler.generator(name)
        self._think_s = think_s or self._draw.choice(THINK_S) / self.haste
        self._worlds = [World()]
        self._tags = (f"{{{name}-{tag}}}" if tag % 2 else f"{name}-{tag}." for tag in count(1))
        """Beginnings of keys; every other one keeps its keys in one group."""
        self._last: deque[str] = deque(maxlen=TOLD)
        """The last requests and their replies, in words."""
        self._sent = 0.0
        """The time at which the requests under way were sent."""
        self._calm_since = math.inf
        self._hung_up = True
        self._stopped = False

    def start(self) -> None:
        """Ask until ``stop``."""
        self._target.spawn(self._run())

    def expect_success(self) -> None:
        """No fault is active from now on, and the cluster has recovered: no request may fail, and
        keys have to expire in time."""
        self._calm_since = self._scheduler.now
        self._hung_up = False

    def stop(self) -> None:
        """Ask no more."""
        self._stopped = True

    @abstractmethod
    async def _ask_something(self) -> None:
        """Send requests, and judge their replies."""

    @abstractmethod
    def _renew(self) -> None:
        """Take new keys, of which everything is known: there are none."""

    @abstractmethod
    def _hang_up(self) -> None:
        """End all connections."""

    async def _run(self) -> None:
        while not self._stopped:
            await self._target.think(self._draw.expovariate(1.0 / self._think_s))
            if not self._hung_up:  # connections may have died of faults, and nobody has noticed
                self._hung_up = True
                self._hang_up()
            try:
                await self._ask_something()
            except Refused as why:
                self._note_failure(why)
            except Unknown as why:
                self._note_failure(why)
                await self._outlast()
                self._renew()
            except (WrongReplyError, UndecidedError):
                self._renew()

    async def _outlast(self) -> None:  # noqa: B027  (most testers have nothing to wait for)
        """Wait until a request of unknown outcome cannot concern new keys any more."""

    @property
    def _calm(self) -> bool:
        """Whether the requests under way have to succeed: no fault was active when they were
        sent, nor when their connections were opened."""
        return self._sent > self._calm_since and self._hung_up

    def _note_failure(self, why: Refused | Unknown) -> None:
        """Count a request that has failed, which it may only because of faults."""
        refused = isinstance(why, Refused)
        self._cluster.counts["commands refused" if refused else "commands of unknown outcome"] += 1
        if self._calm:
            self._complain("a command is refused" if refused else "a command fails", str(why))

    def _lasting(self, names: tuple[bytes, ...]) -> Iterator[bytes]:
        """New beginnings of keys, with which none of these ends is ever evicted."""
        for tag in self._tags:
            if not any(self._target.evicts(tag + name.decode()) for name in names):
                yield tag.encode()

    def _unix(self) -> float:
        return EPOCH + self._scheduler.now

    def _judge(
        self, right: Callable[[World], bool], expected: Callable[[], str], connection: int = 0
    ) -> None:
        """Keep the worlds in which a reply is ``right``, as they are after its request. When there
        is none, report what was ``expected``, and raise ``WrongReplyError``."""
        wall_error_s = WALL_DRIFT * self._scheduler.now + WALL_JUMPS_S * self._cluster.wall_jumped
        when = Moment(EPOCH + self._sent, self._unix(), EPOCH + self._calm_since, wall_error_s)
        possible: list[World] = []
        for world in self._worlds:
            for fitting, after in world.outcomes(when, connection, right):
                if fitting and after not in possible:
                    possible.append(after)
        if not possible:
            self._complain("a wrong reply", expected())
            raise WrongReplyError
        self._worlds = possible

    def _complain(self, kind: str, what: str) -> None:
        self._scheduler.violation(kind, f"{self._name}: {what}, after {'; '.join(self._last)}")
