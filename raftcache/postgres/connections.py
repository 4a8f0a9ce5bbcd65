"""The interface to the adapters of the database libraries."""

from __future__ import annotations

import abc
import contextlib
import importlib
import json
from collections.abc import AsyncIterator
from typing import Any, Final

from raftcache.client.transport.drivers import BLOCKING, Driver

_IDLE: Final = 0  # libpq's transaction status
_NO_TRANSACTION: Final = "25P01"


class Database(abc.ABC):
    """The application's connection to PostgreSQL."""

    vendor = "postgresql"
    errors: tuple[type[Exception], ...]
    """What the library raises if a statement fails."""

    def __init__(self, connection: Any, driver: Driver) -> None:
        self.connection, self.driver = connection, driver
        """``connection`` is also what the adapter passes to ``observe``."""

    @abc.abstractmethod
    def address(self) -> str:
        """Return the host, the port, the name of the database and the connection's options."""

    @abc.abstractmethod
    def autocommits(self) -> bool:
        """Return whether the next statement would be a transaction of its own."""

    @abc.abstractmethod
    async def query(self, *statements: str) -> Any:
        """Run statements, and return the value that one of them selects.

        They pass through the application's hooks, which may select a tenant.
        """

    @abc.abstractmethod
    async def control(self, *statements: str) -> None:
        """Run transaction control statements, unnoticed by the library and the application."""

    async def connect(self) -> None:  # noqa: B027
        """Do what the library does before any query."""

    def is_idle(self) -> bool:
        """Return whether no transaction is open, in a library whose queries can begin one."""
        return False

    def problem(self) -> str | None:
        """Return why this connection cannot use the cache."""
        return None if self.vendor == "postgresql" else "the database is not PostgreSQL"

    def schemas(self) -> object:
        """Return how the library renames schemas."""
        return []

    @contextlib.asynccontextmanager
    async def argument(self) -> AsyncIterator[Any]:
        """Provide the argument of the application's ``load``."""
        yield self.connection

    async def call(self, load: Any, argument: Any) -> Any:
        return await self.driver.call(load, argument)

    async def select(self, expression: str, *, savepoint: bool = False) -> Any:
        """Return the value of an expression. With ``savepoint``, a failure aborts nothing."""
        statement = f"SELECT json_build_array({expression})::text"
        if not savepoint or self.autocommits():
            return json.loads(await self.query(statement))[0]
        try:
            row = await self.query("SAVEPOINT raftcache", statement, "RELEASE raftcache")
        except BaseException as error:
            if getattr(error, "sqlstate", None) == _NO_TRANSACTION:
                raise  # another task has ended it, and a rollback could abort that task's next one
            with contextlib.suppress(Exception):  # a hook may have rejected the first savepoint
                await self.control("SAVEPOINT raftcache")
            with contextlib.suppress(Exception):  # the transaction may have failed before
                await self.control("ROLLBACK TO raftcache", "RELEASE raftcache")
            raise
        return json.loads(row)[0]


def psycopg_autocommits(connection: Any) -> bool:
    """Implement ``Database.autocommits`` for psycopg 2 and 3."""
    return bool(connection.autocommit and connection.info.transaction_status == _IDLE)


async def last_value(cursor: Any, driver: Driver) -> Any:
    """Return the value that the last ``SELECT`` of a psycopg 3 cursor's statements has produced."""
    value = None
    while True:
        if cursor.pgresult.nfields:
            value = (await driver.call(cursor.fetchone))[0]
        if not cursor.nextset():
            return value


def adapter_for(target: Any, driver: Driver, *class_names: str) -> Any:
    """Return the adapter module for an instance of one of these classes, or its asyncio form."""
    names = [x if driver is BLOCKING else x.replace(".", ".Async") for x in class_names]
    kind = target.__class__
    for base in kind.__mro__:
        library = base.__module__.partition(".")[0]
        if f"{library}.{base.__name__}" in names:
            return importlib.import_module(f"raftcache.postgres.{library}")
    raise TypeError(
        f"Expected {' or '.join(names)}, not {kind.__module__}.{kind.__name__}."
        " For Django, use raftcache.postgres.django."
    )


def adapt(connection: Any, driver: Driver) -> Database:
    if isinstance(connection, Database):
        return connection
    if hasattr(connection, "session_factory"):  # SQLAlchemy's scoped sessions
        connection = connection()
    names = "psycopg.Connection", "sqlalchemy.Connection", "sqlalchemy.Session"
    return adapter_for(connection, driver, *names).adapt(connection, driver)  # type: ignore[no-any-return]
