"""The interface for psycopg and SQLAlchemy."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Final, Generic, TypeVar

from raftcache.client import AsyncNamespace, Namespace
from raftcache.client.api.operations import Key
from raftcache.client.options import Duration
from raftcache.client.transport.drivers import run
from raftcache.postgres.connections import adapt, adapter_for
from raftcache.postgres.outcomes import Functions, QueryStats
from raftcache.postgres.read import Options, Read, setting_names
from raftcache.postgres.schema import invalidate_keys

V = TypeVar("V")
T = TypeVar("T")

DEFAULT_LEASE_S: Final = 10


class _Cache(Generic[V]):
    def __init__(
        self,
        namespace: Namespace[V] | AsyncNamespace[V],
        *,
        settings: Iterable[str] | None = None,
        lease: Duration = DEFAULT_LEASE_S,
        release: str = "",
        database: str | None = None,
        enabled: bool = True,
        strict: bool = False,
    ) -> None:
        kind: type = Namespace if isinstance(self, PostgresCache) else AsyncNamespace
        if not issubclass(type(namespace), kind):
            raise TypeError(
                "PostgresCache needs a Namespace, and AsyncPostgresCache an AsyncNamespace."
            )
        values = namespace._keys if isinstance(namespace, Namespace) else namespace
        self._values, self._driver, self._functions = values, values._driver, Functions()
        self._options = Options(
            values, lease, release, setting_names(settings), strict, database, enabled
        )

    def attach(self, target: T) -> T:
        """Observe the statements of a psycopg connection or a SQLAlchemy engine, and return it.

        A result is not stored if `load` has used an attached connection other than its argument.
        `read` attaches its own connection, and writers need no attachment.
        """
        adapter_for(target, self._driver, "psycopg.Connection", "sqlalchemy.Engine").attach(target)
        return target

    def stats(self) -> dict[str, QueryStats]:
        """Return this object's hits and misses, by the part of the key before the first colon.

        Names after the first 1,000 count as `(other)`.
        """
        return self._functions.stats()

    async def _read(
        self,
        connection: Any,
        key: Key,
        load: Callable[[Any], Any],
        tags: Iterable[Key],
        ttl: Duration | None,
    ) -> V:
        if isinstance(tags, str | bytes):
            raise TypeError("tags must be a collection of tags, not a single tag.")
        name, database = self._values._name(key), adapt(connection, self._driver)
        if explicit_keys := {*map(self._values._name, tags)}:
            explicit_keys.add(name)
        function = self._functions.of(self._values._key(name))
        read = Read(self._options, function, database, name, load, explicit_keys, ttl)
        return await read.get()  # type: ignore[no-any-return]

    async def _invalidate(self, connection: Any, keys: Iterable[Key]) -> None:
        await invalidate_keys(adapt(connection, self._driver), map(self._values._name, keys))


class PostgresCache(_Cache[V]):
    """Caches query results of PostgreSQL 13 or later. Create it once. Threads may share it.

    A cached result is what the function would return on the caller's connection, whichever program
    writes. Each database, role, `search_path` and time zone has its own results.

    A `connection` is a `Connection` of psycopg 3, or a `Connection` or `Session` of SQLAlchemy 2.
    Anything else raises `TypeError`. The methods run in its transaction, which the caller ends
    unless the connection is in autocommit mode.

    Args:
        namespace: Provides the prefix, the codec and the default TTL.
        settings: The session settings that belong in the key, such as `["app.tenant"]`. Without it,
            tables with row-level security are not cached. Pass `[]` if policies use only the role.
        lease: Time for which readers wait for another reader's slow query, in seconds or as a
            `timedelta`. Defaults to 10 seconds.
        release: The version of the application. Each one has its own results.
        database: A name that replaces the address of the connections, so that standbys and poolers
            share the results of their primary. By default, each address has its own results.
        enabled: If false, `read` only calls `load`.
        strict: For tests: raise `NotCached` if anything but a write prevents storing a result.
    """

    def read(
        self,
        connection: Any,
        key: Key,
        load: Callable[[Any], Any],
        *,
        tags: Iterable[Key] = (),
        ttl: Duration | None = None,
    ) -> V:
        """Return the cached result of `load(connection)`, or call it once.

        A hit costs one small query and one cache read. A result that cannot be stored is returned,
        and the logger `raftcache.postgres` reports each reason once. Errors of `load` propagate.

        Args:
            load: Must take all data from its argument. In place of a `Session`, it receives a new
                one in the same transaction.
            tags: Explicit keys. If there are any, `load` may read unlisted tables, whose writers
                must pass `key` or one of the tags to `invalidate`.
            ttl: Seconds or a `timedelta`. Defaults to the namespace's TTL.

        Returns:
            The result. It passes through the codec, so a hit and a miss have the same type.

        Raises:
            NotCached: The result was not stored, and `strict` is set.
        """
        return run(self._read(connection, key, load, tags, ttl))

    def invalidate(self, connection: Any, *keys: Key) -> None:
        """Invalidate explicit keys, in the transaction and savepoint that changes their data.

        It runs one statement in the database, and does not contact the cache.
        """
        run(self._invalidate(connection, keys))


class AsyncPostgresCache(_Cache[V]):
    """A `PostgresCache` for an `AsyncNamespace` and the libraries' asyncio classes."""

    async def read(
        self,
        connection: Any,
        key: Key,
        load: Callable[[Any], Awaitable[Any]],
        *,
        tags: Iterable[Key] = (),
        ttl: Duration | None = None,
    ) -> V:
        """Return the cached result of `await load(connection)`. See `PostgresCache.read`."""
        return await self._read(connection, key, load, tags, ttl)

    async def invalidate(self, connection: Any, *keys: Key) -> None:
        """Invalidate explicit keys. See `PostgresCache.invalidate`."""
        await self._invalidate(connection, keys)
