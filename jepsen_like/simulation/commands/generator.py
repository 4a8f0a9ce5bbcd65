"""Base class of the request generators."""

import random
from abc import ABC, abstractmethod
from collections.abc import Callable, Hashable, Sequence
from itertools import count
from typing import Final

from jepsen_like.simulation.cluster import MAX_VALUE_BYTES

MAX_TTL_UNITS: Final = 2500
UNUSED_VERSION: Final = 2**62
OVERSIZED_VALUE: Final = bytes(MAX_VALUE_BYTES + 1)


class RequestGenerator[Request](ABC):
    """Generates random requests on ``keys``.

    No random choice depends on the time or on the value of a version. Two generators with the same
    seed therefore send equivalent requests to two clusters.
    """

    def __init__(self, rng: random.Random, unix: Callable[[], float]) -> None:
        """Create a generator. ``unix`` returns the current Unix time in seconds."""
        self._rng = rng
        self._unix = unix
        self._serial = count(1)
        self._versions: dict[Hashable, list[int]] = {}
        self.keys: Sequence[bytes] = ()
        self.ttl_unit_ms = 1
        """Random TTLs and expiration times are multiples of this."""

    @abstractmethod
    def requests(self) -> list[Request]:
        """Generate the requests of one connection."""

    def _ttl_ms(self) -> int:
        return self._rng.randint(1, MAX_TTL_UNITS) * self.ttl_unit_ms

    def _ttl_s(self) -> int:
        return max(1, self._ttl_ms() // 1000)

    def _date_ms(self) -> int:
        """Return a Unix time, which is sometimes in the past."""
        now_ms = int(self._unix() * 1000)
        return now_ms - now_ms % self.ttl_unit_ms + self._rng.choice((1, 1, -1)) * self._ttl_ms()

    def _remember(self, name: Hashable, version: int) -> None:
        self._versions.setdefault(name, []).append(version)

    def _version(self, name: Hashable) -> int:
        """Return the last version remembered for ``name``, or sometimes an older or unused one."""
        versions = [UNUSED_VERSION, *self._versions.get(name, [])[-3:]]
        return versions[-1] if self._rng.random() < 0.7 else self._rng.choice(versions)
