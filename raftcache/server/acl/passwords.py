"""Password hashing and verification.

A stored hash is either a *digest*, the hexadecimal SHA-256 that Redis uses, or a *slow hash*,
``scrypt:SALT:KEY`` (RFC 7914). The slow hash is derived from the digest, so a rule that names a
digest matches both forms.
"""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import re
from collections import deque
from collections.abc import Callable, Hashable, Iterable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

HASH: Final = re.compile(rb"[0-9a-f]{64}|scrypt:[0-9a-f]{32}:[0-9a-f]{64}")
SALT_BYTES: Final = 16
SCRYPT: Final = {"n": 2**14, "r": 8, "p": 1, "dklen": 32}
"""scrypt parameters, which cost 16 MB and about 50 ms per hash. Stored hashes do not record them,
so different parameters need a prefix other than ``scrypt:`` (see ``HASH``).
"""
MAX_WAITING: Final = 1024
MAX_WAITING_PER_SOURCE: Final = 256
"""Limits the queued attempts of one client address for one user."""
FAILURE_PAUSE_S: Final = 0.1
"""Pause after a wrong password, which limits brute-force attempts to 33% of one CPU."""

InThread = Callable[[Callable[[], Any]], asyncio.Future[Any]]


def digest_of(password: bytes) -> bytes:
    return hashlib.sha256(password).hexdigest().encode()


def salt_of(hashed: bytes) -> bytes:
    """Return the hexadecimal salt of a slow hash, or empty bytes for a digest."""
    return hashed.split(b":")[1] if b":" in hashed else b""


def slow_hash(digest: bytes, salt: bytes) -> bytes:
    """Return the scrypt hash of a password digest. Must not be called on the event loop."""
    return b"scrypt:%b:%b" % (salt, hashlib.scrypt(digest, salt=salt, **SCRYPT).hex().encode())


def matching_hashes(
    digest: bytes, hashes: Sequence[bytes], slow: Callable[[bytes, bytes], bytes] = slow_hash
) -> list[bytes]:
    """Return the members of ``hashes`` that match the password with this digest."""
    computed = {salt: slow(digest, salt) if salt else digest for salt in {*map(salt_of, hashes)}}
    return [each for each in hashes if hmac.compare_digest(each, computed[salt_of(each)])]


class AuthAttempt(NamedTuple):
    """A queued comparison of a client's password digest with the user's stored hashes."""

    digest: bytes
    hashes: Sequence[bytes]
    is_connected: Callable[[], bool]
    done: Callable[[], None]


class PasswordVerifier:
    """Verifies passwords against scrypt hashes, one at a time and off the event loop.

    A correct password is hashed only once, because its SHA-256 digest is then cached. Each
    combination of client address and user has its own queue of attempts. The queues are served
    round-robin, so a brute-force attack barely delays other clients.
    """

    def __init__(self, in_thread: InThread) -> None:
        self.in_thread = in_thread
        self._digests: dict[bytes, bytes] = {}
        """Digests of the verified passwords, by slow hash."""
        self._queues: dict[Hashable, deque[AuthAttempt]] = {}
        """Pending attempts by source (client address and user), in round-robin order."""
        self._waiting = 0
        self._busy = False

    def check_cached(self, digest: bytes, hashes: Iterable[bytes]) -> bool | None:
        """Return whether the password matches, or None if a slow hash must be computed first."""
        known = [self._digests.get(each, each) for each in hashes]
        if any(hmac.compare_digest(each, digest) for each in known):
            return True
        return None if any(map(salt_of, known)) else False

    def keep_only(self, hashes: Iterable[bytes]) -> None:
        """Prune the cache of verified passwords to those whose hash is in ``hashes``."""
        self._digests = {each: self._digests[each] for each in hashes if each in self._digests}

    def add(self, source: Hashable, attempt: AuthAttempt) -> bool:
        """Queue an attempt for hashing, or return False if the queue is full.

        When ``attempt.done`` is called, ``check_cached`` returns True if the password was correct.
        """
        queued = len(self._queues.get(source, ()))
        if queued >= MAX_WAITING_PER_SOURCE or (queued and self._waiting >= MAX_WAITING):
            return False
        if self._waiting >= 2 * MAX_WAITING:  # hard limit, even for a source's first attempt
            return False
        self._queues.setdefault(source, deque()).append(attempt)
        self._waiting += 1
        if not self._busy:
            self._next()
        return True

    def _next(self) -> None:
        self._busy = True
        while self._queues:
            source = next(iter(self._queues))
            queue = self._queues.pop(source)
            attempt = queue.popleft()
            self._waiting -= 1
            if queue:
                self._queues[source] = queue
            if attempt.is_connected() and self.check_cached(attempt.digest, attempt.hashes) is None:
                hashing = self.in_thread(partial(matching_hashes, attempt.digest, attempt.hashes))
                hashing.add_done_callback(partial(self._on_hashed, attempt))
                return
            asyncio.get_running_loop().call_soon(attempt.done)
        self._busy = False

    def _on_hashed(self, attempt: AuthAttempt, hashing: asyncio.Future[list[bytes]]) -> None:
        if hashing.cancelled():
            return
        matches = [] if hashing.exception() else hashing.result()
        self._digests.update(dict.fromkeys(matches, attempt.digest))
        asyncio.get_running_loop().call_later(0 if matches else FAILURE_PAUSE_S, self._next)
        attempt.done()
