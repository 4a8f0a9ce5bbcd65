"""The adapter for psycopg 3. It has no hooks, so a connection and its cursors get subclasses."""

from __future__ import annotations

import contextlib
import functools
import inspect
from collections.abc import AsyncIterator, Iterator
from typing import Any

import psycopg
from psycopg.rows import tuple_row

from raftcache.client.transport.drivers import BLOCKING, Driver
from raftcache.postgres.connections import Database, last_value, psycopg_autocommits
from raftcache.postgres.loads import observe


class _Psycopg(Database):
    errors = (psycopg.Error,)

    def address(self) -> str:
        return str(self.connection._raftcache_address)

    def problem(self) -> str | None:
        if self.connection.closed:
            return "the connection is closed"
        return "the connection is in pipeline mode" if self._has_pipeline() else None

    def _has_pipeline(self) -> bool:
        return bool(self.connection.pgconn.pipeline_status)

    def autocommits(self) -> bool:
        return psycopg_autocommits(self.connection)

    def is_idle(self) -> bool:
        return bool(self.connection.pgconn.transaction_status == psycopg.pq.TransactionStatus.IDLE)

    async def connect(self) -> None:
        self._begins = self.is_idle() and not self.connection.autocommit

    async def call(self, load: Any, argument: Any) -> Any:
        self.connection._raftcache_seems_idle |= self._begins  # reads can be nested
        try:
            return await super().call(load, argument)
        finally:
            self.connection._raftcache_seems_idle = False

    async def query(self, *statements: str) -> Any:
        cursor = self.connection.cursor(row_factory=tuple_row)
        await self.driver.call(cursor.execute, ";".join(statements), prepare=False)
        return None if self._has_pipeline() else await last_value(cursor, self.driver)

    async def control(self, *statements: str) -> None:
        cursor = (psycopg.Cursor if self.driver is BLOCKING else psycopg.AsyncCursor)(
            self.connection
        )
        await self.driver.call(cursor.execute, ";".join(statements), prepare=False)


def _observe(connection: Any, statement: Any) -> Any:
    seems_idle, connection._raftcache_seems_idle = connection._raftcache_seems_idle, False
    if seems_idle and statement == "BEGIN":
        return connection.commit()  # or the function's block would be a savepoint, and not commit
    return observe(connection, statement)


def _observed(method: Any, statement: str | None) -> Any:
    """Wrap a method that runs ``statement``, or else its first argument."""

    def report(self: Any, query: Any = "", *_: Any, **__: Any) -> Any:
        return _observe(self.connection, statement or query)

    def call(*args: Any, **kwargs: Any) -> Any:
        report(*args, **kwargs)
        return method(*args, **kwargs)

    async def call_async(*args: Any, **kwargs: Any) -> Any:
        if pending := report(*args, **kwargs):
            await pending
        return await method(*args, **kwargs)

    return functools.wraps(method)(call_async if inspect.iscoroutinefunction(method) else call)


def _observed_block(method: Any, statement: str) -> Any:
    """Wrap a method that returns a context manager."""

    @contextlib.contextmanager
    def block(self: Any, *args: Any, **kwargs: Any) -> Iterator[Any]:
        _observe(self.connection, statement)
        with method(self, *args, **kwargs) as value:
            yield value

    @contextlib.asynccontextmanager
    async def block_async(self: Any, *args: Any, **kwargs: Any) -> AsyncIterator[Any]:
        if pending := _observe(self.connection, statement):
            await pending
        async with method(self, *args, **kwargs) as value:
            yield value

    return block_async if inspect.isasyncgenfunction(inspect.unwrap(method)) else block


@functools.cache
def _cursor_class(base: Any) -> type:
    class Cursor(base):  # type: ignore[misc]
        execute = _observed(base.execute, None)
        executemany = _observed(base.executemany, None)
        copy = _observed_block(base.copy, "COPY")

    return Cursor


@functools.cache
def _connection_class(base: Any) -> type:
    class Connection(base):  # type: ignore[misc]
        _raftcache_seems_idle = False  # only the cache has used the transaction
        rollback = _observed(base.rollback, "ROLLBACK")
        set_autocommit = _observed(base.set_autocommit, "BEGIN")
        transaction = _observed_block(base.transaction, "BEGIN")
        pipeline = _observed_block(base.pipeline, "BEGIN")

        def cursor(self, *args: Any, **kwargs: Any) -> Any:
            observe(self)
            return super().cursor(*args, **kwargs)

    return Connection


def attach(connection: Any) -> None:
    if not hasattr(connection, "_raftcache_address") and not connection.closed:
        raw = connection.pgconn
        connection._raftcache_address = raw.host, raw.port, raw.db, raw.options
        connection.__class__ = _connection_class(connection.__class__)
        connection.cursor_factory = _cursor_class(connection.cursor_factory)
        connection.server_cursor_factory = _cursor_class(connection.server_cursor_factory)


def adapt(connection: Any, driver: Driver) -> Database:
    attach(connection)
    return _Psycopg(connection, driver)
