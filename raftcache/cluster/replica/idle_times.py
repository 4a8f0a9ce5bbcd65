"""An estimate of how long a group's evictable keys have not been used.

Entries do not store their access time, so the leader follows a small random sample of keys. The
controller compares the samples of the groups, and moves memory to the group whose keys are evicted
soonest. Together, the groups then behave like one cache. The sample is not replicated.
"""

import math
from collections.abc import Sequence
from typing import Final

from raftcache.cache.keyspace.store import Cache

SAMPLES_PER_TURNOVER: Final = 256
"""Number of keys to sample per complete turnover of the group's keys."""
MAX_SAMPLES: Final = 192
MAX_SAMPLE_BYTES: Final = 256 * 1024
"""Limits on the number and the total size of the sampled keys."""
MIN_SAMPLES: Final = 48
"""Sample size below which each call of ``IdleTimes.quantiles`` adds keys."""
MAX_DRAWS: Final = 32
"""Maximum number of keys that one update adds to the sample of idle times."""
QUANTILES: Final = 16
_GOLDEN_RATIO: Final = 0x9E3779B97F4A7C15


class IdleTimes:
    """A sample of a group's evictable keys, with a lower bound of each key's idle time."""

    def __init__(self, cache: Cache, now: float) -> None:
        self._cache = cache
        self._keys: dict[bytes, tuple[float, int, bool]] = {}
        """Each key's last use, its version, and whether this leader saw a use, oldest first."""
        self._inherited = cache.table.version
        """Keys up to this version predate the sampling, so their idle time is unknown."""
        self._started_at = now
        self._version = cache.table.version
        self._creations = cache.table.creations
        self._active_at = now
        """Monotonic time at which any key of the group was last used."""
        self._draw = 0

    def on_read(self, keys: Sequence[bytes], now: float) -> None:
        """Reset the idle time of the sampled keys among ``keys``, which clients have read."""
        self._active_at = now
        for key in filter(self._keys.__contains__, keys):
            self._keys[key] = now, self._keys.pop(key)[1], True

    def update(self, now: float) -> None:
        """Add keys to the sample, in proportion to the keys created since the last call."""
        table = self._cache.table
        if table.version != self._version:
            self._version = table.version
            self._active_at = now
            created = abs(table.creations - self._creations)
            if draws := created * SAMPLES_PER_TURNOVER // max(1, len(table)):
                self._creations = table.creations
                self._sample(min(draws, created, MAX_DRAWS))

    def _sample(self, draws: int) -> None:
        cache = self._cache
        keys = self._keys
        for _ in range(draws if cache.table.evictable else 0):
            self._draw = (self._draw + _GOLDEN_RATIO) % 2**64
            key = cache.table.random_key(self._draw >> 1)
            if key is not None and key not in keys:
                entry = cache.table.find(key)
                if entry is not None and not cache.is_pinned(key, entry):
                    keys[key] = self._active_at, entry.version, entry.version > self._inherited
        if len(keys) > MAX_SAMPLES:
            self._check_all()
            if len(keys) > MAX_SAMPLES * 3 // 4:
                for key in [*keys][1::4]:
                    del keys[key]
        while sum(map(len, keys)) > MAX_SAMPLE_BYTES:
            del keys[max(reversed(keys), key=len)]

    def _is_unused(self, key: bytes) -> bool:
        """Return whether ``key`` is unchanged. If not, update or remove its sample."""
        entry = self._cache.table.find(key)
        if entry is not None and entry.version == self._keys[key][1]:
            return True
        del self._keys[key]
        if entry is not None and not self._cache.is_pinned(key, entry):
            self._keys[key] = self._active_at, entry.version, True
        return False

    def _check_all(self) -> None:
        for key in [*self._keys]:
            self._is_unused(key)

    def oldest_s(self, now: float) -> float:
        """Return the longest idle time of a sampled key in seconds, or infinity if unknown."""
        self.update(now)
        while self._keys:
            key = next(iter(self._keys))
            if self._is_unused(key):
                used_at, _, is_known = self._keys[key]
                return now - used_at if is_known else math.inf
        return math.inf

    def quantiles(self, now: float) -> tuple[float, ...]:
        """Return idle times, longest first, or an empty tuple if no key has been sampled.

        At least ``(i + 1) / QUANTILES`` of the keys have been idle for the time at index ``i``.
        """
        self.update(now)
        self._check_all()
        if len(self._keys) < min(MIN_SAMPLES, self._cache.table.evictable):
            self._sample(MAX_DRAWS if self._active_at == self._started_at else MAX_DRAWS // 8)
        times = [now - used_at for used_at, _, _ in self._keys.values()]
        counts = (math.ceil(len(times) * (i + 1) / QUANTILES) for i in range(QUANTILES))
        return tuple(times[count - 1] for count in counts if count)
