"""``get_or_compute`` and ``cached``: cached results with stampede protection.

Among processes, a refresh lease selects the one that computes a value. The value is stored with the
lease's token, so a result that was computed before an invalidation is never stored after it. Within
a process, one caller per key competes for the lease, and the others wait for that caller.
"""

from __future__ import annotations

import contextlib
import functools
import re
from collections.abc import Callable
from typing import Any, Concatenate, Final, Generic, ParamSpec, TypeVar, overload

from raftcache.client.connection import Response
from raftcache.client.drivers import BLOCKING
from raftcache.client.errors import (
    Conflict,
    Error,
    InvalidRequest,
    OutcomeUnknown,
    OutOfMemory,
    TooLarge,
    Unavailable,
)
from raftcache.client.operations import IF_ABSENT, Entry, Key, Operations, entry_of, key_target
from raftcache.client.options import Duration, milliseconds
from raftcache.client.request import Request, Retry

P = ParamSpec("P")
Q = ParamSpec("Q")
R = TypeVar("R")

DEFAULT_LEASE_MS: Final = 30_000
WAIT_INTERVAL_S: Final = 0.5
"""Time after which a waiting process checks whether the refresh lease has ended."""


class Uncached(Generic[R]):
    """A result of a cached function that is neither stored nor passed to any other caller.

    Args:
        value: What the caller receives. It does not pass through the codec.
    """

    def __init__(self, value: R) -> None:
        self.value = value


class Recaching:
    """The settings and the logic of ``get_or_compute`` for the namespace ``keys``."""

    def __init__(
        self, keys: Operations[Any], refresh: Duration | None, lease: Duration | None
    ) -> None:
        self.keys = keys
        self._refresh_ms = 0 if refresh is None else milliseconds(refresh, "refresh")
        if keys._ttl_ms and self._refresh_ms >= keys._ttl_ms:
            raise InvalidRequest("refresh must be shorter than ttl.")
        lease_ms = self._refresh_ms if lease is None else milliseconds(lease, "lease")
        self._lease_ms = lease_ms or DEFAULT_LEASE_MS

    def _is_fresh(self, entry: Entry[bytes]) -> bool:
        return entry.ttl is None or entry.ttl * 1000 >= self._refresh_ms

    async def get(self, key: Key, function: Callable[[], Any]) -> Any:
        """Return the stored value of ``key``, or compute it with ``function``."""
        keys, driver = self.keys, self.keys._driver
        name, computations = keys._name(key), keys._dispatcher.process().computations
        while True:
            try:
                entry, available = await keys._read(name), True
            except Unavailable:
                entry, available = None, False
            if entry is not None and self._is_fresh(entry):
                return keys._decode(entry.value)
            own, slot = driver.event(), (driver.scope(), name)
            try:
                other = computations.setdefault(slot, own)
                if other is own:
                    return await self._obtain(name, function, entry, available)
            finally:
                if computations.get(slot) is own:
                    computations.pop(slot, None)
                own.set()
            if entry is not None:
                return keys._decode(entry.value)
            await driver.wait_for_event(other, self._lease_ms / 1000)
            if not other.is_set() and computations.get(slot) is other:
                computations.pop(slot, None)  # the computation has outlasted its lease

    async def _obtain(
        self,
        name: bytes,
        function: Callable[[], Any],
        entry: Entry[bytes] | None,
        available: bool,
    ) -> Any:
        """Return the value, which either this process or another one has computed."""
        keys, token = self.keys, 0
        try:
            while available:
                target = key_target(name, b"?recache=%dms" % self._lease_ms)
                request = Request(Retry.REPEATABLE, b"GET", target)
                response = await keys._driver.shield(
                    keys._send(request), lambda late: self._end_lease(name, _token_of(late))
                )
                entry = entry_of(response)
                if response.headers.get(b"raftcache-recache") == b"granted":
                    token = _token_of(response)
                    break
                if entry is None and request.is_repeated:
                    await self._end_lease_of_missing(name)  # the lost response may have granted it
                    continue
                entry = entry or entry_of(await keys._wait_for_change(name, 0, WAIT_INTERVAL_S))
                if entry is not None:
                    return keys._decode(entry.value)
        except (Unavailable, OutcomeUnknown):
            pass
        try:
            if entry is not None and self._is_fresh(entry):
                await self._end_lease(name, token)  # the value was stored after the first read
                return keys._decode(entry.value)
            return await self._compute(name, function, token)
        except Exception:
            await self._end_lease(name, token)
            raise
        except BaseException:  # do not delay a cancellation
            keys._driver.spawn(self._end_lease(name, token))
            raise

    async def _compute(self, name: bytes, function: Callable[[], Any], token: int) -> Any:
        """Return the result of ``function``, and store it unless ``token`` is 0."""
        keys = self.keys
        result = await keys._driver.call(function)
        if isinstance(result, Uncached):
            await self._end_lease(name, token)
            return result.value
        data = keys._encode(result)
        try:
            if token:
                await self._store(name, data, keys._ttl_ms, token)
                return keys._decode(data)
        except Conflict:
            _log("not storing %r: it was invalidated, or its refresh lease expired", name)
            return keys._decode(data)
        except (OutOfMemory, TooLarge) as error:
            _log("not storing %r: %s", name, error)
            await self._end_lease(name, token)
        except (Unavailable, OutcomeUnknown) as error:
            _log("not storing %r: %s", name, error)
        return keys._decode(data)

    async def _store(self, name: bytes, data: bytes, ttl_ms: int, token: int) -> Response:
        query = b"?recache_token=%d" % token + (b"&ttl=%dms" % ttl_ms if ttl_ms else b"")
        request = Request(Retry.WITH_KEY, b"PUT", key_target(name, query), body=data)
        return await self.keys._send(request)

    async def _end_lease(self, name: bytes, token: int) -> None:
        """End a refresh lease without storing a new value, so that the next caller need not wait.

        Only a write ends a lease. An existing value is therefore stored again with its own TTL.
        """
        if not token:
            return
        with contextlib.suppress(Error, RuntimeError):
            if (entry := await self.keys._read(name)) is None:
                await self._end_lease_of_missing(name)
            else:
                ttl_ms = 0 if entry.ttl is None else max(1, int(entry.ttl * 1000))
                await self._store(name, entry.value, ttl_ms, token)

    async def _end_lease_of_missing(self, name: bytes) -> None:
        """End the refresh lease on a key by deleting the key, if it is still missing."""
        with contextlib.suppress(Conflict):
            await self.keys._send(Request(Retry.WITH_KEY, b"DELETE", key_target(name), IF_ABSENT))


def _token_of(response: Response) -> int:
    """Return the token of the refresh lease that ``response`` grants, or 0 if it grants none."""
    granted = response.headers.get(b"raftcache-recache") == b"granted"
    return int(response.headers.get(b"raftcache-recache-token", 0)) if granted else 0


def _log(message: str, *arguments: object) -> None:
    import logging

    logging.getLogger("raftcache.client").info(message, *arguments)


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

        def format_key(*args: Any, **kwargs: Any) -> str:
            bound = signature.bind(*args, **kwargs)
            bound.apply_defaults()
            return str(key).format_map(bound.arguments)

        for _, field, _, _ in string.Formatter().parse(key) if isinstance(key, str) else ():
            if field is not None and re.split(r"[.\[]", field)[0] not in signature.parameters:
                raise TypeError(f"The field {{{field}}} of the key is not a parameter name.")
        driver = keys._dispatcher.asyncio if inspect.iscoroutinefunction(function) else BLOCKING
        recaching = Recaching(keys._using(driver), refresh, lease)
        return CachedFunction(function, recaching, format_key if isinstance(key, str) else key)

    return decorate
