"""Cached query results that are never older than the last commit.

- A writer takes a shared advisory lock for a key and then deletes the key, both before ``COMMIT``.
  PostgreSQL releases the lock after the commit has become visible.
- After a miss, a reader obtains the key's refresh lease, tests the lock, and then queries. It
  stores the result with the lease's token only if the lock was free.

A query that missed a commit follows a test that preceded the commit. If the lock was free, the
writer had not taken it yet, so its deletion follows the grant of the lease. The deletion therefore
removes the result or ends the lease, before the commit. This needs no clock and no work after the
commit. It is the protocol of Ghandeharizadeh, Yap and Nguyen ("Strong consistency in cache
augmented SQL systems", Middleware 2014), with the quarantine lease held in the database.

A *tag* has a random *generation*, which is cached under the same protocol. A result with tags is
stored under a name that depends on their generations, and its key counts as one of its tags.
"""

from __future__ import annotations

import contextlib
import hashlib
import zlib
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Final, Generic, TypeVar, cast

from raftcache.client import (
    AsyncNamespace,
    Error,
    InvalidRequest,
    Namespace,
    Unavailable,
    Uncached,
)
from raftcache.client.drivers import run
from raftcache.client.operations import Key
from raftcache.client.options import Duration
from raftcache.postgres.connections import Database, adapt

V = TypeVar("V")

LOCK_CLASS: Final = int.from_bytes(b"rcac")
LOCKS: Final = 1024
"""Keys share this many advisory locks, so that a large transaction cannot fill the lock table.

A collision only prevents a result from being stored.
"""
TAG_SUFFIX: Final = b"\x1ftag"
"""Follows a key in the name of its generation. nginx would reject NUL as the separator."""
TAG_TTL_S: Final = 86_400
"""The results that share a tag can have different TTLs, and all become unreachable with it."""
DEFAULT_LEASE_S: Final = 10

# A session's own lock does not fail its test, so the transaction ID must mark it as a writer.
LOCK: Final = f"""SELECT pg_current_xact_id()::text::bigint,
    count(pg_advisory_xact_lock_shared({LOCK_CLASS}, n)) FROM unnest(ARRAY{{locks}}::int[]) n"""
MAY_STORE: Final = f"""SELECT CASE
    WHEN pg_is_in_recovery() THEN false
    WHEN current_setting('transaction_isolation') <> 'read committed' THEN false
    WHEN pg_current_xact_id_if_assigned() IS NOT NULL THEN false
    WHEN pg_try_advisory_lock({LOCK_CLASS}, {{lock}})
        THEN pg_advisory_unlock({LOCK_CLASS}, {{lock}})
    ELSE false END"""
TRANSACTION_ID: Final = "SELECT pg_current_xact_id_if_assigned()::text::bigint"
ABORT: Final = "DO $$BEGIN RAISE EXCEPTION 'raftcache: invalidation failed'; END$$"


class InvalidationFailed(Error):  # noqa: N818
    """The cache did not confirm an invalidation, so the database transaction was aborted.

    Roll the transaction back. It is then safe to retry. `__cause__` is the client's error.
    """


def _lock_of(name: bytes) -> int:
    return zlib.crc32(name) % LOCKS


class _Protocol(Generic[V]):
    """The implementation of ``PostgresCache`` and ``AsyncPostgresCache``."""

    def __init__(self, values: AsyncNamespace[V], lease: Duration) -> None:
        self._values, self._driver, self._lease = values, values._driver, lease
        self._raw = AsyncNamespace[bytes](values._dispatcher, values._driver)
        self._raw._ttl_ms = values._ttl_ms

    def _name(self, key: Key) -> bytes:
        if TAG_SUFFIX in (name := self._values._name(key)):
            raise InvalidRequest(f"The key {key!r} contains {TAG_SUFFIX!r}, which is reserved.")
        return name

    async def _invalidate(self, database: Database, keys: Iterable[Key]) -> None:
        had_begun = database.in_transaction()
        try:
            names = [*map(self._name, keys)]
            locked_in = await database.scalar(LOCK.format(locks=sorted({*map(_lock_of, names)})))
            await self._delete(names)
            # This comes last, so that data that was already committed is still invalidated.
            if not had_begun or await database.scalar(TRANSACTION_ID) != locked_in:
                raise InvalidRequest(
                    "Cannot invalidate outside a transaction. Call invalidate in the transaction"
                    " that changes the data, before it commits."
                )
        except BaseException:
            with contextlib.suppress(Exception):
                await database.scalar(ABORT)  # the application may ignore the error
            raise

    async def _delete(self, names: list[bytes]) -> None:
        try:
            await self._raw.delete_many([*names, *(name + TAG_SUFFIX for name in names)])
        except Error as error:
            raise InvalidationFailed(
                f"Cannot invalidate the cache ({type(error).__name__}), so the database transaction"
                f" was aborted. Roll it back. The cache reported: {error}"
            ) from error

    async def _read(
        self,
        database: Database,
        key: Key,
        load: Callable[[], Any],
        tags: Iterable[Key],
        ttl: Duration | None,
    ) -> V:
        if isinstance(tags, str | bytes):
            raise TypeError("tags must be a collection of tags, not a single tag.")
        name, tag_names = self._name(key), {*map(self._name, tags)}

        async def query() -> bytes:  # encoding evaluates lazy results
            return self._values._encode(await self._driver.call(load))

        stored_as = name
        if tag_names:
            ttls = dict.fromkeys(tag_names, TAG_TTL_S) | {name: ttl}
            if (generations := await self._generations(database, ttls)) is None:
                return self._values._decode(await query())
            stored_as += TAG_SUFFIX + hashlib.sha256(generations).hexdigest()[:32].encode()
        data = await self._get_or_fill(database, stored_as, query, ttl)
        return self._values._decode(await query() if data is None else data)

    async def _generations(
        self, database: Database, ttls: dict[bytes, Duration | None]
    ) -> bytes | None:
        """Return the concatenated generations of tags, or None if one of them cannot be stored."""
        try:
            found = await self._raw.get_many(name + TAG_SUFFIX for name in ttls)
        except Unavailable:
            return None

        async def generate() -> bytes:
            return self._driver.urandom(16)

        generations = b""
        for name, ttl in sorted(ttls.items()):
            tag = name + TAG_SUFFIX
            generation = found.get(tag) or await self._get_or_fill(database, tag, generate, ttl)
            if generation is None:
                return None
            generations += generation
        return generations

    async def _get_or_fill(
        self,
        database: Database,
        name: bytes,
        query: Callable[[], Awaitable[bytes]],
        ttl: Duration | None,
    ) -> bytes | None:
        """Return the stored or queried value, or None if the caller must query without storing."""
        may_store = MAY_STORE.format(lock=_lock_of(name.partition(TAG_SUFFIX)[0]))

        async def fill() -> object:
            if not await database.scalar(may_store):
                return Uncached(None)  # release the lease, so that no reader waits for the query
            data = await query()
            if database.in_transaction() and await database.scalar(TRANSACTION_ID) is not None:
                return Uncached(data)  # the query itself has written
            return data

        # A writer must not wait for a lease, whose holder may be waiting for the writer's locks.
        if database.in_transaction():
            try:
                value = await self._raw.get(name)
            except Unavailable:
                return None
            if value is not None or not await database.scalar(may_store):
                return value
        value = await self._raw.get_or_compute(
            name, lambda: self._driver.expose(fill()), ttl=ttl, lease=self._lease
        )
        return cast(bytes | None, value)


class PostgresCache(_Protocol[V]):
    """Caches query results of PostgreSQL 13 or later. Threads may share the object.

    If every writer invalidates what it changes, a read that starts after `COMMIT` returns the
    committed data or newer data, and no client reads uncommitted data from the cache.

    Args:
        namespace: Provides the prefix, the codec and the default TTL. Nothing else may store values
            under its keys.
        lease: Time for which readers wait for another reader's query, in seconds or as a
            `timedelta`. The result of a slower query is not stored. Defaults to 10 seconds.
    """

    def __init__(self, namespace: Namespace[V], *, lease: Duration = DEFAULT_LEASE_S) -> None:
        if not isinstance(namespace, Namespace):
            raise TypeError("PostgresCache needs a Namespace. For asyncio, use AsyncPostgresCache.")
        super().__init__(namespace._keys, lease)

    def read(
        self,
        connection: Any,
        key: Key,
        load: Callable[[], Any],
        *,
        tags: Iterable[Key] = (),
        ttl: Duration | None = None,
    ) -> V:
        """Return the cached result of `load()`, or call it. A hit does not contact the database.

        The result is not stored while a writer holds the key, on a standby, above `READ COMMITTED`,
        in a transaction that has written, or while the cache is unavailable or full.

        Args:
            connection: A `Connection` of psycopg 3 or SQLAlchemy 2.
            load: Must query `connection`, and must neither reuse earlier results nor roll back.
            tags: Further keys whose invalidation invalidates this result.
            ttl: Seconds or a `timedelta`. Defaults to the namespace's TTL.

        Returns:
            The result. It always passes through the codec, so a hit and a miss have the same type.

        Raises:
            TypeError: The connection or its database is not supported.
        """
        return run(self._read(adapt(connection, "Connection", self._driver), key, load, tags, ttl))

    def invalidate(self, connection: Any, *keys: Key) -> None:
        """Invalidate keys or tags, in the transaction and savepoint that changes their data.

        If it fails or is interrupted, it aborts the transaction, as a failed statement does.

        Args:
            connection: A `Connection` of psycopg 3 or SQLAlchemy 2.

        Raises:
            InvalidationFailed: The cache is unavailable or rejected the deletion.
            InvalidRequest: The connection has no open transaction.
            TypeError: The connection or its database is not supported.
        """
        run(self._invalidate(adapt(connection, "Connection", self._driver), keys))


class AsyncPostgresCache(_Protocol[V]):
    """A `PostgresCache` for an `AsyncNamespace` and an `AsyncConnection`."""

    def __init__(self, namespace: AsyncNamespace[V], *, lease: Duration = DEFAULT_LEASE_S) -> None:
        if not isinstance(namespace, AsyncNamespace):
            raise TypeError("AsyncPostgresCache needs an AsyncNamespace, such as namespace.aio.")
        super().__init__(namespace, lease)

    async def read(
        self,
        connection: Any,
        key: Key,
        load: Callable[[], Awaitable[Any]],
        *,
        tags: Iterable[Key] = (),
        ttl: Duration | None = None,
    ) -> V:
        """Return the cached result of `await load()`. See `PostgresCache.read`."""
        database = adapt(connection, "AsyncConnection", self._driver)
        return await self._read(database, key, load, tags, ttl)

    async def invalidate(self, connection: Any, *keys: Key) -> None:
        """Invalidate keys or tags. See `PostgresCache.invalidate`."""
        await self._invalidate(adapt(connection, "AsyncConnection", self._driver), keys)
