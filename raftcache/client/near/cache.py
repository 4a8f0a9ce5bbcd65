"""The near cache: copies of keys in the application's memory, whose reads are linearizable.

This is the client's side of the lease protocol (docs/develop/write-a-client.md). It performs
no I/O, so the simulator runs it unchanged. ``listener`` connects it to a node.

Safety depends only on the clock, which every read consults. If revocations are not received or not
processed, writers wait until the leases have expired.

No method waits for a lock, because a signal handler or a finalizer may use the client, or raise an
exception, in the middle of any of them. A revocation therefore only has to mark copies. Changes to
the ``cachetools`` cache are optional, and are skipped while another one is in progress.
"""

import binascii
import contextlib
import json
import math
import mmap
import sys
from collections.abc import Callable
from os import getpid
from types import MethodType
from typing import Final

from cachetools import Cache

from raftcache.common.lease_clock import LEASE_CLOCK, clock_gettime

RELEASE: Final = json.dumps({"release": True})
"""The message that releases all leases."""
FORGET_AFTER_S: Final = 600.0
"""Time for which the client keeps its record of an expired near cache lease."""
_MADV_WIPEONFORK: Final = 18


def _fork_detector() -> bytes | mmap.mmap:
    """Return memory whose first byte is 1 only in this process, or always 0 if that is unsupported.

    uWSGI forks without running Python's hooks, and ``getpid`` would double the cost of a hit.
    """
    if sys.platform == "linux":
        with contextlib.suppress(OSError):
            page = mmap.mmap(-1, 1, mmap.MAP_PRIVATE)
            page.madvise(_MADV_WIPEONFORK)
            page[0] = 1
            return page
    return b"\0"


class _Lease:
    """A lease from one group's leader, which covers all keys cached under its session ID."""

    __slots__ = ("until",)

    def __init__(self) -> None:
        self.until = -math.inf


class Copy:
    """The result of a read, as an item of the application's ``cachetools`` cache.

    Its length is that of the key and the value, so ``getsizeof=len`` limits a cache in bytes.
    """

    __slots__ = (
        "expires_at",
        "generation",
        "key",
        "lease",
        "read_at",
        "ttl",
        "until",
        "value",
        "version",
    )

    def __init__(self, key: bytes, read_at: float, generation: object) -> None:
        self.key = key
        self.generation = generation
        """The cache's generation when the read began, or None once the copy is revoked."""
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


class NearCache:
    """The cached keys of one process, and their leases. All methods are thread-safe.

    ``copies`` stores the copies and determines their eviction. The constructor empties it.
    """

    def __init__(
        self,
        copies: Cache[bytes, Copy],
        clock_gettime: Callable[[int], float] = clock_gettime,
    ) -> None:
        if not isinstance(copies, Cache):
            raise TypeError("near must be a cachetools cache, such as cachetools.LRUCache(10_000).")
        copies.clear()
        self.copies = copies
        self._clock_gettime = clock_gettime
        # The base class only looks into a dict, which is safe during an update.
        self._peek: Callable[[bytes], Copy] = MethodType(Cache.__getitem__, copies)
        self._updating: dict[None, object] = {}
        """The token of the ``_update`` call in progress, if any."""
        self._generation = object()
        """Replaced to revoke all copies at once."""
        self._pid = getpid()
        self._unforked = _fork_detector()
        self.holder: str | None = None
        """The client ID for requesting leases, or None while ``/v1/leases`` is disconnected."""
        self.prefixes: tuple[bytes, ...] = ()
        """Prefixes of the keys that the cluster allows to be cached."""
        self._leases: dict[int, _Lease] = {}
        """The leases by session ID."""
        self._reads: set[Copy] = set()
        """The reads in flight."""
        self._released = False

    def now(self) -> float:
        """Return the time in seconds on the clock by which leases expire."""
        return self._clock_gettime(LEASE_CLOCK)

    # -- reads

    def get(self, key: bytes) -> Copy | None:
        """Return the cached copy of ``key`` if it is still valid, otherwise None."""
        try:
            copy = self._peek(key)
        except KeyError:
            return None
        if self._clock_gettime(LEASE_CLOCK) >= copy.until:
            self._update(self._revalidate, copy)
            if self.now() >= copy.until:
                return None
        # This must follow the revalidation: a lease is renewed once a revocation is acknowledged.
        if copy.generation is self._generation and (self._unforked[0] or self._pid == getpid()):
            return copy
        return None

    def _update(self, change: Callable[..., object], *args: object) -> None:
        """Call ``change`` with exclusive access to ``copies``, unless another caller has it."""
        token = object()
        try:
            # Unlike with a lock, the exception handler can always determine who has the access.
            if self._updating.setdefault(None, token) is token:
                change(*args)
                self._updating.clear()
        except BaseException:
            if self._updating.get(None) is token:
                self.copies.clear()  # its order or its size may be half updated
                self._updating.clear()
            raise

    def _revalidate(self, copy: Copy) -> None:
        """Extend the validity of ``copy`` if its lease has been renewed since the last check.

        Only this call counts as an access for the eviction policy, which therefore sees at most one
        hit per lease period.
        """
        if self.copies.get(copy.key) is copy:  # an evicted copy receives no revocations
            copy.until = min(copy.lease.until, copy.expires_at)

    def begin_read(self, key: bytes) -> Copy:
        """Register a read before it is sent. ``end_read`` must follow, even if the read fails."""
        self._reads.add(copy := Copy(key, self.now(), self._generation))
        return copy

    def end_read(self, copy: Copy, grant: bytes | None) -> None:
        """Cache the completed ``copy`` if ``grant``, the ``Raftcache-Lease`` header, allows it."""
        try:
            if grant is not None and copy.generation is self._generation and not self._released:
                self._update(self._store, copy, *map(int, grant.split()))
        finally:
            self._reads.discard(copy)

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
        if self.copies.getsizeof(copy) <= self.copies.maxsize:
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
            keys = None if listed is None else {*map(binascii.a2b_base64, listed)}
        except (KeyError, TypeError) as error:
            raise ValueError(f"malformed message: {text[:200]}") from error
        self._revoke(keys)
        return json.dumps({"ack": message["revoke"]})

    def _revoke(self, keys: set[bytes] | None) -> None:
        """Drop the copies of ``keys``, or all copies, including those that are still in transit."""
        if keys is None:
            self._generation = object()
            self._update(self.copies.clear)
            return
        # The reads come first, because a copy is stored before it leaves them.
        for copy in self._reads.copy():
            if copy.key in keys:
                copy.generation = None
        for key in keys:
            with contextlib.suppress(KeyError):
                self._peek(key).generation = None
                self._update(self.copies.pop, key, None)

    def reset(self) -> None:
        """Drop all copies, and cache nothing until a node assigns a new client ID."""
        self.holder = None
        self._revoke(None)

    def release(self) -> str:
        """Stop caching permanently, and return the message that releases the leases."""
        self._released = True
        self.reset()
        return RELEASE

    def after_fork(self) -> None:
        """Discard the parent's state in a child process.

        The parent acknowledges revocations without knowing that the child has the same copies.
        """
        self.holder = None
        self._updating = {}
        self._reads = set()
        self._revoke(None)
        self._pid = getpid()
        self._unforked = _fork_detector()
