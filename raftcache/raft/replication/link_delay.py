"""Detection of slow links, across which a leader pipelines its entries (see ``batching``).

A slow commit does not imply a slow link. If the disks or the CPU are the bottleneck, more entries
only make it slower. The *link delay* is therefore the time for which the leader is idle between
storing an entry and committing it. It affects only the timing of messages.
"""

from collections import deque
from typing import Final

from raftcache.runtime.effects import Runtime

SLOW_LINK_S: Final = 0.002
SAMPLES: Final = 16
"""The estimate is the lowest of this many samples, because a CPU quota inflates most of them."""


class LinkDelay:
    """A leader's estimate of the link delay. It samples one entry at a time."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self.seconds = 0.0
        self.is_slow = False
        self._samples = deque([0.0], maxlen=SAMPLES)
        self._index = 0
        """The sampled entry or, between samples, the last one that is too old to sample."""
        self._stored_at: float | None = None
        """The idle time at which the sampled entry was stored, or None between samples."""

    def update(self, durable_index: int, commit_index: int) -> None:
        """Call this when either index has advanced."""
        if self._stored_at is None and durable_index > self._index:
            self._index = durable_index
            self._stored_at = self._idle_time()
        if self._stored_at is not None and commit_index >= self._index:
            self._samples.append(self._idle_time() - self._stored_at)
            self.seconds = min(self._samples)
            self.is_slow = self.seconds > SLOW_LINK_S
            self._index = durable_index
            self._stored_at = None

    def _idle_time(self) -> float:
        return self._runtime.now() - self._runtime.cpu_time()
