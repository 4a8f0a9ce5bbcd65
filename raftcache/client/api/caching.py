"""``get_or_compute`` and ``cached``: cached results with stampede protection.

Among processes, a refresh lease selects the one that computes a value. Within a process, one caller
per key competes for the lease, and the others wait for that caller.

Two rules ensure that a call never returns a value that was invalidated before the call began:

- A result is stored only with the token of a lease that was granted before the function started.
- A result reaches another caller only through the cluster.

An invalidation by tag does not end a lease. Every stored result is therefore checked (see ``tags``)
before it is returned. One that is not current is deleted, so that its callers compete for a lease.

A caller that cannot obtain the lease, or has waited long enough, computes a value for itself.

Each caller requests and releases the lease under its own random number, the *owner*. A repeated
request thus receives the same lease, and no release, however late, ends that of another caller.
"""

import contextlib
import functools
import sys
from collections.abc import Callable, Sequence
from typing import (
    TYPE_CHECKING,
    Any,
    Concatenate,
    Final,
    get_origin,
    overload,
)
lazy import inspect

from raftcache.client.api import tags as tagging
from raftcache.client.api.codecs import Declared, Trusted
from raftcache.client.api.operations import Operations
from raftcache.client.api.tags import TAGGED, Computation, Tagged, Tags, Tokens
from raftcache.client.api.view import KeyView
from raftcache.client.api.wire import (
    Entry,
    Key,
    entry_of,
    key_request,
)
from raftcache.client.errors import (
    Conflict,
    Error,
    Forbidden,
    InvalidRequest,
    NotApplied,
    OutcomeUnknown,
    OutOfMemory,
    TooLarge,
    Unavailable,
    log_warning,
)
from raftcache.client.options import Duration, milliseconds
from raftcache.client.routing.request import Request, Retry
from raftcache.client.transport.connection import Response
from raftcache.client.transport.drivers import BLOCKING, Driver, propagate_interruption
lazy from raftcache.client.api.introspection import (
    alternatives,
    is_faithful,
    is_method,
    result_type_of,
)
lazy from raftcache.client.api.key_format import KeyFormat

if TYPE_CHECKING:
    from raftcache.client.routing.tracing import Tracer


DEFAULT_LEASE_MS: Final = 30_000
MAX_WAITS: Final = 2
"""Number of other computations that a call waits for, each for at most its own lease duration.

With 1, one failure or invalidation would cause a stampede. Without a limit, the callers of a
function whose results are never stored would run one after another.
"""
MIN_POLL_INTERVAL_S: Final = 0.02
MAX_POLL_INTERVAL_S: Final = 0.25
"""Time after which a waiting process checks whether the refresh lease has ended."""
_UNUSABLE: Final = object()
_NO_KEY: Final = (
    "the key has no stable text, or belongs to another cached function; use a field such as"
    " {user.id}, and a prefix for each function"
)
_NO_TAGS: Final = (
    "the tags cannot be computed; a template's field must be a single value, so use a function for"
    f" a collection, with at most {tagging.MAX_TAGS} tags"
)


class Uncached[R]:
    """A result of a cached function that is neither stored nor passed to any other caller.

    Args:
        value: What the caller receives. It does not pass through the codec.
    """

    def __init__(self, value: R) -> None:
        self.value = value


class _Claim:
    """One caller's attempt to obtain a lease and store a value. Other local callers wait for it."""

    def __init__(self, driver: Driver, duration_s: float) -> None:
        self.caller = driver.caller()
        self.done = driver.event()
        self.until = driver.monotonic() + duration_s
        """When the claim expires, in case its caller hangs or an interruption leaves it behind."""
        self.owner = 1 + (int.from_bytes(driver.urandom(8)) >> 2)
        self.token = 0
        """The token of the lease that the caller must still use or release."""


class Recaching:
    """The settings and the logic of ``get_or_compute`` for the namespace ``keys``."""

    span_name = "get_or_compute"

    def __init__(
        self, keys: KeyView[Any], refresh: Duration | None, lease: Duration | None
    ) -> None:
        self.keys = keys
        self.warnings = keys.dispatcher.warnings
        self._refresh_ms = 0 if refresh is None else milliseconds(refresh, "refresh")
        if keys.ttl_ms and self._refresh_ms >= keys.ttl_ms:
            raise InvalidRequest("refresh must be shorter than ttl.")
        lease_ms = 0 if lease is None else milliseconds(lease, "lease")
        # A node grants a lease only on a value that expires within the lease's duration.
        self._lease_ms = lease_ms or max(DEFAULT_LEASE_MS, self._refresh_ms)

    def _is_fresh(self, entry: Entry[Any]) -> bool:
        return entry.ttl is None or entry.ttl * 1000 >= self._refresh_ms

    def warn(
        self, event: str, function: Callable[..., Any], reason: str, error: Exception | None = None
    ) -> None:
        """Log once per function and reason. The message of ``error`` could contain a value."""
        if error is not None:
            propagate_interruption(error)
        if (warning := (name := _name_of(function), reason)) not in self.warnings:
            self.warnings.add(warning)
            cause = "" if error is None else f" error={type(error).__name__}"
            log_warning("%s: function=%s reason=%s%s", event, name, reason, cause)

    async def get(self, key: Key | None, function: Callable[[], Any], tags: Sequence[str]) -> Any:
        """Return the stored value of ``key``, or compute it. Without a key, nothing is stored."""
        keys = self.keys
        near = self.keys.near
        name = b"" if key is None else keys.name(key)
        # A near cache hit has no span, which would cost many times more than the hit.
        if near is not None and (copy := near.get(name)) is not None and copy.value is not None:
            is_fresh = (
                copy.ttl is None
                or (copy.read_at + copy.ttl - near.now()) * 1000 >= self._refresh_ms
            )
            stored = Tagged.unpack(copy.value, tags) if is_fresh else None
            is_current = stored and (not stored.tokens or stored.matches_copies(near))
            if stored and is_current and (value := self._use(stored, function)) is not _UNUSABLE:
                keys.counters.near_hits += 1
                return value
        if tracer := keys.dispatcher.tracer():
            return await self._get_in_span(tracer, name, function, tags)
        return await self._get(name, function, tags)

    async def bypass(self, function: Callable[[], Any]) -> Any:
        """Compute a result whose tags are unknown. Nothing that depends on it is stored."""
        tagging.forgo()
        return await self.get(None, function, ())

    async def _get_in_span(
        self, tracer: "Tracer", name: bytes, function: Callable[[], Any], tags: Sequence[str]
    ) -> Any:
        outcome = {"raftcache.hit": True}

        def compute() -> Any:
            outcome["raftcache.hit"] = False
            return function()

        compute.__qualname__ = _name_of(function)
        steps = functools.partial(self._get, name, compute, tags)
        return await tracer.call(self.span_name, steps, outcome.copy)

    async def _get(self, name: bytes, function: Callable[[], Any], tags: Sequence[str]) -> Any:
        keys = self.keys
        if not name:
            keys.counters.misses += 1
            result = await self._compute(function, tags)
            return result.value if isinstance(result, Uncached) else result
        entry = None
        for waits_left in range(MAX_WAITS, -1, -1):
            try:
                if tags or keys.near is not None:
                    entry = await self._read(name, tags)
                else:
                    response = await keys.send(key_request(Retry.READ, b"GET", name))
                    if (value := self._use_plain(response, function)) is not _UNUSABLE:
                        keys.counters.remote_hits += waits_left == MAX_WAITS
                        return value
                    entry = await self._validate(name, entry_of(response), (), {})
            except (Unavailable, TooLarge) as error:
                if isinstance(error, TooLarge):
                    self.warn("result not stored", function, "the key or a tag is too long")
                elif tags:
                    tagging.forgo()  # instead of waiting for the cluster again
                keys.counters.misses += waits_left == MAX_WAITS
                break
            if waits_left == MAX_WAITS:
                keys.counters.count_reads(1, entry is not None)
            if entry is not None and self._is_fresh(entry):
                if (value := self._use(entry.value, function)) is not _UNUSABLE:
                    return value
                await self._discard(name, entry.version)
                entry = None
            driver = keys.driver
            claims = keys.dispatcher.process().computations
            own = _Claim(driver, self._lease_ms / 1000)
            slot = (driver.scope(), name)
            try:
                other = claims.setdefault(slot, own)
                if other is own or other.until <= driver.monotonic():
                    claims[slot] = own
                    with contextlib.suppress(Unavailable, OutcomeUnknown):
                        found = await self._acquire(own, name, waits_left)
                        entry = await self._if_current(found, tags, {})
                        if found and not entry:
                            continue  # the other caller's result was invalidated
                    if own.token and not (entry and self._is_fresh(entry)):
                        return await self._fill(own, name, function, tags, entry is not None)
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
        if entry and (value := self._use(entry.value, function)) is not _UNUSABLE:
            return value
        return self._encode(await self._compute(function, tags), function)[0]

    async def _read(self, name: bytes, tags: Sequence[str]) -> Entry[Tagged] | None:
        """Return the stored result if it is current. Otherwise, delete it."""
        seen: Tokens = {}
        if tags:
            found, seen = await tagging.read_with_tokens(self.keys, name, tags)
        else:
            found = await self.keys.read(name, counts=False)
        return await self._validate(name, found, tags, seen)

    async def _validate(
        self, name: bytes, found: Entry[bytes] | None, tags: Sequence[str], seen: Tokens
    ) -> Entry[Tagged] | None:
        entry = await self._if_current(found, tags, seen)
        if found and not entry:
            await self._discard(name, found.version)
        return entry

    async def _if_current(
        self, entry: Entry[bytes] | None, tags: Sequence[str], seen: Tokens
    ) -> Entry[Tagged] | None:
        if entry is None or (stored := Tagged.unpack(entry.value, tags)) is None:
            return None
        is_current = not stored.tokens or await stored.is_current(self.keys, seen)
        return Entry(stored, entry.version, entry.ttl) if is_current else None

    async def _discard(self, name: bytes, version: int) -> None:
        """Delete an unusable result, because a node grants no lease on a fresh value."""
        with contextlib.suppress(Error):
            await Operations(self.keys).delete(name[len(self.keys.prefix) :], if_version=version)

    def _use(self, stored: Tagged, function: Callable[[], Any]) -> Any:
        """Decode a current result, and pass its tokens to the computations around the caller."""
        if stored.tokens:
            tagging.inherit(stored.tokens)
        return self._decode(stored.data, function)

    def _use_plain(self, response: Response, function: Callable[[], Any]) -> Any:
        """Decode a result that needs no check of its tags or its TTL, as most hits do."""
        if self._refresh_ms or b"ETag" not in response.fields or response.status != 200:
            return _UNUSABLE
        data = response.body
        return _UNUSABLE if data.startswith(TAGGED) else self._decode(data, function)

    def _decode(self, data: bytes, function: Callable[[], Any]) -> Any:
        try:
            return data if (codec := self.keys.codec) is None else codec.loads(data)
        except Exception as error:
            self.warn("stored value ignored", function, "the codec cannot decode it", error)
            return _UNUSABLE

    async def _compute(self, function: Callable[[], Any], tags: Sequence[str]) -> Any:
        if tags:
            await tagging.add(self.keys, tags)
        return await self.keys.driver.call(function)

    def _encode(self, result: Any, function: Callable[[], Any]) -> tuple[Any, bytes | None]:
        """Return the value for the caller, and the data to store if the result survives."""
        if isinstance(result, Uncached):
            return result.value, None
        keys = self.keys
        codec = self.keys.format[0]
        reason = "the result does not survive the codec; check the return annotation and the codec"
        try:
            decoded = keys.decode(data := keys.encode(result))
            if codec is None or isinstance(codec, Trusted) or is_faithful(result, decoded):
                return decoded, data
            self.warn("result not stored", function, reason)
        except Exception as error:
            if isinstance(codec, Trusted):
                raise
            self.warn("result not stored", function, reason, error)
        return result, None

    async def _acquire(self, claim: _Claim, name: bytes, waits_left: int) -> Entry[bytes] | None:
        """Wait for a value or the lease. Return the value, if any, and set ``claim.token``."""
        keys = self.keys
        driver = self.keys.driver
        awaited = None
        since = 0.0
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
                awaited = pending
                since = driver.monotonic()
                waits_left -= pending != 0  # a deletion is not a computation
            if waits_left < 0 or sent_at - since > self._lease_ms / 1000:
                return None
            interval = min(max(MIN_POLL_INTERVAL_S, sent_at - since), MAX_POLL_INTERVAL_S)
            if entry := entry_of(await keys.wait_for_change(name, 0, interval)):
                return entry

    async def _request_lease(self, claim: _Claim, name: bytes) -> Response:
        """Read a key with ``recache``, and release a lease whose grant may have been lost."""
        query = b"?recache=%dms&recache_owner=%d" % (self._lease_ms, claim.owner)
        request = key_request(Retry.REPEATABLE, b"GET", name, query).named("acquire_lease")
        try:
            response = await self.keys.send(request)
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
        self,
        claim: _Claim,
        name: bytes,
        function: Callable[[], Any],
        tags: Sequence[str],
        is_refresh: bool,
    ) -> Any:
        """Return the result of ``function``, and store it with the claim's lease if possible."""
        computation = Computation(self.keys, self._lease_ms)
        try:
            with computation:
                result, data = self._encode(await self._compute(function, tags), function)
        except Exception as error:
            await self._abandon(claim, name)
            propagate_interruption(error)
            if not is_refresh:
                raise
            with contextlib.suppress(Error):
                # The old value may have been invalidated or have expired since it was read.
                entry = await self._read(name, tags)
                if entry and (value := self._use(entry.value, function)) is not _UNUSABLE:
                    log_warning("refresh failed: key=%r", name, exc_info=error)
                    return value
            raise
        if computation.problem:
            self.warn("result not stored", function, computation.problem)
        if data is None or (data := await computation.finish(data)) is None:
            await self._abandon(claim, name)
        else:
            await self._store(claim, name, data)
        return result

    async def _store(self, claim: _Claim, name: bytes, data: bytes) -> None:
        keys = self.keys
        ttl_ms = self.keys.ttl_ms
        query = b"?recache_token=%d" % claim.token + (b"&ttl=%dms" % ttl_ms if ttl_ms else b"")
        try:
            await keys.send(key_request(Retry.WITH_KEY, b"PUT", name, query, body=data))
        except Conflict:
            if keys.driver.monotonic() >= claim.until:
                log_warning("result not stored: function took longer than its lease: key=%r", name)
        except (OutOfMemory, TooLarge) as error:
            log_warning("result not stored: key=%r error=%s", name, error)
            await self._abandon(claim, name)
        except Unavailable, OutcomeUnknown:
            return  # ``get`` releases the lease without delaying the caller
        claim.token = 0

    async def _abandon(self, claim: _Claim, name: bytes) -> None:
        with contextlib.suppress(Error):
            await self.keys.send(_release_request(claim, name))
            claim.token = 0

    def _release_in_background(self, claim: _Claim, name: bytes) -> None:
        dispatcher = self.keys.dispatcher
        request = _release_request(claim, name)
        request.is_essential = True  # otherwise, the lease would outlast a short outage
        request.trace_context = dispatcher.trace_context()

        async def release() -> None:
            if not claim.token:  # do not overtake the interrupted request for the lease
                await dispatcher.background.sleep(MAX_POLL_INTERVAL_S)
            with contextlib.suppress(Error):  # the lease expires instead
                await dispatcher.send(dispatcher.background, request)

        with contextlib.suppress(RuntimeError):  # no thread can be started, so the lease expires
            dispatcher.background.spawn(release())


def _name_of(function: Callable[..., Any]) -> str:
    while isinstance(function, functools.partial):
        function = function.func
    return getattr(function, "__qualname__", type(function).__qualname__)


def _release_request(claim: _Claim, name: bytes) -> Request:
    suffix = b"/release?recache_token=0&recache_owner=%d" % claim.owner
    request = key_request(Retry.REPEATABLE, b"POST", name, suffix, body=b"").named("release_lease")
    request.ignores_close = True
    return request


def _token_of(response: Response) -> int:
    """Return the token of the refresh lease that ``response`` grants, or 0 if it grants none."""
    return int(response.headers.get(b"raftcache-recache-token", 0))


def _pending_of(response: Response) -> int | None:
    """Return the token of the lease that prevented a grant, or 0 if a write prevented it."""
    token = response.headers.get(b"raftcache-recache-pending")
    return None if token is None else int(token)


class CachedFunction[**P, R]:
    """A function or method whose results are cached. It is called like the original."""

    def __init__(
        self,
        function: Callable[P, R],
        recaching: Recaching,
        key_format: KeyFormat,
        format_tags: Callable[[Any, Any], list[str]] | None,
        bound: tuple[Any, ...] = (),
    ) -> None:
        functools.update_wrapper(self, function.__get__(*bound) if bound else function, updated=())
        self._function: Any = function
        self._recaching = recaching
        self._key_format = key_format
        self._format_tags = format_tags
        self._bound = bound

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        call = functools.partial(self._function, *self._bound, *args, **kwargs)
        recaching = self._recaching
        try:
            if (key := self._key_format.key(self._bound + args, kwargs)) is None:
                recaching.warn("result not stored", call, _NO_KEY)
        except Exception as error:
            key = None
            recaching.warn("result not stored", call, "the key cannot be computed", error)
        try:
            tags = self._format_tags(self._bound + args, kwargs) if self._format_tags else []
        except Exception as error:
            recaching.warn("result not stored", call, _NO_TAGS, error)
            return recaching.keys.driver.expose(recaching.bypass(call))  # type: ignore[no-any-return]
        return recaching.keys.driver.expose(recaching.get(key, call, tags))  # type: ignore[no-any-return]

    def key(self, *args: P.args, **kwargs: P.kwargs) -> Key | None:
        """Return the key of the result for these arguments, without the namespace's prefix.

        Returns:
            None if a field has no stable text, or the key belongs to another cached function. The
            result is then never stored.
        """
        return self._key_format.key(self._bound + args, kwargs)

    def invalidate(self, *args: P.args, **kwargs: P.kwargs) -> Any:
        """Delete the cached result for these arguments.

        It also deletes the results for the same text in another type, such as `"7"` for `7`. A call
        in progress does not store its result. The errors are those of `Namespace.delete_many`.

        Returns:
            Whether a result was cached. For an `async def` function, await it.
        """
        keys = self._recaching.keys
        if args and not self._bound:
            _check_receiver(self._function, args[0])
        names = self._key_format.variants(self._bound + args, kwargs)
        return keys.driver.expose(keys.resumable(lambda: _delete_variants(Operations(keys), names)))

    @overload
    def __get__(self, instance: None, owner: Any = None) -> CachedFunction[P, R]: ...
    @overload
    def __get__[**Q](
        self: CachedFunction[Concatenate[Any, Q], R], instance: object, owner: Any = None
    ) -> CachedFunction[Q, R]: ...
    def __get__(self, instance: object, owner: Any = None) -> Any:
        if instance is None or self._bound:
            return self
        return CachedFunction(
            self._function, self._recaching, self._key_format, self._format_tags, (instance,)
        )

    def __getattr__(self, name: str) -> Any:
        # With ``__code__`` and similar attributes, ``inspect`` recognizes a coroutine function.
        return getattr(object.__getattribute__(self, "__wrapped__"), name)

    def __reduce__(self) -> Any:
        if self._bound:
            return getattr, (self._bound[0], self._function.__name__)
        return self._function.__qualname__


async def _delete_variants(keys: Operations[Any], names: list[Key]) -> bool:
    if len(names) != 1:
        with contextlib.suppress(Forbidden):  # ``~tenant:7:*`` permits only some of the variants
            return await keys.delete_many(names) > 0
    existed = await keys.delete(names[0])
    for name in names[1:]:
        with contextlib.suppress(Forbidden):
            existed |= await keys.delete(name)
    return existed


def _check_receiver(method: Callable[..., object], receiver: object) -> None:
    """Reject ``Class.method.invalidate(2)``, which would take 2 as ``self`` and miss the key."""
    if not is_method(method):
        return
    owner = getattr(method, "__qualname__", "").rpartition(".")[0].rpartition(".")[2]
    classes = receiver.__class__.__mro__ + (receiver.__mro__ if isinstance(receiver, type) else ())
    if owner.isidentifier() and all(each.__name__ != owner for each in classes):
        raise TypeError(f"A method of {owner} needs its instance or class as the first argument.")


def decorator[**P, R](
    keys: KeyView[Any],
    key: str | Callable[..., Key],
    refresh: Duration | None,
    lease: Duration | None,
    tags: Tags,
) -> Callable[[Callable[P, R]], CachedFunction[P, R]]:
    """Return the decorator for ``AsyncNamespace.cached``."""
    tags = tags if callable(tags) else tagging.declared(tags)  # an iterator can be read only once

    def decorate(*args: Any, **kwargs: Any) -> CachedFunction[P, R]:
        # After ``@cached`` without a key, this receives the arguments of the user's function.
        if kwargs or len(args) != 1 or not callable(function := args[0]):
            raise TypeError('cached needs a key and a function: use @cached("report:{year}").')
        scope = sys._getframe(1).f_locals  # noqa: SLF001 - documented by Python
        key_format = KeyFormat(key, function, scope)
        key_format.register(keys.prefix)
        declared = result_type_of(function, scope)

        def return_types() -> list[Any]:
            kind = result_type_of(function, {}) if declared is Any else declared
            return [x for x in alternatives(kind) if (get_origin(x) or x) is not Uncached]

        driver = keys.dispatcher.asyncio if inspect.iscoroutinefunction(function) else BLOCKING
        codec: Any = Declared(keys.format[0], return_types)
        recaching = Recaching(keys.using(driver).narrow(codec=codec), refresh, lease)
        recaching.span_name = f"cached {_name_of(function)}"
        recaching.warnings = set()
        return CachedFunction(function, recaching, key_format, tagging.tag_format(tags, key_format))

    return decorate
