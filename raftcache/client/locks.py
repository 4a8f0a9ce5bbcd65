"""Locks with fencing tokens, which are renewed in the background.

A lock is a key that is created with ``If-None-Match: *`` and a TTL. Renewal and release are
conditional on the fencing token, so they succeed only if the lock was held without interruption.
"""

from __future__ import annotations

import contextlib
import math
import os
from collections.abc import Hashable
from typing import Any, Final, Self

from raftcache.client.dispatcher import Request, Retry
from raftcache.client.drivers import Event, run
from raftcache.client.errors import (
    Conflict,
    Error,
    InvalidRequest,
    LockLost,
    LockTimeout,
    OutcomeUnknown,
    Unavailable,
)
from raftcache.client.operations import IF_ABSENT, Key, Operations, key_target
from raftcache.client.options import Duration, milliseconds, seconds

RENEWALS_PER_TTL: Final = 3
VALID_FRACTION: Final = 0.95
"""Fraction of its TTL during which a lock counts as held. The rest allows for clock drift."""
WAIT_INTERVAL_S: Final = 1.0
"""Timeout of each blocking read on a lock, which bounds the delay if the node fails."""
MIN_REQUEST_TIMEOUT_S: Final = 1.0
"""Minimum timeout of each request to acquire a lock, even if less of the lock's timeout remains."""


class _Hold:
    """One acquisition of a lock."""

    def __init__(self, token: int, renewed_at: float, released: Event) -> None:
        self.token, self.released = token, released
        self.renewed_at = renewed_at
        """Time at which the last successful acquire or renew request was first sent."""
        self.lost = False
        self.pid = os.getpid()


class _LockBase:
    """The implementation of ``Lock`` and ``AsyncLock``."""

    def __init__(
        self, keys: Operations[Any], key: Key, ttl: Duration, timeout: Duration | None
    ) -> None:
        self._keys, self._key, self._name = keys, key, keys._name(key)
        self._now = keys._driver.boottime
        self._ttl_ms = milliseconds(ttl)
        if not self._ttl_ms:
            raise InvalidRequest("The ttl of a lock must be finite.")
        self._ttl = self._ttl_ms / 1000
        self._timeout = (
            math.inf if timeout is None else seconds(timeout, "timeout", allow_zero=True)
        )
        self._holds: dict[Hashable, _Hold] = {}
        """The acquisitions of the lock, by thread or task. At most one of them is still valid."""

    def _owner(self) -> Hashable:
        """Return the only thread or task that has acquired the lock, or else the caller."""
        owners = list(self._holds)
        return owners[0] if len(owners) == 1 else self._keys._driver.caller()

    @property
    def token(self) -> int:
        """The fencing token, which is greater than that of every earlier holder of the lock.

        Raises:
            RuntimeError: The lock has not been acquired.
        """
        if (hold := self._holds.get(self._owner())) is None:
            raise RuntimeError("The lock has not been acquired.")
        return hold.token

    @property
    def held(self) -> bool:
        """Whether the lock is acquired, was last renewed within its TTL, and its client is open."""
        if self._keys._dispatcher.closed:
            return False
        hold = self._holds.get(self._owner())
        return hold is not None and hold.pid == os.getpid() and self._is_valid(hold)

    def _is_valid(self, hold: _Hold) -> bool:
        return not hold.lost and self._now() < hold.renewed_at + self._ttl * VALID_FRACTION

    def _request_timeout(self, deadline: float) -> float | None:
        """Return the timeout of one request to acquire the lock, or None for the default."""
        if not self._timeout:
            return None
        return min(
            self._keys._dispatcher.timeout, max(deadline - self._now(), MIN_REQUEST_TIMEOUT_S)
        )

    async def _acquire(self) -> None:
        keys, driver = self._keys, self._keys._driver
        if (own := self._holds.get(driver.caller())) is not None and own.pid == os.getpid():
            raise RuntimeError("The lock is already acquired. Locks are not reentrant.")
        deadline, holder = self._now() + self._timeout, driver.process_name().encode()
        while True:
            request, sent_at = (
                keys._put_request(self._name, holder, self._ttl_ms, IF_ABSENT),
                self._now(),
            )
            request.timeout = self._request_timeout(deadline)
            try:
                token = int((await keys._send(request)).headers[b"raftcache-fencing-token"])
                hold = _Hold(token, sent_at, driver.event())
                # After a failover, the recorded response may be older than the TTL.
                if self._is_valid(hold) or await self._renew(hold):
                    break
                version = 0
            except Conflict as conflict:
                version = conflict.version
            except BaseException:
                if request.in_doubt:
                    driver.spawn(self._abandon(request))
                raise
            while version and (remaining := deadline - self._now()) > 0:
                try:
                    wait = min(remaining, WAIT_INTERVAL_S)
                    timeout = self._request_timeout(deadline - wait)
                    response = await keys._wait_for_change(self._name, version, wait, timeout)
                    if response.status != 304:
                        break
                except Unavailable:  # the nodes may only have reached max_watchers
                    if self._now() < deadline:
                        break
            else:
                if self._now() >= deadline:
                    raise LockTimeout(f"Timed out waiting for the lock {self._key!r}.")
        self._holds = {k: v for k, v in list(self._holds.items()) if v.pid == hold.pid}
        self._holds[driver.caller()] = hold
        driver.spawn(self._keep_alive(hold))

    async def _abandon(self, acquisition: Request) -> None:
        """Release the lock if an interrupted acquisition was applied. Otherwise, it expires."""
        acquisition.timeout = None
        with contextlib.suppress(Error, RuntimeError):
            response = await self._keys._send(acquisition)
            await self._delete(int(response.headers[b"raftcache-fencing-token"]))

    async def _renew(self, hold: _Hold) -> bool:
        """Extend the lock, and return whether it is still held."""
        query = b"/expire?ttl=%dms&fencing_token=%d" % (self._ttl_ms, hold.token)
        request = Request(Retry.WITH_KEY, b"POST", key_target(self._name, query), body=b"")
        # Leave time to try other nodes before the lock expires.
        request.timeout, sent_at = (
            min(self._keys._dispatcher.timeout, max(self._ttl, 0.2)),
            self._now(),
        )
        try:
            hold.lost = (await self._keys._send(request)).status == 404
        except Conflict:
            hold.lost = True
        hold.renewed_at = sent_at
        return not hold.lost

    async def _keep_alive(self, hold: _Hold) -> None:
        driver, interval = self._keys._driver, self._ttl / RENEWALS_PER_TTL
        pause = hold.renewed_at + interval - self._now()
        while not hold.lost:
            await driver.wait_for_event(hold.released, max(pause, 0))
            if hold.released.is_set() or self._keys._dispatcher.closed or hold.pid != os.getpid():
                return
            try:
                await self._renew(hold)
                pause = hold.renewed_at + interval - self._now()
            except (Error, RuntimeError):
                pause = min(interval / 4, WAIT_INTERVAL_S)

    async def _delete(self, token: int) -> bool:
        target = key_target(self._name, b"?fencing_token=%d" % token)
        request = Request(Retry.WITH_KEY, b"DELETE", target)
        request.ignores_close = True
        try:
            return (await self._keys._send(request)).status != 404
        except Conflict:
            return False

    async def _release(self, *, quiet: bool = False) -> None:
        """Release the lock. If ``quiet`` is set, do not report its loss."""
        if (hold := self._holds.pop(self._owner(), None)) is None:
            raise RuntimeError("The lock has not been acquired.")
        if hold.pid != os.getpid():
            return  # the lock belongs to the parent process
        hold.released.set()
        was_held = self._is_valid(hold)
        # If the lock cannot be deleted, it expires.
        with contextlib.suppress(Unavailable, OutcomeUnknown):
            was_held = not hold.lost and await self._delete(hold.token)
        if not was_held and not quiet:
            raise LockLost(f"The lock {self._key!r} expired or was removed while it was held.")


class Lock(_LockBase):
    """A distributed lock and context manager, which a daemon thread renews while it is held.

    Several threads may share the object. The lock is not reentrant, and a forked child does not
    inherit it.
    """

    def acquire(self) -> None:
        """Wait for the lock and acquire it.

        Creates the key with `If-None-Match: *`, and then renews it 3 times per TTL.

        Raises:
            LockTimeout: Another client held the lock until the timeout.
            Unavailable: The cluster did not respond in time. The lock was not acquired.
            OutcomeUnknown: The caller does not hold the lock, but its key may have been created.
                The client removes the key in the background, or else it expires.
            RuntimeError: The caller has already acquired the lock.
        """
        run(self._acquire())

    def release(self) -> None:
        """Release the lock. If the cluster is unavailable, the lock expires instead.

        The key is deleted only if it still has this holder's fencing token.

        Raises:
            LockLost: The lock may not have been held for the whole time since `acquire`.
            RuntimeError: The lock has not been acquired.
        """
        run(self._release())

    def __enter__(self) -> Self:
        self.acquire()
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        run(self._release(quiet=kind is not None))


class AsyncLock(_LockBase):
    """A `Lock` for `async with`. A task renews it, so a blocked event loop can lose the lock."""

    async def acquire(self) -> None:
        """Wait for the lock and acquire it. The errors are those of `Lock.acquire`."""
        await self._acquire()

    async def release(self) -> None:
        """Release the lock. The errors are those of `Lock.release`."""
        await self._release()

    async def __aenter__(self) -> Self:
        await self._acquire()
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        await self._release(quiet=kind is not None)
