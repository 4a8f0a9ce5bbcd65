"""The near cache: copies of keys in the application's memory, whose reads are linearizable.

This is the client's side of the lease protocol (docs/reference/near-cache-protocol.md). It performs
no I/O, so the simulator runs it unchanged. ``near_listener`` connects it to a node.

Safety depends only on the clock, which every read consults. If revocations are not received or not
processed, writers wait until the leases have expired.
"""

from __future__ import annotations

import binascii
import contextlib
import json
import math
import sys
import threading
import time
from collections.abc import Callable
from types import MethodType
from typing import Final

from cachetools import Cache

CLOCK: Final[int | None] = getattr(
    time, "CLOCK_MONOTONIC" if sys.platform == "darwin" else "CLOCK_BOOTTIME", None
)
"""Unlike ``time.monotonic``, this clock runs during a suspend, so leases still expire."""
FORGET_AFTER_S: Final = 600.0
"""Time for which the client keeps its record of an expired near cache lease."""


class _Lease:
    """A lease from one group's leader, which covers all keys cached under its session ID."""

    __slots__ = ("until",)

    def __init__(self) -> None:
        self.until = -math.inf


class Copy:
    """The result of a read, as an item of the application's ``cachetools`` cache.

    Its length is that of the key and the value, so ``getsizeof=len`` limits a cache in bytes.
    """

    __slots__ = ("expires_at", "key", "lease", "read_at", "ttl", "until", "value", "version")

    def __init__(self, key: bytes, read_at: float) -> None:
        self.key = key
        self.read_at = read_at
        """The time just before the read request was sent."""
        self.value: bytes | None = None
        """The value, or None if the key does not exist."""
        self.version = 0
        self.ttl: float | None = None
        """The key's remaining time to live at ``read_at`` in seconds, if it expires."""
        self.lease = _Lease()
        self.expires_at = math.inf
        """The earliest time at which the key's TTL may end."""
        self.until = -math.inf
        """The end of the TTL or of the lease, whichever is earlier, as of the last check."""

    def __len__(self) -> int:
        return len(self.key) + len(self.value or b"")

    def invalidate(self) -> None:
        """Make the copy permanently unusable."""
        self.until = self.expires_at = -math.inf


class NearCache:
    """The cached keys of one process, and their leases. All methods are thread-safe.

    ``copies`` stores the copies and determines their eviction. The constructor empties it.
    """

    def __init__(
        self,
        copies: Cache[bytes, Copy],
        clock_gettime: Callable[[int], float] = time.clock_gettime,
    ) -> None:
        if not isinstance(copies, Cache):
            raise TypeError("near must be a cachetools cache, such as cachetools.LRUCache(10_000).")
        if CLOCK is None:
            raise NotImplementedError("The near cache is available only on Linux and macOS.")
        copies.clear()
        self.copies, self._clock_gettime, self._clock = copies, clock_gettime, CLOCK
        # The base class only looks into a dict, so a hit needs no lock.
        self._peek: Callable[[bytes], Copy] = MethodType(Cache.__getitem__, copies)
        self.lock = threading.Lock()
        self.holder: str | None = None
        """The client ID for requesting leases, or None while ``/v1/leases`` is disconnected."""
        self.prefixes: tuple[bytes, ...] = ()
        """Prefixes of the keys that the cluster allows to be cached."""
        self._leases: dict[int, _Lease] = {}
        """The leases by session ID."""
        self._reads: dict[bytes, list[Copy]] = {}
        """The reads in flight whose results may still be cached, by key."""
        self._released = False

    def now(self) -> float:
        """Return the time in seconds on the clock by which leases expire."""
        return self._clock_gettime(self._clock)

    # -- reads

    def get(self, key: bytes) -> Copy | None:
        """Return the cached copy of ``key`` if it is still valid, otherwise None."""
        try:
            copy = self._peek(key)
        except KeyError:
            return None
        if self._clock_gettime(self._clock) < copy.until:
            return copy
        return self._revalidate(copy)

    def _revalidate(self, copy: Copy) -> Copy | None:
        """Return ``copy`` if its lease has been renewed since the last check.

        Only this call counts as an access for the eviction policy, which therefore sees at most one
        hit per lease period.
        """
        with self.lock:
            if self.copies.get(copy.key) is not copy:
                return None
            copy.until = min(copy.lease.until, copy.expires_at)
            return copy if self.now() < copy.until else None

    def begin_read(self, key: bytes) -> Copy:
        """Register a read before it is sent. ``end_read`` must follow, even if the read fails."""
        copy = Copy(key, self.now())
        with self.lock:
            self._reads.setdefault(key, []).append(copy)
        return copy

    def end_read(self, copy: Copy, grant: bytes | None) -> None:
        """Cache the completed ``copy`` if ``grant``, the ``Raftcache-Lease`` header, allows it."""
        with self.lock:
            reads = self._reads.get(copy.key, [])
            if copy not in reads:
                return  # the key was revoked, possibly after the node had granted this copy
            reads.remove(copy)
            if not reads:
                del self._reads[copy.key]
            if grant is not None and not self._released:
                self._store(copy, *map(int, grant.split()))

    def _store(self, copy: Copy, session: int, lease_ms: int, ttl_ms: int) -> None:
        start = copy.read_at
        if session not in self._leases:
            cutoff = start - FORGET_AFTER_S
            self._leases = {key: x for key, x in self._leases.items() if x.until > cutoff}
        lease = copy.lease = self._leases.setdefault(session, copy.lease)
        lease.until = max(lease.until, start + lease_ms / 1000)
        if ttl_ms >= 0:
            copy.expires_at = start + ttl_ms / 1000
        copy.until = min(lease.until, copy.expires_at)
        self._drop(copy.key)
        with contextlib.suppress(ValueError):  # the copy is larger than the whole cache
            self.copies[copy.key] = copy

    # -- messages

    def receive(self, text: str) -> str | None:
        """Handle a message and return its reply, if any. A malformed one raises ``ValueError``."""
        try:
            message = json.loads(text)
            if "holder" in message:
                self.prefixes = tuple(map(binascii.a2b_base64, message["prefixes"]))
                self.holder = message["holder"]
            if "revoke" not in message:
                return None
            listed = message["keys"]
            keys = None if listed is None else [*map(binascii.a2b_base64, listed)]
        except (KeyError, TypeError) as error:
            raise ValueError(f"malformed message: {text[:200]}") from error
        self._revoke(keys)
        return json.dumps({"ack": message["revoke"]})

    def _revoke(self, keys: list[bytes] | None) -> None:
        """Drop the copies of ``keys``, or all copies, including those that are still in transit."""
        with self.lock:
            for key in [*self._reads, *Cache.__iter__(self.copies)] if keys is None else keys:
                self._reads.pop(key, None)
                self._drop(key)

    def _drop(self, key: bytes) -> None:
        # A ``TTLCache`` hides its expired items from ``pop``, but not from ``_peek``.
        if Cache.__contains__(self.copies, key):
            self._peek(key).invalidate()
            self.copies.pop(key, None)

    def release(self) -> str:
        """Stop caching permanently, and return the message that releases the leases."""
        self._released, self.holder = True, None
        self._revoke(None)
        return json.dumps({"release": True})

    def after_fork(self) -> None:
        """Discard the parent's state in a child process.

        The parent acknowledges revocations without knowing that the child has the same copies.
        """
        self.lock, self.holder = threading.Lock(), None
        self._revoke(None)
