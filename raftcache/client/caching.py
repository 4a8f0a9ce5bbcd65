"""``get_or_compute`` and ``cached``: cached results with stampede protection.

Among processes, a refresh lease selects the one that computes a value. Within a process, one caller
per key competes for the lease, and the others wait for that caller.

Two rules ensure that a call never returns a value that was invalidated before the call began:

- A result is stored only with the token of a lease that was granted before the function started.
- A result reaches another caller only through the cluster.

A caller that cannot obtain the lease, or has waited long enough, computes a value for itself.

Each caller requests and releases the lease under its own random number, the *owner*. A repeated
request thus receives the same lease, and no release, however late, ends that of another caller.
"""

from __future__ import annotations

import contextlib
import functools
import re
from collections.abc import Callable
from typing import Any, Concatenate, Final, Generic, ParamSpec, TypeVar, overload

from raftcache.client.connection import Response
from raftcache.client.drivers import BLOCKING, Driver, propagate_interruption
from raftcache.client.errors import (
    Conflict,
    Error,
    InvalidRequest,
    NotApplied,
    OutcomeUnknown,
    OutOfMemory,
    TooLarge,
    Unavailable,
    log_warning,
)
from raftcache.client.operations import Entry, Key, Operations, entry_of, key_target
from raftcache.client.options import Duration, milliseconds
from raftcache.client.request import Request, Retry

P = ParamSpec("P")
Q = ParamSpec("Q")
R = TypeVar("R")

DEFAULT_LEASE_MS: Final = 30_000
MAX_WAITS: Final = 2
"""Number of other computations that a call waits for, each for at most its own lease duration.

With 1, one failure or invalidation would cause a stampede. Without a limit, the callers of a
function whose results are never stored would run one after another.
"""
MIN_POLL_INTERVAL_S: Final = 0.02
MAX_POLL_INTERVAL_S: Final = 0.25
"""Time after which a waiting process checks whether the refresh lease has ended."""


class Uncached(Generic[R]):
    """A result of a cached function that is neither stored nor passed to any other caller.

    Args:
        value: What the caller receives. It does not pass through the codec.
    """

    def __init__(self, value: R) -> None:
        self.value = value


class _Claim:
    """One caller's attempt to obtain a lease and store a value. Other local callers wait for it."""

    def __init__(self, driver: Driver, duration_s: float) -> None:
        self.caller, self.done = driver.caller(), driver.event()
        self.until = driver.monotonic() + duration_s
        """When the claim expires, in case its caller hangs or an interruption leaves it behind."""
        self.owner = 1 + (int.from_bytes(driver.urandom(8)) >> 2)
        self.token = 0
        """The token of the lease that the caller must still use or release."""


class Recaching:
    """The settings and the logic of ``get_or_compute`` for the namespace ``keys``."""

    def __init__(
        self, keys: Operations[Any], refresh: Duration | None, lease: Duration | None
    ) -> None:
        self.keys = keys
        self._refresh_ms = 0 if refresh is None else milliseconds(refresh, "refresh")
        if keys._ttl_ms and self._refresh_ms >= keys._ttl_ms:
            raise InvalidRequest("refresh must be shorter than ttl.")
        lease_ms = 0 if lease is None else milliseconds(lease, "lease")
        # A node grants a lease only on a value that expires within the lease's duration.
        self._lease_ms = lease_ms or max(DEFAULT_LEASE_MS, self._refresh_ms)

    def _is_fresh(self, entry: Entry[bytes]) -> bool:
        return entry.ttl is None or entry.ttl * 1000 >= self._refresh_ms

    async def get(self, key: Key, function: Callable[[], Any]) -> Any:
        """Return the stored value of ``key``, or compute it with ``function``."""
        keys, driver = self.keys, self.keys._driver
        name, claims = keys._name(key), keys._dispatcher.process().computations
        entry = None
        for waits_left in range(MAX_WAITS, -1, -1):
            try:
                entry = await keys._read(name, counts=waits_left == MAX_WAITS)
            except Unavailable:
                keys._counters.misses += waits_left == MAX_WAITS
                break
            if entry is not None and self._is_fresh(entry):
                break
            own, slot = _Claim(driver, self._lease_ms / 1000), (driver.scope(), name)
            try:
                other = claims.setdefault(slot, own)
                if other is own or other.until <= driver.monotonic():
                    claims[slot] = own
                    with contextlib.suppress(Unavailable, OutcomeUnknown):
                        entry = await self._acquire(own, name, waits_left)
                    if own.token and not (entry and self._is_fresh(entry)):
                        return await self._fill(own, name, function, entry is not None)
                    break
            finally:
                if claims.get(slot) is own:
                    claims.pop(slot, None)
                own.done.set()
                if own.token:
                    self._release_in_background(own, name)
            # A recursive call or a signal handler must not wait for the call that it interrupted.
            if entry is not None or not waits_left or other.caller == own.caller:
                break
            remaining_s = min(own.until, other.until) - driver.monotonic()
            await driver.wait_for_event(other.done, max(0.0, remaining_s))
        if entry is not None:
            return keys._decode(entry.value)
        result = await driver.call(function)
        return result.value if isinstance(result, Uncached) else keys._decode(keys._encode(result))

    async def _acquire(self, claim: _Claim, name: bytes, waits_left: int) -> Entry[bytes] | None:
        """Wait for a value or the lease. Return the value, if any, and set ``claim.token``."""
        keys, driver = self.keys, self.keys._driver
        awaited, since = None, 0.0
        while True:
            sent_at = driver.monotonic()
            response = await driver.shield(
                self._request_lease(claim, name),
                functools.partial(self._decline, claim, name),
            )
            claim.token = _token_of(response)
            pending = _pending_of(response)
            if pending is None or response.status != 404:
                claim.until = sent_at + self._lease_ms / 1000
                return entry_of(response)
            if pending != awaited:
                awaited, since, waits_left = pending, driver.monotonic(), waits_left - 1
            if waits_left < 0 or sent_at - since > self._lease_ms / 1000:
                return None
            interval = min(max(MIN_POLL_INTERVAL_S, sent_at - since), MAX_POLL_INTERVAL_S)
            if entry := entry_of(await keys._wait_for_change(name, 0, interval)):
                return entry

    async def _request_lease(self, claim: _Claim, name: bytes) -> Response:
        """Read a key with ``recache``, and release a lease whose grant may have been lost."""
        target = key_target(name, b"?recache=%dms&recache_owner=%d" % (self._lease_ms, claim.owner))
        try:
            response = await self.keys._send(Request(Retry.REPEATABLE, b"GET", target))
        except BaseException as error:
            if not isinstance(error, NotApplied):
                self._release_in_background(claim, name)
            raise
        if response.headers.get(b"raftcache-recache") == b"granted" and not _token_of(response):
            self._release_in_background(claim, name)
        return response

    async def _decline(self, claim: _Claim, name: bytes, response: Response) -> None:
        claim.token = _token_of(response)
        if claim.token:
            self._release_in_background(claim, name)

    async def _fill(
        self, claim: _Claim, name: bytes, function: Callable[[], Any], is_refresh: bool
    ) -> Any:
        """Return the result of ``function``, and store it with the claim's lease if possible."""
        keys = self.keys
        try:
            result = await keys._driver.call(function)
            if isinstance(result, Uncached):
                await self._abandon(claim, name)
                return result.value
            data = keys._encode(result)
        except Exception as error:
            await self._abandon(claim, name)
            propagate_interruption(error)
            if not is_refresh:
                raise
            with contextlib.suppress(Error):
                # The old value may have been invalidated or have expired since it was read.
                if entry := await keys._read(name, counts=False):
                    log_warning("refresh failed: key=%r", name, exc_info=error)
                    return keys._decode(entry.value)
            raise
        await self._store(claim, name, data)
        return keys._decode(data)

    async def _store(self, claim: _Claim, name: bytes, data: bytes) -> None:
        keys, ttl_ms = self.keys, self.keys._ttl_ms
        query = b"?recache_token=%d" % claim.token + (b"&ttl=%dms" % ttl_ms if ttl_ms else b"")
        try:
            await keys._send(Request(Retry.WITH_KEY, b"PUT", key_target(name, query), body=data))
        except Conflict:
            if keys._driver.monotonic() >= claim.until:
                log_warning("result not stored: function took longer than its lease: key=%r", name)
        except (OutOfMemory, TooLarge) as error:
            log_warning("result not stored: key=%r error=%s", name, error)
            await self._abandon(claim, name)
        except (Unavailable, OutcomeUnknown):
            return  # ``get`` releases the lease without delaying the caller
        claim.token = 0

    async def _abandon(self, claim: _Claim, name: bytes) -> None:
        with contextlib.suppress(Error):
            await self.keys._send(_release_request(claim, name))
            claim.token = 0

    def _release_in_background(self, claim: _Claim, name: bytes) -> None:
        dispatcher, request = self.keys._dispatcher, _release_request(claim, name)
        request.is_essential = True  # otherwise, the lease would outlast a short outage

        async def release() -> None:
            if not claim.token:  # do not overtake the interrupted request for the lease
                await dispatcher.background.sleep(MAX_POLL_INTERVAL_S)
            with contextlib.suppress(Error):  # the lease expires instead
                await dispatcher.send(dispatcher.background, request)

        with contextlib.suppress(RuntimeError):  # no thread can be started, so the lease expires
            dispatcher.background.spawn(release())


def _release_request(claim: _Claim, name: bytes) -> Request:
    target = key_target(name, b"/release?recache_owner=%d" % claim.owner)
    request = Request(Retry.REPEATABLE, b"POST", target, body=b"")
    request.ignores_close = True
    return request


def _token_of(response: Response) -> int:
    """Return the token of the refresh lease that ``response`` grants, or 0 if it grants none."""
    return int(response.headers.get(b"raftcache-recache-token", 0))


def _pending_of(response: Response) -> int | None:
    """Return the token of the lease that prevented a grant, or 0 if a write prevented it."""
    token = response.headers.get(b"raftcache-recache-pending")
    return None if token is None else int(token)


class CachedFunction(Generic[P, R]):
    """A function or method whose results are cached. It is called like the original."""

    def __init__(
        self,
        function: Callable[P, R],
        recaching: Recaching,
        key_of: Callable[..., Key],
        bound: tuple[Any, ...] = (),
    ) -> None:
        functools.update_wrapper(self, function.__get__(*bound) if bound else function, updated=())
        self._function: Any = function
        self._recaching, self._key_of, self._bound = recaching, key_of, bound

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        call = functools.partial(self._function, *self._bound, *args, **kwargs)
        recaching = self._recaching
        return recaching.keys._driver.expose(recaching.get(self.key(*args, **kwargs), call))  # type: ignore[no-any-return]

    def key(self, *args: P.args, **kwargs: P.kwargs) -> Key:
        """Return the key of the result for these arguments, without the namespace's prefix."""
        return self._key_of(*self._bound, *args, **kwargs)

    def invalidate(self, *args: P.args, **kwargs: P.kwargs) -> Any:
        """Delete the cached result for these arguments.

        A call in progress does not store its result. The errors are those of `Namespace.delete`.

        Returns:
            Whether a result was cached. For an `async def` function, await it.
        """
        keys = self._recaching.keys
        if args and not self._bound:
            _check_receiver(self._function, args[0])
        return keys._driver.expose(keys.delete(self.key(*args, **kwargs)))

    @overload
    def __get__(self, instance: None, owner: Any = None) -> CachedFunction[P, R]: ...
    @overload
    def __get__(
        self: CachedFunction[Concatenate[Any, Q], R], instance: object, owner: Any = None
    ) -> CachedFunction[Q, R]: ...
    def __get__(self, instance: object, owner: Any = None) -> Any:
        if instance is None or self._bound:
            return self
        return CachedFunction(self._function, self._recaching, self._key_of, (instance,))

    def __getattr__(self, name: str) -> Any:
        # With ``__code__`` and similar attributes, ``inspect`` recognizes a coroutine function.
        return getattr(object.__getattribute__(self, "__wrapped__"), name)

    def __reduce__(self) -> Any:
        if self._bound:
            return getattr, (self._bound[0], self._function.__name__)
        return self._function.__qualname__


def _check_receiver(method: Callable[..., object], receiver: object) -> None:
    """Reject ``Class.method.invalidate(2)``, which would take 2 as ``self`` and miss the key."""
    import inspect

    if next(iter(inspect.signature(method).parameters), "") not in ("self", "cls"):
        return
    owner = getattr(method, "__qualname__", "").rpartition(".")[0].rpartition(".")[2]
    classes = receiver.__class__.__mro__ + (receiver.__mro__ if isinstance(receiver, type) else ())
    if owner.isidentifier() and all(each.__name__ != owner for each in classes):
        raise TypeError(f"A method of {owner} needs its instance or class as the first argument.")


def decorator(
    keys: Operations[Any],
    key: str | Callable[..., Key],
    refresh: Duration | None,
    lease: Duration | None,
) -> Callable[[Callable[P, R]], CachedFunction[P, R]]:
    """Return the decorator for ``AsyncNamespace.cached``."""
    import inspect
    import string

    def decorate(*args: Any, **kwargs: Any) -> CachedFunction[P, R]:
        # After ``@cached`` without a key, this receives the arguments of the user's function.
        if kwargs or len(args) != 1 or not callable(function := args[0]):
            raise TypeError('cached needs a key and a function: use @cached("report:{year}").')
        signature = inspect.signature(function)

        def key_of(*args: Any, **kwargs: Any) -> Key:
            # Every way to pass the same arguments must lead to the same key.
            bound = signature.bind(*args, **dict(sorted(kwargs.items())))
            bound.apply_defaults()
            if isinstance(key, str):
                return key.format_map(bound.arguments)
            return key(*bound.args, **bound.kwargs)

        for _, field, _, _ in string.Formatter().parse(key) if isinstance(key, str) else ():
            if field is not None and re.split(r"[.\[]", field)[0] not in signature.parameters:
                raise TypeError(f"The field {{{field}}} of the key is not a parameter name.")
        driver = keys._dispatcher.asyncio if inspect.iscoroutinefunction(function) else BLOCKING
        recaching = Recaching(keys._using(driver), refresh, lease)
        return CachedFunction(function, recaching, key_of)

    return decorate
