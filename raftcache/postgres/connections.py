"""Adapters for the connections of psycopg 3 and SQLAlchemy 2."""

from __future__ import annotations

import abc
from typing import Any, Final

from raftcache.client.drivers import Driver


class Database(abc.ABC):
    """The application's connection to PostgreSQL."""

    def __init__(self, connection: Any, driver: Driver) -> None:
        self.connection, self.driver = connection, driver

    @abc.abstractmethod
    def in_transaction(self) -> bool:
        """Return False if no transaction is open. True is not a proof of the opposite."""

    @abc.abstractmethod
    async def scalar(self, statement: str) -> Any:
        """Return the first column of the first row."""


def has_transaction(connection: Any) -> bool:
    """Return whether a connection of psycopg, or of psycopg2 under Django, is in a transaction."""
    # A pipeline is an implicit transaction, which the transaction status does not show.
    info = connection.info
    return bool(info.transaction_status or getattr(info, "pipeline_status", 0))  # 0: idle, off


class _Psycopg(Database):
    def in_transaction(self) -> bool:
        return has_transaction(self.connection)

    async def scalar(self, statement: str) -> Any:
        cursor = self.connection.cursor(row_factory=lambda _: tuple)
        await self.driver.call(cursor.execute, statement, prepare=False)
        return (await self.driver.call(cursor.fetchone))[0]


class _SqlAlchemy(Database):
    def __init__(self, connection: Any, driver: Driver) -> None:
        super().__init__(connection, driver)
        require_postgres(connection.dialect.name)

    def in_transaction(self) -> bool:
        return bool(self.connection.in_transaction())

    async def scalar(self, statement: str) -> Any:
        return (await self.driver.call(self.connection.exec_driver_sql, statement)).scalar()


_ADAPTERS: Final[dict[str, type[Database]]] = {"psycopg": _Psycopg, "sqlalchemy": _SqlAlchemy}


def require_postgres(vendor: str) -> None:
    if vendor != "postgresql":
        raise TypeError(f"raftcache.postgres requires PostgreSQL, but the database is {vendor}.")


def adapt(connection: Any, class_name: str, driver: Driver) -> Database:
    """Wrap an instance of the class ``class_name`` of a supported library."""
    if isinstance(connection, Database):
        return connection
    kind = type(connection)
    for base in kind.__mro__:
        adapter = _ADAPTERS.get(base.__module__.partition(".")[0])
        if adapter is not None and base.__name__ == class_name:
            return adapter(connection, driver)
    raise TypeError(
        f"Expected psycopg's or SQLAlchemy's {class_name} to PostgreSQL,"
        f" not {kind.__module__}.{kind.__name__}. For Django, use raftcache.postgres.django. For a"
        " Session, pass session.connection(), but never use the session in load: its objects can"
        " be outdated or uncommitted."
    )
