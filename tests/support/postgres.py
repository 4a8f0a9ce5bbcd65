"""A small database, and one blocking interface to ``raftcache.postgres`` for all drivers."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import inspect
import pickle
import uuid
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, Final

import psycopg
import sqlalchemy
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.util import await_only, greenlet_spawn

import raftcache.postgres
from jepsen_like.database import postgres
from jepsen_like.database.programs import command, run
from tests.support.waiting import wait_until

DRIVERS: Final = (
    "psycopg",
    "async-psycopg",
    "connection+psycopg",
    "session+psycopg2",
    "async-connection+asyncpg",
    "async-session+psycopg",
)
"""Those with a plus sign name a class and a driver of SQLAlchemy."""
SETTINGS: Final = {
    "fsync": "off",
    "autovacuum": "off",  # it would use transaction IDs
    "lock_timeout": "60s",
    "max_prepared_transactions": 4,
    "wal_level": "logical",
    "wal_retrieve_retry_interval": "50ms",
}
SCHEMA: Final = """
    DROP SCHEMA IF EXISTS raftcache, public, tenant CASCADE; DROP ROLE IF EXISTS app, staff;
    CREATE SCHEMA public; CREATE SCHEMA tenant; GRANT USAGE ON SCHEMA public, tenant TO PUBLIC;
    CREATE ROLE staff; CREATE ROLE app IN ROLE staff;
    CREATE TABLE item (id int PRIMARY KEY, n int); INSERT INTO item SELECT generate_series(1, 4), 0;
    CREATE TABLE other AS TABLE item; CREATE TABLE unlisted AS TABLE item;
    GRANT SELECT, UPDATE ON item TO staff;
    CREATE FUNCTION bump() RETURNS int LANGUAGE sql
        AS 'UPDATE item SET n = n + 1 WHERE id = 1 RETURNING n'"""
TOTAL: Final = "SELECT sum(n) FROM item"
NEW_ID: Final = "SELECT pg_current_xact_id()::text::bigint"
ERRORS: Final = (psycopg.Error, sqlalchemy.exc.DBAPIError)

Step = str | Callable[[], Any]


def elsewhere(function: Callable[[], Any]) -> Step:
    """Return a step that is not part of the function, as if another thread ran it."""
    return lambda: contextvars.Context().run(function)


class Plain:
    """A connection in autocommit mode, of a program that does not use raftcache."""

    def __init__(self, connection: Any) -> None:
        self.connection = connection

    def sql(self, statement: str) -> Any:
        """Run a statement, and return its first value."""
        cursor = self.connection.execute(statement)
        return (cursor.fetchone() or [None])[0] if cursor.description else None

    def write(self, row: int = 1, table: str = "item") -> None:
        self.sql(f"UPDATE {table} SET n = n + 1 WHERE id = {row}")


class Site(Plain):
    """A new ``SCHEMA``, in which ``item`` and ``other`` are listed.

    Attributes:
        package: ``raftcache.postgres`` or a mutant of it.
    """

    def __init__(
        self, url: str, client: raftcache.Client, stack: contextlib.ExitStack, package: Any
    ) -> None:
        self.url, self.client, self.stack, self.package = url, client, stack, package
        self.prefix = uuid.uuid4().hex
        self.loop = stack.enter_context(asyncio.Runner()).get_loop()
        self.threads = stack.enter_context(ThreadPoolExecutor(8))
        super().__init__(self.connect().connection)
        self.sql(SCHEMA)
        self.install("item", "other")

    def install(self, *tables: str) -> None:
        with psycopg.connect(self.url, autocommit=True) as connection:
            self.package.install(connection, *tables)

    def connect(self, url: str = "") -> Plain:
        connection = psycopg.connect(url or self.url, autocommit=True, prepare_threshold=None)
        self.stack.callback(connection.close)
        return Plain(connection)

    def begin(self, level: str = "READ COMMITTED") -> Plain:
        """Return a new connection, whose transaction has a snapshot."""
        plain = self.connect()
        plain.sql(f"BEGIN ISOLATION LEVEL {level}; SELECT")
        return plain

    def reader(
        self,
        driver: str = "psycopg",
        url: str = "",
        autocommit: bool = True,
        codec: Any = pickle,
        **options: Any,
    ) -> Reader:
        connection = self.wait(_connect(driver, url or self.url, autocommit))
        self.stack.callback(lambda: self.wait(connection.close()))
        values = self.client.namespace(self.prefix, codec=codec, ttl=600)
        if driver.startswith("async"):
            return Reader(self, connection, self.package.AsyncPostgresCache(values.aio, **options))
        return Reader(self, connection, self.package.PostgresCache(values, **options))

    def new_database(self, options: str = "") -> str:
        self.sql(f"CREATE DATABASE {(name := 'x' + uuid.uuid4().hex)} {options}")
        self.stack.callback(self.sql, f"DROP DATABASE {name} (FORCE)")
        return f"{self.url.rpartition('/')[0]}/{name}"

    def clone(self, *options: str) -> str:
        """Start a physical copy of the server, and return its URL."""
        data = self.stack.enter_context(postgres.server_directory()) / "data"
        options += "--checkpoint=fast", "--no-sync", "--no-manifest"
        run(*command("pg_basebackup"), *options, "-d", self.url, "-D", data, user=postgres.USER)
        return self.stack.enter_context(postgres.serve_data(data, **SETTINGS))

    def start(self, function: Callable[..., Any], *arguments: Any) -> Future[Any]:
        """Run a function in a thread, until it returns or waits for a lock."""
        waits = "SELECT count(*) FROM pg_locks WHERE NOT granted"
        before, future = self.sql(waits), self.threads.submit(function, *arguments)
        wait_until(lambda: future.done() or self.sql(waits) > before, "the thread waits")
        return future

    def wait(self, result: Any) -> Any:
        """Await a result if necessary, also within a function that ``Reader`` runs."""
        if not inspect.isawaitable(result):
            return result
        return (await_only if self.loop.is_running() else self.loop.run_until_complete)(result)

    @contextlib.contextmanager
    def entered(self, manager: Any) -> Iterator[Any]:
        if hasattr(manager, "__aenter__"):
            value = self.wait(manager.__aenter__())
            with contextlib.ExitStack() as stack:
                stack.push(lambda *error: self.wait(manager.__aexit__(*error)))
                yield value
        else:
            with manager as value:
                yield value


def _connect(driver: str, url: str, autocommit: bool) -> Any:
    """PgBouncer before 1.21 does not support prepared statements."""
    is_async, name = driver.startswith("async"), driver.partition("+")[2]
    if not name:
        kind = psycopg.AsyncConnection if is_async else psycopg.Connection
        return kind.connect(url, autocommit=autocommit, prepare_threshold=None)
    arguments = {
        "psycopg": {"prepare_threshold": None},
        "asyncpg": {
            "prepared_statement_cache_size": 0,
            "prepared_statement_name_func": lambda: uuid.uuid4().hex,
        },
    }
    engine = (create_async_engine if is_async else sqlalchemy.create_engine)(
        url.replace("://", f"+{name}://"),
        poolclass=sqlalchemy.NullPool,
        isolation_level="AUTOCOMMIT" if autocommit else None,
        connect_args=arguments.get(name, {}),
    )
    if "session" in driver:
        return (AsyncSession if is_async else orm.Session)(engine, expire_on_commit=False)
    return engine.connect()


class Reader(Plain):
    """A connection and its cache.

    A cached function consists of *steps*, which are statements or callables. It returns the first
    of their values that is not None. The default is ``TOTAL``. All functions share one key.

    Attributes:
        outcome: ``hit``, or the reason of the last read's miss.
    """

    def __init__(self, site: Site, connection: Any, cache: Any) -> None:
        super().__init__(connection)
        self._wait, self.cache, self.outcome = site.wait, cache, ""
        self._is_async = inspect.iscoroutinefunction(cache.read)

    def sql(self, statement: str) -> Any:
        is_psycopg = hasattr(self.connection, "pgconn")
        query = statement if is_psycopg else sqlalchemy.text(statement)
        result = self._wait(self.connection.execute(query))
        has_rows = result.description if is_psycopg else result.returns_rows
        return (self._wait(result.fetchone()) or [None])[0] if has_rows else None

    def commit(self) -> None:
        self._wait(self.connection.commit())

    def rollback(self) -> None:
        self._wait(self.connection.rollback())

    def invalidate(self, *keys: Any) -> None:
        self._wait(self.cache.invalidate(self.connection, *keys))

    def uncached(self, *steps: Step) -> Any:
        values = [self.sql(x) if isinstance(x, str) else self._wait(x()) for x in steps or [TOTAL]]
        return next((x for x in values if x is not None), None)

    def call(self, *steps: Step, key: str = "result", **options: Any) -> Any:
        """Return what the cache's ``read`` returns, without awaiting it."""
        own, calls = self.connection, []

        def load(argument: Any) -> Any:
            assert not calls, "the function runs twice"
            calls.append(argument)
            self.connection = argument
            try:
                return self.uncached(*steps)
            finally:
                self.connection = own

        function = (lambda each: greenlet_spawn(load, each)) if self._is_async else load
        return self.cache.read(own, key, function, **options)

    def read(self, *steps: Step, **options: Any) -> Any:
        before = self._reasons()
        result = self._wait(self.call(*steps, **options))
        (self.outcome,) = self._reasons() - before or ["hit"]
        return result

    def _reasons(self) -> Counter[str]:
        return sum((Counter(x.reasons) for x in self.cache.stats().values()), Counter())

    def check(self, *steps: Step, **options: Any) -> str:
        """Assert that a read returns the same as its function, and return the outcome."""
        cached, expected = self.read(*steps, **options), self.uncached(*steps)
        assert cached == expected, f"{cached} instead of {expected} ({self.outcome})"
        return self.outcome

    def warm(self, *steps: Step, **options: Any) -> str:
        """Check two reads, of which the second must be a hit. Return the outcome of the first."""
        first, second = self.check(*steps, **options), self.check(*steps, **options)
        assert second == "hit", second
        return first
