"""Cached query results that are never older than the last commit.

A *tag* stands for a listed table, an explicit key, or everything. It has an advisory lock in the
database, and a random *generation* in the cache. A result is stored with the generations of its
tags, and is valid while they all exist.

- A writer takes a tag's lock in shared mode and then deletes its generation, both before
  ``COMMIT``. PostgreSQL releases the lock after the commit has become visible.
- After a miss, a reader obtains the generations of all tags that it may need, tests their locks,
  and then queries. ``pg_locks`` shows which tables it has read. It stores the result only if the
  locks of its tags were free.

A query that missed a commit follows a test that preceded the commit. If the lock was free, the
writer had not taken it yet, so it deletes the reader's generation before it commits. A generation
never returns, so evicting one is safe. This needs no clock and no work after the commit. It follows
Ghandeharizadeh, Yap and Nguyen ("Strong consistency in cache augmented SQL systems", Middleware
2014), with the quarantine lease held in the database. The refresh lease only prevents stampedes.

The database records the cluster and the prefix of the tables' generations, so all adapters use the
same ones. A change of the installation invalidates everything, as a writer would. A reader detects
a change that preceded its lock test by reading the installation again after the query.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import logging
import math
import zlib
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from typing import Any, Final, Generic, NamedTuple, TypeVar

from raftcache.client import (
    AsyncNamespace,
    Conflict,
    Error,
    Forbidden,
    InvalidRequest,
    Namespace,
    OutcomeUnknown,
    OutOfMemory,
    PartiallyApplied,
    Unavailable,
    Uncached,
)
from raftcache.client.drivers import run
from raftcache.client.operations import Key
from raftcache.client.options import Duration
from raftcache.client.stats import Counters
from raftcache.postgres import sql
from raftcache.postgres.connections import LOAD, Database, Load, adapter_for, current_load
from raftcache.postgres.sql import EVERYTHING

V = TypeVar("V")
T = TypeVar("T")
Tags = dict[bytes, int]
"""The lock of each tag, by the name of its generation."""

LOCKS: Final = 1024
"""Explicit keys share this many locks, so that a large transaction cannot fill the lock table.

A collision only prevents a result from being stored.
"""
SEPARATOR: Final = b"\x1f"
"""Follows a key in the names of its results and its generation. nginx would reject NUL."""
TAG_TTL_MS: Final = 86_400_000
"""The results that share an explicit tag can have different TTLs, and all end with it."""
DEFAULT_LEASE_S: Final = 10
LOG_AFTER: Final = 3
LOG_INTERVAL_S: Final = 60
_OTHER_CLUSTER: Final = "the database is set up for another cache cluster"
_OTHER_CLUSTER_ADVICE: Final = (
    f"Check the cache's URL: {_OTHER_CLUSTER}. To adopt this one, stop the readers of the previous"
    " one, set DATABASE_URL and RAFTCACHE_URLS, and run python -m raftcache.postgres with"
    " suspend --without-cache, and then with resume."
)
_log: Final = logging.getLogger("raftcache.postgres")


class InvalidationFailed(Error):  # noqa: N818
    """The cache did not confirm an invalidation, so the database transaction was aborted.

    Roll the transaction back. It is then safe to retry. `__cause__` is the client's error.
    """


class Installation(NamedTuple):
    """What `PostgresCache.install` has recorded in a database.

    Attributes:
        prefix: The prefix of the keys that hold the tables' generations.
        cluster: The SHA-256 digest of the cache's cluster ID.
        suspended: Whether caching and enforcement are suspended.
        tables: The tag of each table that has a working trigger, by the table's name in SQL.
    """

    prefix: bytes
    cluster: str
    suspended: bool
    tables: dict[str, int]


def _parse(row: Any) -> Installation | None:
    return row and Installation(bytes.fromhex(row[0]), row[1], row[2], row[3] or {})


def _table_tags(prefix: bytes, numbers: Iterable[int]) -> Tags:
    # With the hash tag, a commit writes to one group, however many tables it has changed.
    return {b"%b%b{tables}:%08x" % (prefix, SEPARATOR, x % 2**32): x for x in numbers}


class Protocol(Generic[V]):
    """The implementation of ``PostgresCache`` and ``AsyncPostgresCache``."""

    _readers: tuple[str, ...]

    def __init__(
        self,
        namespace: Namespace[V] | AsyncNamespace[V],
        *,
        lease: Duration = DEFAULT_LEASE_S,
        release: str = "",
        database: str | None = None,
        enabled: bool = True,
    ) -> None:
        kind: type = Namespace if isinstance(self, PostgresCache) else AsyncNamespace
        if not issubclass(type(namespace), kind):
            raise TypeError(
                "PostgresCache needs a Namespace, and AsyncPostgresCache an AsyncNamespace."
            )
        values = namespace._keys if isinstance(namespace, Namespace) else namespace
        self._values, self._driver, self._lease = values, values._driver, lease
        self._release, self._address, self._enabled = release, database, enabled
        self._raw = AsyncNamespace[bytes](values._dispatcher, values._driver)
        self._raw._ttl_ms = values._ttl_ms
        self._identities: dict[str, Any] = {}
        self._unstored: dict[str, tuple[int, float]] = {}
        """For each reason, the number of results since it was logged, and the time of that."""

    def _adapt(self, connection: Any) -> Database:
        if hasattr(connection, "session_factory"):  # SQLAlchemy's scoped sessions
            connection = connection()
        if not isinstance(connection, Database):
            connection = adapter_for(connection, *self._readers).adapt(connection, self._driver)
        return connection  # type: ignore[no-any-return]

    def _cluster(self) -> str:
        return self._raw._dispatcher._cluster.decode()

    def _name(self, key: Key) -> bytes:
        if SEPARATOR in (name := self._values._name(key)):
            raise InvalidRequest(f"The key {key!r} contains {SEPARATOR!r}, which is reserved.")
        return name + SEPARATOR

    def _explicit_tags(self, keys: Iterable[Key]) -> Tags:
        return {name: 1 + zlib.crc32(name) % LOCKS for name in map(self._name, keys)}

    # -- writers

    async def _before_commit(self, database: Database) -> None:
        changed = await database.scalar(
            "SET CONSTRAINTS ALL IMMEDIATE", f"SELECT to_json({sql.CHANGED})::text"
        )
        if changed:
            await self._invalidate(database, tables := json.loads(changed), {})
            await database.scalar(f"SELECT raftcache.confirm(ARRAY{tables}::int[])")

    async def _invalidate(self, database: Database, tables: list[int], explicit: Tags) -> None:
        # A session's own lock does not fail its test, so a transaction ID must mark it as a writer.
        state, *_ = await database.select(
            "raftcache.pin()", sql.lock([*tables, *explicit.values()]), "pg_current_xact_id()"
        )
        if state is None:
            raise InvalidationFailed(
                "Cannot invalidate the cache, because raftcache.state is empty in this transaction."
                " Retry it. After a schema-only restore, run: python -m raftcache.postgres install"
            )
        if not state["suspended"]:
            tags = _table_tags(bytes.fromhex(state["prefix"]), tables) | explicit
            await self._delete(tags, state["cluster"])

    async def _delete(self, tags: Tags, cluster: str | None) -> None:
        before = self._cluster()  # the client can move to another cluster during the request
        try:
            await self._raw.delete_many(tags)
        except Error as error:
            raise InvalidationFailed(
                f"Cannot invalidate the cache ({type(error).__name__}), so the database transaction"
                f" was aborted. Roll it back. The cache reported: {error}"
            ) from error
        if tags and cluster and {before or cluster, self._cluster()} != {cluster}:
            raise InvalidationFailed(f"The transaction was aborted. {_OTHER_CLUSTER_ADVICE}")

    @contextlib.asynccontextmanager
    async def _aborting(self, database: Database) -> AsyncIterator[None]:
        try:
            yield
        except BaseException:
            with contextlib.suppress(Exception):
                await database.scalar(sql.ABORT)  # the application may ignore the error
            raise

    async def _invalidate_keys(self, database: Database, keys: Iterable[Key]) -> None:
        had_begun = database.in_transaction()
        async with self._aborting(database):
            tags = self._explicit_tags(keys)
            installed, transaction = await database.select(sql.INSTALLED, "pg_current_xact_id()")
            if installed:
                await self._invalidate(database, [], tags)
            else:  # ``install`` may commit before this transaction
                await database.select(sql.lock(tags.values()))
                await self._delete(tags, None)
            # This comes last, so that data that was already committed is still invalidated.
            if not had_begun or await database.select(sql.TRANSACTION_ID) != [transaction]:
                raise InvalidRequest(
                    "Cannot invalidate outside a transaction. Call invalidate in the transaction"
                    " that changes the data, before it commits."
                )

    # -- readers

    async def _read(
        self,
        database: Database,
        key: Key,
        load: Callable[[Any], Any],
        tags: Iterable[Key],
        ttl: Duration | None,
    ) -> V:
        if isinstance(tags, str | bytes):
            raise TypeError("tags must be a collection of tags, not a single tag.")
        if not database.is_attached():
            raise InvalidRequest("Cannot read. First pass the connection or its engine to attach.")
        if explicit := self._explicit_tags(tags):
            explicit |= self._explicit_tags([key])
        read = _Read(self, database, self._name(key), load, explicit, ttl)
        if (outer := current_load()) and not explicit.keys() <= outer.tags:
            outer.obstacle = "the key or a tag of a nested read is missing from tags"
        # A nested hit would hide its tables from the outer read.
        return self._values._decode(
            await (read.load() if outer or not self._enabled else read.get())
        )


class _Status(NamedTuple):
    identity: list[Any]
    is_installed: bool
    bypasses: bool
    """Whether the transaction must see its own changes or its snapshot."""
    obstacle: str | None


class _Read:
    """One call of ``read``. Its methods return encoded results."""

    def __init__(
        self,
        cache: Protocol[Any],
        database: Database,
        key: bytes,
        load: Callable[[Any], Any],
        explicit: Tags,
        ttl: Duration | None,
    ) -> None:
        self._cache, self._raw, self._database = cache, cache._raw._optional(), database
        self._key, self._load, self._explicit, self._ttl = key, load, explicit, ttl
        self._earlier_locks: list[list[str]] = []
        self._raw._counters = Counters()  # the client's own counters get one count per call

    async def load(self) -> bytes:
        """Call ``load``. Encoding evaluates a lazy result."""
        return await self._database.load(self._load, self._cache._values._encode)

    async def get(self) -> bytes:
        cache, database = self._cache, self._database
        address, status = database.address(), None
        identity = database.identities(cache).get(address)
        if not identity or database.in_transaction():
            status = await self._status()
            identity = status.identity
        scope = (cache._address or address, identity, cache._release, schemas := database.schemas())
        digest = hashlib.sha256(repr((scope, sorted(self._explicit))).encode())
        name = self._key + digest.hexdigest()[:32].encode()
        try:
            entry = None if status and status.bypasses else await self._raw.entry(name)
            if entry and (data := await self._if_valid(entry.value)) is not None:
                cache._raw._counters.count_reads(1, 1, not self._raw._counters.remote_hits)
                return data
            if entry:
                with contextlib.suppress(Conflict):
                    await self._raw.delete(name, if_version=entry.version)
            is_available = True
        except (Unavailable, OutcomeUnknown):
            is_available = False
        cache._raw._counters.misses += 1
        if not is_available:
            return self._unstored(await self.load(), "the cache is unavailable")
        status = status or await self._status()
        if (status.identity, database.schemas()) != (identity, schemas):
            return await self.get()
        obstacle = status.obstacle
        found = _parse(*await database.select(sql.INSTALLATION)) if status.is_installed else None
        if not found or found.suspended:
            reason = "caching is suspended" if found else "raftcache.postgres is not installed"
            return self._unstored(await self.load(), reason)
        if not database.autocommits():
            (self._earlier_locks,) = await database.select(sql.LOCKED_TABLES)
        if unlisted := self._unlisted(self._earlier_locks, found):  # load could read them unnoticed
            obstacle = obstacle or f"the transaction has used unlisted tables: {unlisted}"
        # A writer must not wait for a lease, whose holder may be waiting for the writer's locks.
        if obstacle or found.cluster != cache._cluster():
            return self._unstored((await self._query(found))[0], obstacle or _OTHER_CLUSTER)
        return await self._fill(name, found)

    async def _status(self) -> _Status:
        database = self._database
        *identity, installed, changed, has_snapshot, obstacle = await database.select(
            sql.IDENTITY, sql.TENANT, sql.INSTALLED, sql.CHANGED, sql.HAS_SNAPSHOT, sql.OBSTACLE
        )
        known, address = database.identities(self._cache), database.address()
        last = known.get(address, identity)
        known[address] = identity if last and last[1] == identity[1] else None
        # In autocommit mode, the snapshot of the query follows the lock test at any level.
        if is_isolated := has_snapshot and not database.autocommits():
            obstacle = "the isolation level is not READ COMMITTED"
        return _Status(identity, bool(installed), bool(changed or is_isolated), obstacle)

    async def _if_valid(self, stored: bytes) -> bytes | None:
        header, _, data = stored.partition(b"\n")
        cluster, *words = header.decode().split()
        fields = [*map(bytes.fromhex, words)]
        generations = dict(zip(fields[::2], fields[1::2], strict=True))
        is_current = await self._raw.get_many(generations) == generations
        return data if is_current and cluster == self._cache._cluster() else None

    async def _fill(self, name: bytes, found: Installation) -> bytes:
        cache, data = self._cache, None

        async def compute() -> object:
            nonlocal data
            tags = _table_tags(found.prefix, [EVERYTHING, *found.tables.values()]) | self._explicit
            generations = await self._generations(tags)
            (free,) = await self._database.select(sql.free_locks(tags.values()))
            data, used, obstacle = await self._query(found)
            if not {*used.values()} <= {*free}:
                obstacle = obstacle or "a writer was committing"
            if not used.keys() <= generations.keys():
                obstacle = obstacle or "the cache is full or unavailable"
            if obstacle:
                return Uncached(self._unstored(data, obstacle))
            header = " ".join(f"{tag.hex()} {generations[tag].hex()}" for tag in used)
            return f"{found.cluster} {header}\n".encode() + data

        stored = await self._raw.get_or_compute(
            name, lambda: cache._driver.expose(compute()), ttl=self._ttl, lease=cache._lease
        )
        if data is None:  # the query of another reader may have begun before this call
            with contextlib.suppress(Unavailable):
                data = await self._if_valid(stored)
        return await self.load() if data is None else data

    async def _generations(self, tags: Tags) -> dict[bytes, bytes]:
        """Return the generations that exist or can be created."""
        raw, found = self._raw, {}
        ttls = {tag: {"ttl_ms": TAG_TTL_MS} for tag in self._explicit}
        ttls[self._key] = {"ttl_ms": raw._milliseconds(self._ttl) or TAG_TTL_MS}
        with contextlib.suppress(Unavailable, OutcomeUnknown):
            found = await raw.get_many(tags)
            add = {"op": "set", "if_absent": True, "value": raw._driver.urandom(12).hex()}
            missing = {tag: add | ttls.get(tag, {}) for tag in tags if tag not in found}
            with contextlib.suppress(Conflict, OutOfMemory, PartiallyApplied):
                await raw._write_many(missing)
            found |= await raw.get_many(missing)
        return found

    async def _query(self, found: Installation) -> tuple[bytes, Tags, str | None]:
        """Call ``load``. Return the result, its tags, and the reason not to store it, if any."""
        database, marker = self._database, self._raw._driver.urandom(8).hex()
        async with database.atomic(self._cache):
            workers, *_ = await database.select(
                "current_setting('max_parallel_workers')",
                sql.NO_WORKERS,
                f"set_config('raftcache.load', '{marker}', true)",
            )
            token = LOAD.set(load := Load(database.identity(), {*self._explicit}))
            try:
                data = await self.load()
            finally:
                load.is_running = False
                LOAD.reset(token)
            locks, kept, obstacle, installation, _ = await database.select(
                sql.LOCKED_TABLES,
                "current_setting('raftcache.load', true)",
                sql.OBSTACLE,
                sql.INSTALLATION,
                f"set_config('max_parallel_workers', '{workers}', true)",
            )
        if kept != marker:
            return data, {}, "load ended the transaction"
        if _parse(installation) != found:
            return data, {}, "the installation has changed"
        if load.obstacle:
            return data, {}, load.obstacle
        new_locks = [each for each in locks if each not in self._earlier_locks]
        if not (new_locks or (locks and load.has_queried)):
            if load.may_skip_query:
                return data, {}, "load needed no query"
            raise InvalidRequest(
                f"Cannot cache {self._key[:-1]!r}, because load read no table. It must query the"
                " database, because objects that were loaded earlier may be outdated."
            )
        if obstacle:  # a write also locks sequences and referenced tables, which need no listing
            new_locks = [each for each in new_locks if each[1] == "AccessShareLock"]
        if unlisted := self._unlisted(new_locks, found):
            raise InvalidRequest(
                f"Cannot cache {self._key[:-1]!r}, because load read tables that are not listed"
                f" or lack a working trigger: {unlisted}. List them, or use explicit keys."
            )
        numbers = [found.tables[table] for table, _ in locks if table in found.tables]
        return data, _table_tags(found.prefix, [EVERYTHING, *numbers]) | self._explicit, obstacle

    def _unlisted(self, locks: list[list[str]], found: Installation) -> str:
        tables = {table for table, _ in locks} - found.tables.keys()
        tables = {x for x in tables if x.split(".")[-1] != "spatial_ref_sys"}  # PostGIS's catalog
        return "" if self._explicit else ", ".join(sorted(tables))

    def _unstored(self, data: bytes, reason: str) -> bytes:
        count, logged_at = self._cache._unstored.get(reason, (0, -math.inf))
        count, now = count + 1, self._raw._driver.monotonic()
        if count >= LOG_AFTER and now - logged_at >= LOG_INTERVAL_S:
            _log.warning(
                "results not stored: count=%d last_key=%r reason=%s", count, self._key[:-1], reason
            )
            count, logged_at = 0, now
        self._cache._unstored[reason] = count, logged_at
        return data


class PostgresCache(Protocol[V]):
    """Caches query results of PostgreSQL 13 or later. Create it once. Threads may share it.

    A write to a listed table, by any program, either invalidates every result that read the table,
    or fails. No client reads uncommitted data from the cache.

    A `connection` is a `Connection` of psycopg 3, or a `Connection` or `Session` of SQLAlchemy 2.
    Anything else raises `TypeError`. The methods run in its transaction, which the caller commits
    unless the connection is in autocommit mode.

    Args:
        namespace: Provides the prefix, the codec and the default TTL.
        lease: Time for which readers wait for another reader's query, in seconds or as a
            `timedelta`. The result of a slower query is not stored. Defaults to 10 seconds.
        release: The version of the application. Releases invalidate each other's results, but do
            not read them.
        database: A name that replaces the address of the connections, so that standbys and poolers
            share the results of their primary, if the role and `search_path` are the same. By
            default, each address has its own results.
        enabled: If false, `read` only calls `load`. Writers still invalidate.
    """

    _readers = ("psycopg.Connection", "sqlalchemy.Connection", "sqlalchemy.Session")

    def attach(self, target: T) -> T:
        """Prepare a psycopg `Connection` or a SQLAlchemy `Engine` for reads and writes. Return it.

        A commit then invalidates the listed tables that it changes. If that fails, it rolls back
        and raises `InvalidationFailed`.
        """
        adapter_for(target, "psycopg.Connection", "sqlalchemy.Engine").attach(target, self)
        return target

    def read(
        self,
        connection: Any,
        key: Key,
        load: Callable[[Any], Any],
        *,
        tags: Iterable[Key] = (),
        ttl: Duration | None = None,
    ) -> V:
        """Return the cached result of `load(connection)`, or call it.

        A hit contacts the database only in a transaction, and the first time for an address. The
        logger `raftcache.postgres` reports why results are repeatedly not stored.

        Args:
            load: Must take all data from its argument. In place of a `Session`, it receives a new
                one in the same transaction.
            tags: Explicit keys. If there are any, `load` may read unlisted tables, whose writers
                must pass `key` or one of the tags to `invalidate`.
            ttl: Seconds or a `timedelta`. Defaults to the namespace's TTL.

        Returns:
            The result. It always passes through the codec, so a hit and a miss have the same type.

        Raises:
            InvalidRequest: The connection is not attached, or `load` read no table, or it used an
                unlisted table, another connection or a session that already had objects.
        """
        return run(self._read(self._adapt(connection), key, load, tags, ttl))

    def invalidate(self, connection: Any, *keys: Key) -> None:
        """Invalidate explicit keys, in the transaction and savepoint that changes their data.

        If it fails or is interrupted, it aborts the transaction, as a failed statement does. So do
        `invalidate_all`, `install`, `remove`, `suspend` and `resume`.

        Raises:
            InvalidationFailed: The cache is unavailable, or is not the database's cache.
            InvalidRequest: The connection has no open transaction.
        """
        run(self._invalidate_keys(self._adapt(connection), keys))

    def invalidate_all(self, connection: Any) -> None:
        """Invalidate all results. Call it in the transaction of a migration."""
        if self.installation(connection):
            self._change(connection)

    def installation(self, connection: Any) -> Installation | None:
        """Return what is installed in the database, if anything, without contacting the cache."""
        select = self._adapt(connection).select
        return _parse(*run(select(sql.INSTALLATION))) if run(select(sql.INSTALLED))[0] else None

    def install(self, connection: Any, *tables: str) -> None:
        """Add tables to the list or repair their triggers, and invalidate all results.

        The first call creates the schema `raftcache`, and records the cluster and the prefix.
        Alembic's `alembic_version` is always added, and a write to it invalidates all results.

        Args:
            tables: Names as in SQL. The connection's role must own the tables.

        Raises:
            InvalidRequest: A table is not of a supported kind.
        """
        found = self.installation(connection)
        statements: list[str] = []
        if not found:
            prefix = self._values._prefix.hex()
            statements += [sql.CREATE, sql.INITIALIZE.format(prefix, self._contact())]
        if not isinstance(connection, Database):  # Django has its own migrations
            migrations = run(self._adapt(connection).select(f"to_regclass('{sql.MIGRATIONS}')"))
            tables += (*filter(None, migrations),)
        for name, is_supported in self._resolve(connection, tables):
            if not is_supported:
                raise InvalidRequest(
                    f"Cannot list {name}. It must be an ordinary logged table without partitioning,"
                    " inheritance or a subscription. List a view's tables, or use explicit keys."
                )
            if not found or name not in found.tables:
                statements += [each.format(name) for each in sql.CREATE_TRIGGER]
        self._change(connection, before=statements)

    def remove(self, connection: Any, *tables: str) -> None:
        """Invalidate all results, and drop the triggers of `tables`, or else the installation."""
        if self.installation(connection):
            drops = [sql.DROP_TRIGGER.format(name) for name, _ in self._resolve(connection, tables)]
            self._change(connection, after=drops or sql.DROP)

    def suspend(self, connection: Any, *, without_cache: bool = False) -> None:
        """Invalidate all results. Until `resume`, none are stored, and any program may write.

        Args:
            without_cache: Do not invalidate. All readers must already have `enabled=False`, or they
                return old results once they reach the cache.
        """
        if without_cache:
            self._change(connection, before=[sql.SUSPEND])
        else:
            self._change(connection, after=[sql.SUSPEND])

    def resume(self, connection: Any) -> None:
        """Wait for the writers in progress, invalidate all results, and end a suspension.

        A suspended database adopts this object's cluster.
        """
        self._change(connection, before=[each.format(self._contact()) for each in sql.RESUME])

    def _change(
        self, connection: Any, before: Iterable[str] = (), after: Iterable[str] = ()
    ) -> None:
        """Run statements in one transaction, before and after it invalidates everything."""

        async def change(database: Database) -> None:
            async with database.atomic(self), self._aborting(database):
                for statement in before:
                    await database.scalar(statement)
                await self._invalidate(database, [EVERYTHING], {})
                if after is sql.DROP and (await database.select(sql.CHANGED))[0]:
                    await self._before_commit(database)  # impossible without the schema
                for statement in after:
                    await database.scalar(statement)

        run(change(self._adapt(connection)))

    def _resolve(self, connection: Any, tables: Iterable[str]) -> list[Any]:
        return [run(self._adapt(connection).select(sql.resolve(table)))[0] for table in tables]

    def _cluster_problem(self, found: Installation) -> str | None:
        """Return why this cache cannot serve the installation. An outage is not reported."""
        with contextlib.suppress(Error):
            run(self._raw._optional().exists(found.prefix + SEPARATOR))
        is_usable = found.suspended or self._cluster() in ("", found.cluster)
        return None if is_usable else _OTHER_CLUSTER_ADVICE

    def _contact(self) -> str:
        """Return the digest of the cluster that answers now."""
        try:
            run(self._values.exists(SEPARATOR))
        except Forbidden:  # the user may be limited to the recorded prefix
            if not self._cluster():
                raise
        if not self._cluster():
            raise InvalidRequest("Cannot identify the cluster. A proxy must forward GET /healthz.")
        return self._cluster()


class AsyncPostgresCache(Protocol[V]):
    """A `PostgresCache` for an `AsyncNamespace`, with `attach`, `read` and `invalidate`.

    It takes the asyncio classes of psycopg and SQLAlchemy. `attach` is not awaited.
    """

    _readers = tuple(name.replace(".", ".Async") for name in PostgresCache._readers)

    def attach(self, target: T) -> T:
        """Prepare an `AsyncConnection` or an `AsyncEngine`. See `PostgresCache.attach`."""
        adapter = adapter_for(target, "psycopg.AsyncConnection", "sqlalchemy.AsyncEngine")
        adapter.attach(target, self)
        return target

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
        return await self._read(self._adapt(connection), key, load, tags, ttl)

    async def invalidate(self, connection: Any, *keys: Key) -> None:
        """Invalidate explicit keys. See `PostgresCache.invalidate`."""
        await self._invalidate_keys(self._adapt(connection), keys)
