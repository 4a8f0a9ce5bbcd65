"""Hashes of passwords, and ``Verifier``, which compares passwords with them.

A hash is a password's SHA-256 in hexadecimal, its *digest*, as Redis has it; or a slow one,
``scrypt:SALT:KEY`` (RFC 7914), which is made of the digest. So rules that name a digest find both.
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
"""16 MB and about 50 ms for each hash. Other parameters would need another name in ``HASH``."""
MAX_WAITING: Final = 1024
MAX_WAITING_ALIKE: Final = 256
"""Logins that wait for a slow hash: all, and those of one address as one user."""
REST_S: Final = 0.1
"""Pause after the slow hash of a wrong password: guessers get a third of one processor."""

InThread = Callable[[Callable[[], Any]], asyncio.Future[Any]]


def digest_of(password: bytes) -> bytes:
    """The quick hash of a password."""
    return hashlib.sha256(password).hexdigest().encode()


def salt_of(hashed: bytes) -> bytes:
    """The salt of a slow hash, in hexadecimal; empty for a digest."""
    return hashed.split(b":")[1] if b":" in hashed else b""


def slow_hash(digest: bytes, salt: bytes) -> bytes:
    """The slow hash of a password. Not to be called on the event loop."""
    return b"scrypt:%b:%b" % (salt, hashlib.scrypt(digest, salt=salt, **SCRYPT).hex().encode())


def matching(
    digest: bytes, hashes: Sequence[bytes], slow: Callable[[bytes, bytes], bytes] = slow_hash
) -> list[bytes]:
    """Those of ``hashes`` that are of the password with this digest."""
    made = {salt: slow(digest, salt) if salt else digest for salt in {*map(salt_of, hashes)}}
    return [each for each in hashes if hmac.compare_digest(each, made[salt_of(each)])]


class Attempt(NamedTuple):
    """A password that waits to be compared with ``hashes``."""

    digest: bytes
    hashes: Sequence[bytes]
    wanted: Callable[[], bool]
    """Whether its client is still there."""
    done: Callable[[], None]


class Verifier:
    """Computes slow hashes, one at a time and off the event loop, and remembers the digest of each
    right password. Addresses and users take turns, so that guessers delay few but themselves."""

    def __init__(self, in_thread: InThread) -> None:
        self.in_thread = in_thread
        self._digests: dict[bytes, bytes] = {}
        """By slow hash."""
        self._queues: dict[Hashable, deque[Attempt]] = {}
        """In the order of their turns."""
        self._waiting = 0
        self._busy = False

    def knows(self, digest: bytes, hashes: Iterable[bytes]) -> bool | None:
        """Whether a password is right; ``None``: only a slow hash can tell."""
        known = [self._digests.get(each, each) for each in hashes]
        if any(hmac.compare_digest(each, digest) for each in known):
            return True
        return None if any(map(salt_of, known)) else False

    def keep_only(self, hashes: Iterable[bytes]) -> None:
        """Forget the passwords of all other hashes."""
        self._digests = {each: self._digests[each] for each in hashes if each in self._digests}

    def add(self, source: Hashable, attempt: Attempt) -> bool:
        """Have ``done`` called when ``knows`` says whether the password is right. False: too many
        wait."""
        alike = len(self._queues.get(source, ()))
        if alike >= MAX_WAITING_ALIKE or (alike and self._waiting >= MAX_WAITING):
            return False
        if self._waiting >= 2 * MAX_WAITING:  # the first of each source has a place for longer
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
            if attempt.wanted() and self.knows(attempt.digest, attempt.hashes) is None:
                hashing = self.in_thread(partial(matching, attempt.digest, attempt.hashes))
                hashing.add_done_callback(partial(self._hashed, attempt))
                return
            asyncio.get_running_loop().call_soon(attempt.done)
        self._busy = False

    def _hashed(self, attempt: Attempt, hashing: asyncio.Future[list[bytes]]) -> None:
        if hashing.cancelled():
            return
        right = [] if hashing.exception() else hashing.result()
        self._digests.update(dict.fromkeys(right, attempt.digest))
        asyncio.get_running_loop().call_later(0 if right else REST_S, self._next)
        attempt.done()
