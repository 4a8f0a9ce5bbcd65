"""``AsyncClient`` and ``AsyncNamespace``. The blocking classes execute the same coroutines."""

import binascii
import functools
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable
from typing import Any, Concatenate, Self, Unpack, overload

from raftcache.client.api import caching
from raftcache.client.api import tags as tagging
from raftcache.client.api.caching import CachedFunction
from raftcache.client.api.codecs import CodecLike, for_results, to_bytes
from raftcache.client.api.locks import AsyncLock
from raftcache.client.api.operations import Operations
from raftcache.client.api.tags import Tag, Tags
from raftcache.client.api.transactions import AsyncTransaction, position_of_transaction, transact
from raftcache.client.api.view import KeyView
from raftcache.client.api.watch import AsyncWatch
from raftcache.client.api.wire import (
    Key,
    json_request,
    to_base64,
)
from raftcache.client.errors import InvalidRequest
from raftcache.client.options import Duration, Options, seconds
from raftcache.client.routing.dispatcher import Dispatcher
from raftcache.client.routing.request import Request, Retry
from raftcache.client.stats import Stats
from raftcache.client.transport.drivers import Driver


class AsyncNamespace[V](Operations[V]):
    """A `Namespace` whose operations are awaited."""

    @overload
    def namespace(
        self, prefix: Key = "", *, ttl: Duration | None = None, compress: bool | None = None
    ) -> AsyncNamespace[V]: ...
    @overload
    def namespace[T](
        self,
        prefix: Key = "",
        *,
        codec: CodecLike[T],
        ttl: Duration | None = None,
        compress: bool | None = None,
    ) -> AsyncNamespace[T]: ...
    def namespace(
        self,
        prefix: Key = "",
        *,
        codec: CodecLike[Any] | None = None,
        ttl: Duration | None = None,
        compress: bool | None = None,
    ) -> AsyncNamespace[Any]:
        """Return a view of the keys with a prefix, which shares the client's connections.

        Args:
            prefix: Added to every key, after the prefix of this namespace.
            codec: Encodes and decodes the values. Defaults to the codec of this namespace.
            ttl: Default TTL of the values, in seconds or as a `timedelta`. Defaults to that of this
                namespace. `math.inf` means no expiration.
            compress: True compresses values of 1 KB to 64 MB with zlib. False only reads compressed
                values. Both read uncompressed ones. Defaults to the option of this namespace.

        Raises:
            TypeError: `codec` is not one of the objects that `Codec` lists.
        """
        return AsyncNamespace(self._keys.narrow(prefix, codec, ttl, compress))

    async def keys(self, prefix: Key = "") -> AsyncIterator[str]:
        """Iterate over the keys with a prefix, in ascending order of their bytes.

        Fetches pages of up to 1,000 keys from `GET /v1/keys`. The listing is not a snapshot, but it
        includes every key that exists throughout.

        Returns:
            The keys, without the namespace's prefix. Bytes that are not valid UTF-8 become
            surrogates, which all methods accept.
        """
        cursor: str | None = ""
        while cursor is not None:
            page, cursor = await self._keys.list_page(prefix, cursor)
            for key in page:
                yield key

    async def get_or_compute(
        self,
        key: Key,
        function: Callable[[], Any],
        *,
        ttl: Duration | None = None,
        tags: Tags = (),
        refresh: Duration | None = None,
        lease: Duration | None = None,
        codec: CodecLike[Any] | None = None,
        compress: bool | None = None,
    ) -> Any:
        """Return the value of a key, or compute it with `function()` and store it.

        Among all clients, the one that obtains the refresh lease (`GET /v1/keys/{key}?recache=`)
        computes the value. The others return the old value, or wait if there is none. If the
        cluster is unavailable or full, the value is computed and not stored. An exception is not
        cached. Durations are seconds or a `timedelta`.

        Args:
            function: Takes no arguments. With `AsyncClient`, it may be a coroutine function. It
                can return `Uncached(value)` to prevent storing.
            ttl: Time to live. Defaults to that of the namespace.
            tags: Tags for `invalidate_tags`, or a function without arguments that returns them. A
                stored value that lacks one of them is a miss. The value also receives the tags of
                `add_tags`, and those of the cached functions that `function` calls.
            refresh: Recompute the value when it expires within this time. If the function then
                raises an exception, it is logged, and the old value is returned if it still exists.
            lease: Maximum time for the computation. After that, another client takes over, and the
                result is not stored. Defaults to 30 seconds, or to `refresh` if that is longer.
            codec: Defaults to the codec of the namespace.
            compress: As in `namespace`.

        Returns:
            The value. A result that the codec rejects or changes is returned as it is, and is not
            stored. A stored value that cannot be decoded, or lacks a field of its model, is
            replaced. Without a codec, a `str` becomes `bytes`, as with `set` and `get`.

        Raises:
            InvalidRequest: `refresh` is not shorter than the TTL, or there are over 500 `tags`.
            WrongType: The key holds a collection.
        """
        keys = self._keys.narrow("", codec, ttl, compress)
        if (stricter := for_results(keys.format[0])) is not None:
            keys = keys.narrow(codec=stricter)
        texts = (
            []
            if type(tags) is tuple and not tags
            else tagging.declared(tags() if callable(tags) else tags)
        )
        return await caching.Recaching(keys, refresh, lease).get(key, function, texts)

    def cached[**P, R](
        self,
        key: str | Callable[..., Key],
        *,
        ttl: Duration | None = None,
        tags: Tags = (),
        refresh: Duration | None = None,
        lease: Duration | None = None,
        codec: CodecLike[Any] | None = None,
        compress: bool | None = None,
    ) -> Callable[[Callable[P, R]], CachedFunction[P, R]]:
        """Return a decorator that turns a function into a `CachedFunction`.

        Both clients can decorate `def` and `async def` functions, and methods. Each call uses
        `get_or_compute`, which describes `ttl`, `refresh`, `lease` and `compress`.

        If a field of the key has no stable text, the key belongs to another cached function, or the
        codec rejects or changes the result, a call returns the function's result without storing
        it. This is logged once per function.

        Args:
            key: A format string with the function's parameters, such as `"user:{self.id}:{year}"`,
                or a function that takes the same parameters and returns the key. It receives all
                arguments, including defaults, by position where possible. In a format string,
                different values give different keys. A key function must ensure that itself.
            tags: Format strings with the function's parameters, such as `["product:{id}"]`, or a
                function that is called like a key function and returns the tags. A field has the
                same text as in an f-string.
            codec: Defaults to the codec of the namespace, and then to one for the function's return
                annotation. `json` and `msgspec` also use the annotation to restore models.

        Raises:
            TypeError: A field of `key` or `tags` is not a parameter of the decorated function.
            InvalidRequest: There are more than 500 `tags`.
        """
        keys = self._keys.narrow("", codec, ttl, compress)
        return caching.decorator(keys, key, refresh, lease, tags)

    async def add_tags(self, *tags: Tag) -> None:
        """Add tags to the result that is being computed. Call it before reading their data.

        The tags also apply to the cached functions that have called the current one. Outside of a
        computation, it does nothing. If the cluster is unavailable or full, or the result has more
        than 500 tags, the result is not stored.

        Raises:
            TypeError: A tag is not `str`, `bytes`, `int` or `UUID`.
        """
        await tagging.add(self._keys, tags)

    async def invalidate_tags(self, *tags: Tag) -> None:
        """Invalidate all results with any of these tags, in all namespaces.

        A call that starts afterward never receives a result that read its source before. Sends one
        `POST /v1/batch` for every 1,000 tags, which deletes the keys `raftcache:tag:TAG`.

        Args:
            tags: Plain text, so `7` and `"7"` are the same tag.

        Raises:
            TypeError: A tag is not `str`, `bytes`, `int` or `UUID`.
            NotApplied: No tag was invalidated.
            PartiallyApplied: Only some of the tags were invalidated. Repeat the call.
            OutcomeUnknown: Any of the tags may have been invalidated. Repeat the call.
        """
        await tagging.invalidate(self._keys, tags)

    def lock(self, key: Key, *, ttl: Duration = 30, timeout: Duration | None = None) -> AsyncLock:
        """Return a lock, which is not acquired yet. Durations are seconds or a `timedelta`.

        Args:
            key: The lock's name. Its key is `lock:`, the namespace's prefix and the name.
            ttl: Time after which the lock expires if this process stops renewing it. A failover or
                a slow command that outlasts it also ends the lock.
            timeout: Maximum time to acquire the lock. A request may exceed it by up to 1 second. 0
                tries once, within the client's timeout. None has no limit.

        Raises:
            InvalidRequest: `ttl` is not positive and finite, or `timeout` is negative.
        """
        return AsyncLock(self._keys, key, ttl, timeout)

    @overload
    def transaction[**P, R](
        self, function: Callable[Concatenate[AsyncTransaction[V], P], Awaitable[R]]
    ) -> Callable[P, Coroutine[Any, Any, R]]: ...
    @overload
    def transaction[T, **P, R](
        self, function: Callable[Concatenate[T, AsyncTransaction[V], P], Awaitable[R]]
    ) -> Callable[Concatenate[T, P], Coroutine[Any, Any, R]]: ...
    def transaction(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Decorate a function so that its reads and writes form one serializable transaction.

        The writes are buffered, and committed in an atomic `POST /v1/batch`. The function is called
        again whenever another client has changed a key that it read, so it must not have other side
        effects. A call that is repeated may have read inconsistent values. If the function raises
        an exception, nothing is written.

        Args:
            function: Receives a `Transaction` as its first argument, or after a first parameter
                named `self` or `cls`.

        Returns:
            A function that takes the other arguments and returns the result of the call that
            committed. It raises `LockLost` or `NotApplied` if nothing was written, and
            `OutcomeUnknown` if the writes may have been applied as a whole. It raises `Conflict`,
            a `NotApplied`, at the first conflict after the client's `timeout`, but not before the
            third attempt.

        Raises:
            TypeError: A blocking client was given a coroutine function.
        """
        at = position_of_transaction(function)

        @functools.wraps(function)
        async def wrapper(*args: Any, **kwargs: Any) -> Any:
            def call(tx: AsyncTransaction[V]) -> Any:
                return function(*args[:at], tx, *args[at:], **kwargs)

            return await transact(self._keys, AsyncTransaction, call)

        del wrapper.__wrapped__  # the wrapper has a different signature
        return wrapper

    def watch(self, key: Key | None = None, *, prefix: Key | None = None) -> AsyncWatch:
        """Return an iterator of the changes to a key, to a prefix, or to the whole namespace.

        The stream (`GET /v1/watch`) starts when the first event is requested, and that event is
        `Resync`. After a node failure, the stream resumes on another node without a gap, or else
        with `Resync`. Once it has started, it waits for an unavailable cluster indefinitely. Until
        then, the iterator can raise `Unavailable`.

        Raises:
            InvalidRequest: Both `key` and `prefix` are specified.
        """
        return AsyncWatch(self._keys, key, prefix)


class AsyncClient(AsyncNamespace[bytes]):
    """A `Client` for asyncio. It takes the same arguments, and works in any event loop."""

    def __init__(self, urls: str | Iterable[str] | None = None, **options: Unpack[Options]) -> None:
        dispatcher = Dispatcher(urls, options)
        super().__init__(KeyView(dispatcher, dispatcher.asyncio))

    @property
    def stats(self) -> Stats:
        """A snapshot of the client's hits, misses and retries."""
        self._keys.dispatcher.process()  # detects a fork
        return Stats(*(getattr(self._keys.counters, name) for name in Stats._fields))

    async def command(
        self,
        *arguments: str | bytes | float,
        timeout: Duration | None = None,
        idempotent: bool = False,
    ) -> Any:
        """Execute a Redis command with `POST /v1/commands`.

        Args:
            arguments: The command's name and arguments, such as `"HGET", "user:1", "name"`.
            timeout: Seconds or a `timedelta`. Replaces the client's timeout, for example for a
                blocking command.
            idempotent: Whether the command is harmless to repeat even after later commands, as a
                read is. Otherwise, it is not retried after an attempt whose outcome is unknown.

        Returns:
            The RESP3 reply, with strings as `bytes`, arrays as lists and maps as dicts. An infinite
            score is `b"inf"` or `b"-inf"`. `float` converts both finite and infinite scores.

        Raises:
            WrongType: A key has another type.
            CommandFailed: The command returned any other error.
            OutcomeUnknown: The command may have been executed. The error is not `retryable`.
        """
        if not arguments:
            raise InvalidRequest("A command name is required.")
        words = [*map(_argument, arguments)]
        encoded = map(b'{"$base64":"%b"}'.__mod__, map(to_base64, words))
        retry = Retry.REPEATABLE if idempotent else Retry.NEVER
        request = json_request(retry, b"/v1/commands", encoded)
        name = words[0].upper()  # a mistake such as "GET key" must not reach a span
        request.operation = name.decode() if name.replace(b"_", b"").isalpha() else "command"
        request.timeout = None if timeout is None else seconds(timeout, "timeout")
        return _reply((await self._keys.send(request)).json()["result"])

    async def flush(self) -> None:
        """Delete all keys of the cluster, including sessions and queues, but not locks.

        Sends `POST /v1/flush`. It avoids a node that hangs, but is sent only once, because a late
        copy would delete newer keys.

        Raises:
            OutcomeUnknown: Keys may remain. Call the method again to delete them.
        """
        request = Request(Retry.NEVER, b"POST", b"/v1/flush", body=b"").named("flush")
        request.is_lengthy = request.needs_call = True
        await self._keys.send(request)

    async def get_json(self, target: str) -> Any:
        """Send `GET` to another endpoint of the HTTP API, and return the decoded response.

        Args:
            target: The path and the query, percent-encoded, such as `/v1/cluster`.

        Raises:
            InvalidRequest: The target is malformed, or the endpoint does not exist.
            Error: The response is not JSON.
        """
        if (
            not (target.startswith("/") and target.isascii() and target.isprintable())
            or " " in target
        ):
            raise InvalidRequest("The target must be a percent-encoded path.")
        request = Request(Retry.READ, b"GET", target.encode()).named("get_json")
        request.is_slow = request.accepts_timeout = target.startswith("/v1/keys?")
        request.needs_quorum = request.needs_call = request.is_slow
        return (await self._keys.send(request)).json()

    async def close(self) -> None:
        """Close the connections, end the watches, and stop renewing locks.

        A lock is not released, because its holder may still be running. Its `held` becomes false,
        and it expires after its TTL unless `release` is called. Any other request raises
        `RuntimeError` afterward.
        """
        self._keys.dispatcher.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


def client_on(dispatcher: Dispatcher, driver: Driver) -> AsyncClient:
    """Return a client that shares the connections of an existing dispatcher."""
    client = AsyncClient.__new__(AsyncClient)
    AsyncNamespace.__init__(client, KeyView(dispatcher, driver))
    return client


def _argument(value: object) -> bytes:
    """Convert an argument of a Redis command to bytes."""
    if type(value) is str:
        return value.encode("utf-8", "surrogateescape")
    try:
        return to_bytes(str(value) if type(value) in (int, float) else value, "argument")
    except TypeError:
        kind = type(value).__name__
        raise TypeError(f"An argument must be str, bytes, int or float, not {kind}.") from None


def _reply(value: Any) -> Any:
    """Convert the strings in a JSON reply of ``/v1/commands`` to bytes."""
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, list):
        return [*map(_reply, value)]
    if not isinstance(value, dict):
        return value
    if value.keys() == {"$base64"}:
        return binascii.a2b_base64(value["$base64"])
    return {
        binascii.a2b_base64(key[8:]) if key.startswith("$base64:") else key.encode(): _reply(each)
        for key, each in value.items()
    }
