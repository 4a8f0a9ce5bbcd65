"""``Client`` and ``Namespace``, which execute the coroutines of their asyncio counterparts.

The methods exist so that type checkers and editors see real signatures. Only ``get`` contains
logic, because a coroutine costs more than a near cache hit.
"""

import functools
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Concatenate, Self, Unpack, overload
lazy import inspect

from raftcache.client.api.asynchronous import AsyncClient, AsyncNamespace, client_on
from raftcache.client.api.caching import CachedFunction
from raftcache.client.api.codecs import CodecLike
from raftcache.client.api.locks import Lock
from raftcache.client.api.operations import Consistency
from raftcache.client.api.tags import Tag, Tags
from raftcache.client.api.transactions import Transaction, position_of_transaction, transact
from raftcache.client.api.view import KeyView
from raftcache.client.api.watch import Watch
from raftcache.client.api.wire import (
    Entry,
    Key,
    version_of,
)
from raftcache.client.options import Duration, Options
from raftcache.client.routing.dispatcher import Dispatcher
from raftcache.client.stats import Stats
from raftcache.client.transport.drivers import BLOCKING, run


class Namespace[V]:
    """The keys with a common prefix, codec and default TTL. `Client.namespace` creates one.

    A key is `str` or `bytes`. Without a codec, a value is `bytes`, and a `str` is stored as UTF-8.
    A duration is a number of seconds or a `timedelta`.
    """

    def __init__(self, keys: KeyView[V]) -> None:
        self._keys = keys
        self._async = AsyncNamespace(keys)

    @property
    def aio(self) -> AsyncNamespace[V]:
        """This namespace with an asyncio interface. Both objects share their connections."""
        return AsyncNamespace(self._keys.using(self._keys.dispatcher.asyncio))

    @overload
    def namespace(
        self, prefix: Key = "", *, ttl: Duration | None = None, compress: bool | None = None
    ) -> Namespace[V]: ...
    @overload
    def namespace[T](
        self,
        prefix: Key = "",
        *,
        codec: CodecLike[T],
        ttl: Duration | None = None,
        compress: bool | None = None,
    ) -> Namespace[T]: ...
    def namespace(
        self,
        prefix: Key = "",
        *,
        codec: Any = None,
        ttl: Duration | None = None,
        compress: bool | None = None,
    ) -> Namespace[Any]:
        return Namespace(self._keys.narrow(prefix, codec, ttl, compress))

    @overload
    def get(self, key: Key, *, renew: Duration | None = None) -> V | None: ...
    @overload
    def get[T](self, key: Key, default: T, *, renew: Duration | None = None) -> V | T: ...
    def get(self, key: Key, default: Any = None, *, renew: Duration | None = None) -> Any:
        keys = self._keys
        if renew is not None:
            return run(self._async.get(key, default, renew=renew))
        try:
            name = keys.prefix + key.encode() if type(key) is str and key else keys.name(key)
        except UnicodeEncodeError:
            name = keys.name(key)
        if (near := keys.near) is None or (copy := near.get(name)) is None:
            return run(keys.get(name, default))
        if (value := copy.value) is None:
            keys.counters.misses += 1
            return default
        keys.counters.near_hits += 1
        return value if keys.codec is None else keys.codec.loads(value)

    def entry(
        self,
        key: Key,
        *,
        consistency: Consistency | None = None,
        max_staleness: Duration | None = None,
    ) -> Entry[V] | None:
        return run(self._async.entry(key, consistency=consistency, max_staleness=max_staleness))

    def exists(self, key: Key) -> bool:
        return run(self._async.exists(key))

    def get_many[K: Key](self, keys: Iterable[K]) -> dict[K, V]:
        return run(self._async.get_many(keys))

    def keys(self, prefix: Key = "") -> Iterator[str]:
        cursor: str | None = ""
        while cursor is not None:
            page, cursor = run(self._keys.list_page(prefix, cursor))
            yield from page

    def set(
        self,
        key: Key,
        value: V | str,
        *,
        ttl: Duration | None = None,
        if_version: int | None = None,
        if_exists: bool = False,
        keep_ttl: bool = False,
    ) -> int:
        keys = self._keys
        request = keys.set_request(key, value, ttl, if_version, if_exists, keep_ttl)
        return run(keys.write(request, version_of))

    def add(self, key: Key, value: V | str, *, ttl: Duration | None = None) -> bool:
        return run(self._async.add(key, value, ttl=ttl))

    def delete(self, key: Key, *, if_version: int | None = None) -> bool:
        return run(self._async.delete(key, if_version=if_version))

    def expire(
        self, key: Key, ttl: Duration | None, *, if_version: int | None = None
    ) -> int | None:
        return run(self._async.expire(key, ttl, if_version=if_version))

    def incr(
        self,
        key: Key,
        by: int = 1,
        *,
        min: int | None = None,
        max: int | None = None,
        ttl: Duration | None = None,
        create: bool = True,
    ) -> int:
        return run(self._async.incr(key, by, min=min, max=max, ttl=ttl, create=create))

    def update(
        self,
        key: Key,
        function: Callable[[Any], Any],
        *,
        default: Any = None,
        ttl: Duration | None = None,
    ) -> V:
        return run(self._async.update(key, function, default=default, ttl=ttl))

    def set_many[K: Key](self, values: Mapping[K, V | str], *, ttl: Duration | None = None) -> None:
        run(self._async.set_many(values, ttl=ttl))

    def delete_many(self, keys: Iterable[Key]) -> int:
        return run(self._async.delete_many(keys))

    def delete_prefix(self, prefix: Key = "", *, timeout: Duration | None = None) -> int:
        return run(self._async.delete_prefix(prefix, timeout=timeout))

    def get_or_compute(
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
        return run(
            self._async.get_or_compute(
                key,
                function,
                ttl=ttl,
                tags=tags,
                refresh=refresh,
                lease=lease,
                codec=codec,
                compress=compress,
            )
        )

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
        return self._async.cached(
            key, ttl=ttl, tags=tags, refresh=refresh, lease=lease, codec=codec, compress=compress
        )

    def add_tags(self, *tags: Tag) -> None:
        run(self._async.add_tags(*tags))

    def invalidate_tags(self, *tags: Tag) -> None:
        run(self._async.invalidate_tags(*tags))

    def lock(self, key: Key, *, ttl: Duration = 30, timeout: Duration | None = None) -> Lock:
        return Lock(self._keys, key, ttl, timeout)

    @overload
    def transaction[**P, R](
        self, function: Callable[Concatenate[Transaction[V], P], R]
    ) -> Callable[P, R]: ...
    @overload
    def transaction[T, **P, R](
        self, function: Callable[Concatenate[T, Transaction[V], P], R]
    ) -> Callable[Concatenate[T, P], R]: ...
    def transaction(self, function: Callable[..., Any]) -> Callable[..., Any]:
        if inspect.iscoroutinefunction(function):
            name = getattr(function, "__qualname__", function)
            raise TypeError(f"{name} is a coroutine function. Use AsyncClient or Client.aio.")
        at = position_of_transaction(function)

        @functools.wraps(function)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            def call(tx: Transaction[V]) -> Any:
                return function(*args[:at], tx, *args[at:], **kwargs)

            return run(transact(self._keys, Transaction, call))

        del wrapper.__wrapped__  # the wrapper has a different signature
        return wrapper

    def watch(self, key: Key | None = None, *, prefix: Key | None = None) -> Watch:
        return Watch(self._keys, key, prefix)


class Client(Namespace[bytes]):
    """A client of a raftcache cluster, which is also the namespace of all keys.

    Create one client per process. It connects on first use, is safe across threads and `fork`, and
    is a context manager. Every method can raise `Unavailable`, `Forbidden` or `InvalidRequest`, and
    every write can raise `OutcomeUnknown`, `OutOfMemory` or `TooLarge`.

    Args:
        urls: Base URLs of nodes or load balancers, as a list or separated by commas. The schemes
            are `http`, `https` and `unix`. Defaults to `RAFTCACHE_URLS`, then to
            `http://127.0.0.1:8001`.
        timeout: Time for a request, including its retries on other nodes, in seconds or as a
            `timedelta`. Defaults to 10 seconds.
        discover: Whether to send each request to a member that holds its key, and to fail over to
            members that are not in `urls`. Defaults to true. It requires the ACL rule
            `+cluster|nodes`.
        user: Defaults to the user in a URL, then to `RAFTCACHE_USER`, then to `default`.
        password: Defaults to the password in a URL, then to `RAFTCACHE_PASSWORD`, then to the first
            line of the file `RAFTCACHE_PASSWORD_FILE`.
        token: A bearer token, instead of `user` and `password`.
        ca_file: CA certificates to trust instead of the system's. Defaults to
            `RAFTCACHE_TLS_CA_FILE`.
        cert_file: Client certificate for mutual TLS. Defaults to `RAFTCACHE_TLS_CERT_FILE`.
        key_file: Private key of the certificate. Defaults to `RAFTCACHE_TLS_KEY_FILE`.
        tls: An `ssl.SSLContext`, instead of the three files.
        max_connections: Maximum number of idle connections per node, and of requests in flight per
            event loop. Defaults to 64.
        near: A `cachetools` cache, such as `LRUCache(10_000)`, in which to keep copies of the keys
            in the cluster's `near_cache_prefixes`. Reads of these copies are linearizable.
        tracer_provider: An OpenTelemetry `TracerProvider`. Defaults to the global one, once the
            application has set it. `NoOpTracerProvider()` disables the client's spans.

    Raises:
        ValueError: A URL is invalid, an `http` URL is combined with TLS, `token` is combined with
            `user` or `password`, or another client uses the `near` cache.
        OSError: The password file or a TLS file cannot be loaded.
    """

    _async: AsyncClient

    def __init__(self, urls: str | Iterable[str] | None = None, **options: Unpack[Options]) -> None:
        dispatcher = Dispatcher(urls, options)
        self._keys = KeyView(dispatcher, BLOCKING)
        self._async = client_on(dispatcher, BLOCKING)

    @property
    def aio(self) -> AsyncClient:
        """This client with an asyncio interface. Both objects share their connections."""
        return client_on(self._keys.dispatcher, self._keys.dispatcher.asyncio)

    @property
    def stats(self) -> Stats:
        """A snapshot of the client's hits, misses and retries, as `Stats`."""
        return self._async.stats

    def command(
        self,
        *arguments: str | bytes | float,
        timeout: Duration | None = None,
        idempotent: bool = False,
    ) -> Any:
        return run(self._async.command(*arguments, timeout=timeout, idempotent=idempotent))

    def flush(self) -> None:
        run(self._async.flush())

    def get_json(self, target: str) -> Any:
        return run(self._async.get_json(target))

    def close(self) -> None:
        run(self._async.close())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def view_of[V](namespace: Namespace[V]) -> KeyView[V]:
    return namespace._keys  # noqa: SLF001 - hidden from applications, not from this module


def _share_docstrings() -> None:
    """Give each method the docstring of its asyncio counterpart, for ``help``."""
    for name, method in (vars(Namespace) | vars(Client)).items():
        if callable(method) and not name.startswith("_"):
            method.__doc__ = getattr(AsyncClient, name).__doc__


_share_docstrings()
