"""Password hashing and verification.

A stored hash is either a *digest*, the hexadecimal SHA-256 that Redis uses, or a *slow hash*,
``scrypt:SALT:KEY`` (RFC 7914). The slow hash is derived from the digest, so a rule that names a
digest matches both forms.
"""

import asyncio
import hashlib
import hmac
import re
from collections import OrderedDict, deque
from collections.abc import Callable, Hashable, Iterable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

HASH: Final = re.compile(rb"[0-9a-f]{64}|scrypt:[0-9a-f]{32}:[0-9a-f]{64}")
SALT_BYTES: Final = 16
SCRYPT: Final = {"n": 2**14, "r": 8, "p": 1, "dklen": 32}
"""scrypt parameters, which cost 16 MB and about 50 ms per hash. Stored hashes do not record them,
so different parameters need a prefix other than ``scrypt:`` (see ``HASH``).
"""
MAX_WAITING: Final = 2048
"""Limits the queued attempts. Beyond it, the oldest one of the longest queue is dropped."""
MAX_REMEMBERED: Final = 16_384
"""Limits the unverified and wrong passwords that are recognized when they are sent again."""
MAX_HTTP_WAIT_S: Final = 0.2
"""Wait behind wrong passwords after which an HTTP request gets 503, before its client hedges."""
FAILURE_PAUSE_S: Final = 0.1
"""Pause after a wrong password, which limits the hashing of guesses to 33% of one CPU."""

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
    hashes: tuple[bytes, ...]
    is_connected: Callable[[], bool]
    done: Callable[[], None]
    """Called once ``check_cached`` has the result, or when the attempt is dropped."""
    deadline: float
    """Loop time after which a wrong password in the same queue drops the attempt."""


class _Queue(deque[AuthAttempt]):
    takes_newest = False


class PasswordVerifier:
    """Verifies passwords against scrypt hashes, one at a time and off the event loop.

    A password is hashed only once, whether it is correct or not. Each combination of client address
    and user has its own queues, which are served round-robin. So that guesses cannot lock out a
    client that shares their address, repeated passwords have a separate queue, and each queue is
    served from both ends in turn.
    """

    def __init__(self, in_thread: InThread) -> None:
        self.in_thread = in_thread
        self._digests: dict[bytes, bytes] = {}
        """Digests of the verified passwords, by slow hash."""
        self._is_wrong = OrderedDict[tuple[bytes, tuple[bytes, ...]], bool]()
        """Whether a hash has shown a recent attempt to be wrong, by digest and stored hashes."""
        self._queues: dict[Hashable, _Queue] = {}
        """Pending attempts, in round-robin order."""
        self._busy = False

    def check_cached(self, digest: bytes, hashes: tuple[bytes, ...]) -> bool | None:
        """Return whether the password matches, or None if a slow hash must be computed first."""
        known = [self._digests.get(each, each) for each in hashes]
        if any(hmac.compare_digest(each, digest) for each in known):
            return True
        is_open = any(map(salt_of, known)) and not self._is_wrong.get((digest, hashes))
        return None if is_open else False

    def keep_only(self, hashes: Iterable[bytes]) -> None:
        """Prune the cache of verified passwords to those whose hash is in ``hashes``."""
        self._digests = {each: self._digests[each] for each in hashes if each in self._digests}

    def add(self, source: Hashable, attempt: AuthAttempt) -> None:
        is_repeated = attempt[:2] in self._is_wrong
        self._remember(attempt, is_wrong=False)
        self._queues.setdefault((source, is_repeated), _Queue()).append(attempt)
        if sum(map(len, self._queues.values())) > MAX_WAITING:
            longest = max(self._queues, key=lambda each: len(self._queues[each]))
            asyncio.get_running_loop().call_soon(self._queues[longest].popleft().done)
            if not self._queues[longest]:
                del self._queues[longest]
        if not self._busy:
            self._next()

    def _remember(self, attempt: AuthAttempt, *, is_wrong: bool) -> None:
        self._is_wrong[attempt[:2]] = is_wrong
        if len(self._is_wrong) > MAX_REMEMBERED:
            self._is_wrong.popitem(last=False)

    def _next(self) -> None:
        self._busy = True
        while self._queues:
            source = next(iter(self._queues))
            queue = self._queues.pop(source)
            queue.takes_newest = not queue.takes_newest
            attempt = queue.pop() if queue.takes_newest else queue.popleft()
            if queue:
                self._queues[source] = queue
            if attempt.is_connected() and self.check_cached(attempt.digest, attempt.hashes) is None:
                hashing = self.in_thread(partial(matching_hashes, attempt.digest, attempt.hashes))
                hashing.add_done_callback(partial(self._on_hashed, source, attempt))
                return
            asyncio.get_running_loop().call_soon(attempt.done)
        self._busy = False

    def _on_hashed(
        self, source: Hashable, attempt: AuthAttempt, hashing: asyncio.Future[list[bytes]]
    ) -> None:
        if hashing.cancelled():
            return
        loop = asyncio.get_running_loop()
        matches = [] if hashing.exception() else hashing.result()
        self._digests.update(dict.fromkeys(matches, attempt.digest))
        self._remember(attempt, is_wrong=not (matches or hashing.exception()))
        for name, queue in [*self._queues.items()]:
            for each in [queue.popleft() for _ in range(len(queue))]:
                is_late = name == source and not matches and each.deadline < loop.time()
                if is_late or each[:2] == attempt[:2]:
                    loop.call_soon(each.done)
                else:
                    queue.append(each)
            if not queue:
                del self._queues[name]
        loop.call_later(0 if matches else FAILURE_PAUSE_S, self._next)
        attempt.done()
