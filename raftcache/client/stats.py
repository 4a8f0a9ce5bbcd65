"""The counters of a client."""

from typing import NamedTuple


class Stats(NamedTuple):
    """The counters of a client and all its namespaces, in the current process.

    Each key that is read counts as one near hit, remote hit or miss, unless the read raises an
    error. `get_or_compute` counts once per call, and as a miss if it waits for another caller.
    The reads of locks, watches and `command` do not count.

    Attributes:
        near_hits: Reads that found a value in the near cache.
        remote_hits: Reads that found the key in the cluster.
        misses: Reads that found no value, including those that the near cache served.
        retries: Attempts after the first of any request, because a node failed or was slow.
    """

    near_hits: int
    remote_hits: int
    misses: int
    retries: int


class Counters:
    """The mutable form of ``Stats``.

    It has no lock, because a signal handler may use the client. CPython does not switch threads
    within ``+=`` on an attribute, provided that the right-hand side contains no call.
    """

    __slots__ = ("misses", "near_hits", "remote_hits", "retries")

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self.near_hits = self.remote_hits = self.misses = self.retries = 0

    def count_reads(self, reads: int, hits: int, near_hits: int = 0) -> None:
        self.near_hits += near_hits
        self.remote_hits += hits - near_hits
        self.misses += reads - hits
