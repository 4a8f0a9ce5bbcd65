"""Detection of slow links, across which a leader pipelines its entries (see ``batching``).

A slow commit does not imply a slow link. If the disks or the CPU are the bottleneck, more entries
only make it slower. The *link delay* is therefore the time for which the leader is idle between
storing an entry and committing it. It affects only the timing of messages.
"""

from __future__ import annotations

from typing import Final

from raftcache.runtime.effects import Runtime

RISE: Final = 1 / 32
"""Weight of a higher sample. A lower one replaces the estimate, because load only adds delay."""


class LinkDelay:
    """A leader's estimate of the link delay. It samples one entry at a time."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self.seconds = 0.0
        self._index = 0
        """The sampled entry or, between samples, the last one that is too old to sample."""
        self._stored_at: float | None = None
        """The idle time at which the sampled entry was stored, or None between samples."""

    def update(self, durable_index: int, commit_index: int) -> None:
        """Call this when either index has advanced."""
        if self._stored_at is None and durable_index > self._index:
            self._index, self._stored_at = durable_index, self._idle_time()
        if self._stored_at is not None and commit_index >= self._index:
            sample_s = self._idle_time() - self._stored_at
            self.seconds = min(sample_s, self.seconds + RISE * (sample_s - self.seconds))
            self._index, self._stored_at = durable_index, None

    def _idle_time(self) -> float:
        return self._runtime.now() - self._runtime.cpu_time()
