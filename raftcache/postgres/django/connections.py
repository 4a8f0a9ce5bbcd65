"""The adapter for Django's connections. It works with any ``ENGINE`` for PostgreSQL."""

from __future__ import annotations

import functools
from typing import Any

from django.db import Error, InterfaceError, OperationalError
from django.db.backends.utils import CursorWrapper

from raftcache.client.transport.drivers import BLOCKING
from raftcache.postgres.connections import Database, last_value, psycopg_autocommits
from raftcache.postgres.loads import current_load, observe


class Django(Database):
    """A ``DatabaseWrapper``. The adapter's statements do not count in ``assertNumQueries``."""

    errors = (Error,)
    _failure: Exception | None = None

    def __init__(self, connection: Any) -> None:
        super().__init__(connection, BLOCKING)
        self.vendor = connection.vendor

    def address(self) -> str:
        given = self.connection.settings_dict | self.connection.settings_dict["OPTIONS"]
        names = "HOST", "PORT", "NAME", "host", "hostaddr", "port", "dbname", "service", "options"
        return repr([*map(given.get, names)])

    def autocommits(self) -> bool:
        self.connection.close_if_health_check_failed()
        return self.connection.get_autocommit() and psycopg_autocommits(self.connection.connection)

    async def call(self, load: Any, argument: Any) -> Any:
        try:
            return load()  # unlike the driver, this accepts a coroutine as the result
        except InterfaceError as error:  # psycopg2 reports the loss of a connection only once
            raise self._failure or error  # noqa: B904

    async def select(self, expression: str, *, savepoint: bool = False) -> Any:
        try:
            return await super().select(expression, savepoint=savepoint)
        except OperationalError as error:
            self._failure = error
            raise

    def _can_join(self) -> bool:
        """psycopg2 keeps only the last result, and joined statements cannot be prepared."""
        return getattr(self.connection.connection, "prepare_threshold", 0) != 0

    async def query(self, *statements: str) -> Any:
        with self.connection.cursor() as cursor:
            if self._can_join():
                CursorWrapper.execute(cursor, ";".join(statements))
                if hasattr(cursor, "set_result"):  # an execute wrapper may have skipped results
                    cursor.set_result(0)
                return await last_value(cursor, BLOCKING)
            value = None
            for statement in statements:
                CursorWrapper.execute(cursor, statement)
                value = cursor.fetchone()[0] if cursor.description else value
            return value

    async def control(self, *statements: str) -> None:
        if raw := self.connection.connection:  # the function may have closed it
            with self.connection.wrap_database_errors, raw.cursor() as cursor:
                for statement in [";".join(statements)] if self._can_join() else statements:
                    cursor.execute(statement)


def attach(connection: Any, **_: Any) -> None:
    """Report the connection's statements to ``observe``."""
    if _execute not in connection.execute_wrappers:
        connection.execute_wrappers.insert(0, _execute)  # ``execute_wrapper`` pops the last one
        connection.__class__ = _observed(connection.__class__)


def _execute(execute: Any, sql: Any, params: Any, many: bool, context: Any) -> Any:
    observe(context["connection"], sql)
    try:
        return execute(sql, params, many, context)
    except Error:
        observe(context["connection"], "SELECT")  # recovers now, because fetches are not observed
        raise


@functools.cache
def _observed(base: Any) -> type:
    class DatabaseWrapper(base):  # type: ignore[misc]
        __module__ = base.__module__

        def _prepare_cursor(self, cursor: Any) -> Any:
            cursor = super()._prepare_cursor(cursor)
            if current_load():
                observe(self)  # the function may use the driver's cursor
                cursor.__class__ = _observed_cursor(cursor.__class__)
            return cursor

        def set_autocommit(self, *args: Any, **kwargs: Any) -> None:
            observe(self, "BEGIN")
            super().set_autocommit(*args, **kwargs)

        def rollback(self) -> None:
            observe(self, "ROLLBACK")
            super().rollback()

        def close(self) -> None:
            observe(self, "ROLLBACK")
            super().close()

    return DatabaseWrapper


@functools.cache
def _observed_cursor(base: Any) -> type:
    class Cursor(base):  # type: ignore[misc]
        def __getattribute__(self, name: str) -> Any:
            if name.startswith(("callproc", "copy", "stream")):  # they bypass ``execute_wrappers``
                observe(self.db, "SELECT" if name == "callproc" else "COPY")
            return super().__getattribute__(name)

    return Cursor
