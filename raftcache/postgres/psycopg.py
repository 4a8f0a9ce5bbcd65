"""The adapter for psycopg 3. It has no hooks, so a connection and its cursors get subclasses."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import AsyncIterator, Callable
from typing import Any, Final

from psycopg import sql

from raftcache.client.drivers import run
from raftcache.postgres.cache import Protocol
from raftcache.postgres.connections import Psycopg, observe

adapt: Final = Psycopg


class _Awaited:
    """Adapts a blocking context manager to ``async with``."""

    def __init__(self, inner: Any) -> None:
        self._inner = inner

    async def __aenter__(self) -> Any:
        return self._inner.__enter__()

    async def __aexit__(self, *error: Any) -> Any:
        return self._inner.__exit__(*error)


class _Blocking:
    """Adapts an asynchronous context manager that never suspends to ``with``."""

    def __init__(self, inner: Any) -> None:
        self._inner = inner

    def __enter__(self) -> Any:
        return run(self._inner.__aenter__())

    def __exit__(self, *error: Any) -> Any:
        return run(self._inner.__aexit__(*error))


def _around(inner: Any, wrap: Callable[[Any], AsyncIterator[Any]]) -> Any:
    """Wrap a context manager in one of the same kind."""
    manager = contextlib.asynccontextmanager(wrap)
    return manager(inner) if hasattr(inner, "__aenter__") else _Blocking(manager(_Awaited(inner)))


def _database(connection: Any) -> Psycopg:
    return Psycopg(connection, connection._raftcache._driver)


def _scope(connection: Any, query: Any) -> contextlib.AbstractAsyncContextManager[None]:
    """Return the context in which a statement must run."""
    if isinstance(query, sql.Composable):
        query = query.as_string(connection)
    elif isinstance(query, bytes):
        query = query.decode("latin-1")
    if observe(connection, "".join(getattr(query, "strings", [query]))):  # or a template string
        return _database(connection).atomic(connection._raftcache)
    return contextlib.nullcontext()


def _execute(cursor: Any, method: Any, query: Any, /, *args: Any, **kwargs: Any) -> Any:
    driver = cursor.connection._raftcache._driver

    async def execute() -> Any:
        async with _scope(cursor.connection, query):
            return await driver.call(method, query, *args, **kwargs)

    return driver.expose(execute())


@functools.cache
def _cursor_class(base: Any) -> type:
    class Cursor(base):  # type: ignore[misc]
        def execute(self, query: Any, *args: Any, **kwargs: Any) -> Any:
            return _execute(self, super().execute, query, *args, **kwargs)

        def executemany(self, query: Any, *args: Any, **kwargs: Any) -> Any:
            return _execute(self, super().executemany, query, *args, **kwargs)

        def copy(self, statement: Any, *args: Any, **kwargs: Any) -> Any:
            async def wrap(inner: Any) -> AsyncIterator[Any]:
                async with _scope(self.connection, statement), inner as copy:
                    yield copy

            return _around(super().copy(statement, *args, **kwargs), wrap)

    return Cursor


@functools.cache
def _connection_class(base: Any) -> type:
    class Connection(base):  # type: ignore[misc]
        def commit(self) -> Any:
            async def commit(database: Psycopg) -> None:
                await database.before_commit(self._raftcache)
                await database.driver.call(base.commit, self)

            return self._raftcache._driver.expose(commit(_database(self)))

        def transaction(self, *args: Any, **kwargs: Any) -> Any:
            async def wrap(inner: Any) -> AsyncIterator[Any]:
                commits = False
                async with inner as block:
                    try:
                        yield block
                        commits = not block.force_rollback
                    finally:
                        if not commits:
                            observe(self, "ROLLBACK")
                    if commits and block._outer_transaction:
                        await _database(self).before_commit(self._raftcache)

            return _around(super().transaction(*args, **kwargs), wrap)

    return Connection


def attach(connection: Any, cache: Protocol[Any]) -> None:
    if not hasattr(connection, "_raftcache"):
        connection.__class__ = _connection_class(connection.__class__)
        connection.cursor_factory = _cursor_class(connection.cursor_factory)
        connection.server_cursor_factory = _cursor_class(connection.server_cursor_factory)
    connection._raftcache = cache
