"""A node's weighted sample of the key accesses and evictions of the last minute.

Two steps bound the cost, and both preserve the expected total of every prefix:

1. A ``Sampler`` selects each event independently, so no periodic workload can evade it. Its
   probability falls as traffic grows, which bounds the CPU time.
2. *Thinning* bounds the memory. It keeps the names at equal distances along the cumulative weight
   in key order (systematic sampling). A prefix is a range in that order, so its total changes by
   less than one distance, however many prefixes there are.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Iterator
from math import log, log1p
from typing import Final
from zlib import crc32

import msgspec

FIGURES: Final = range(8)
KEYS, BYTES, PROTECTED_BYTES, HITS, MISSES, OTHER_READS, WRITES, EVICTIONS = FIGURES
"""Indexes into a list of figures. ``OTHER_READS`` are not known to be hits or misses."""
WINDOW_S: Final = 60
PERIOD_S: Final = 5
MAX_NAME_BYTES: Final = 200
RECENT_PERIODS: Final = 3
UNSAMPLED_EVENTS: Final = 1024
"""Each multiple of this number of recent events lengthens ``Sampler.stride`` by 1.

A busy sampler thus takes about 60 samples per second. For a prefix with a tenth of the traffic, the
median error is 3%. Halving the error takes 4 times as many samples.
"""
OPEN_BYTES: Final = 768 * 1024
ITEM_BYTES: Final = 200
"""Memory for the current period, and the overhead of each name in it."""
CLOSED_BYTES: Final = 128 * 1024
CLOSED_NAMES: Final = 1536
"""Limits on the names that thinning keeps of one period."""

Columns = tuple[list[bytes], list[int], list[int]]
"""Sorted names, their weights, and their *own counts*.

A weight also stands for keys that were not sampled. An own count includes only the weights of
repeated samples, so that a key does not appear hot because it was selected once.
"""
_decode: Final = msgspec.msgpack.Decoder(Columns).decode


class Sampler:
    """A Bernoulli process that selects 1 in ``stride`` events."""

    __slots__ = ("_earlier", "_random", "recent", "skip", "stride")

    def __init__(self, random: Callable[[], float]) -> None:
        self._random = random
        self.recent, self.stride = 0, 1
        """``recent`` estimates the number of events in the current period and in ``_earlier``."""
        self._earlier = deque[int](maxlen=RECENT_PERIODS)
        self.skip = 0
        """Number of events before the next sample."""

    def gap(self) -> int:
        """Draw a value for ``skip``. It is memoryless, so it can be redrawn at any time."""
        return int(log(1 - self._random()) / log1p(-1 / self.stride)) if self.stride > 1 else 0

    def restart(self, min_stride: int = 1) -> int:
        """Adapt the stride to the recent events, and return the new ``skip``."""
        self.stride = max(min_stride, 1 + self.recent // UNSAMPLED_EVENTS)
        self.skip = self.gap()
        return self.skip

    def end_period(self) -> None:
        self._earlier.append(self.recent - sum(self._earlier))
        self.recent = sum(self._earlier)
        self.restart()


class Traffic:
    """The samples by period. It must not reference a table, whose callback would form a cycle."""

    def __init__(self, random: Callable[[], float], now: float) -> None:
        self.random = random
        self.reads, self.writes, self.evictions = (Sampler(random) for _ in range(3))
        self._open: dict[int, dict[bytes, tuple[int, int]]] = defaultdict(dict)
        """The weight and own count of each name in the current period, by figure."""
        self._open_bytes = 0
        self._opened_at = now
        self._closed: deque[tuple[float, int, bytes]] = deque()
        """The start of a period, a figure, and the encoded ``Columns``."""

    def add(self, figure: int, key: bytes, weight: int) -> None:
        if len(key) > MAX_NAME_BYTES:  # the checksum keeps long keys apart
            key = key[:MAX_NAME_BYTES] + crc32(key).to_bytes(4)
        names = self._open[figure]
        if (old := names.get(key)) is not None:
            names[key] = old[0] + weight, old[1] + weight
            return
        names[key] = weight, 1
        self._open_bytes += ITEM_BYTES + len(key)
        if self._open_bytes > OPEN_BYTES:
            self._thin()

    def on_eviction(self, key: bytes) -> int:
        """See ``Table.on_eviction``."""
        sampler = self.evictions
        self.add(EVICTIONS, key, sampler.stride)
        sampler.recent += sampler.stride
        return sampler.restart()

    def _thin(self) -> None:
        self._open_bytes = 0
        for figure, names in self._open.items():
            fitting = CLOSED_BYTES * len(names) // (sum(map(len, names)) + 10 * len(names))
            count = min(CLOSED_NAMES, fitting) // max(2, len(self._open))
            if len(names) > count:
                self._open[figure] = names = _thinned(names, count, self.random())
            self._open_bytes += ITEM_BYTES * len(names) + sum(map(len, names))

    def advance(self, now: float) -> None:
        """Close the current period if it has ended."""
        if periods := int((now - self._opened_at) // PERIOD_S):
            self._thin()
            self._closed += self._encode_open()
            self._open.clear()
            self._open_bytes = 0
            self._opened_at += periods * PERIOD_S
            while self._closed and self._closed[0][0] + PERIOD_S + WINDOW_S <= now:
                self._closed.popleft()
            for sampler in self.reads, self.writes, self.evictions:
                sampler.end_period()

    def _encode_open(self) -> Iterator[tuple[float, int, bytes]]:
        for figure, counts in self._open.items():
            names = sorted(counts)
            columns = names, [counts[x][0] for x in names], [counts[x][1] for x in names]
            # The copy drops the encoder's spare capacity.
            yield self._opened_at, figure, bytes(memoryview(msgspec.msgpack.encode(columns)))

    def samples(self, now: float) -> Iterator[tuple[int, float, Columns]]:
        """Yield a figure, the fraction of a period that is in the window, and its samples."""
        for start, figure, encoded in [*self._closed, *self._encode_open()]:
            if (fraction := min(1.0, 1 + (start + WINDOW_S - now) / PERIOD_S)) > 0:
                yield figure, fraction, _decode(encoded)


def _thinned(
    names: dict[bytes, tuple[int, int]], count: int, offset: float
) -> dict[bytes, tuple[int, int]]:
    """Return about ``count`` names. Heavy ones keep their weights and do not widen the distance."""
    weights = sorted([weight for weight, _ in names.values()])
    total = sum(weights)
    while weights[-1] * count > total:
        total -= weights.pop()
        count -= 1
    distance = -(-total // count)
    kept = {}
    position = int(offset * distance)
    for name in sorted(names):
        weight, own = item = names[name]
        if weight >= distance:
            kept[name] = item
        elif (position := position + weight) >= distance:
            kept[name] = (distance, own)
            position -= distance
    return kept
