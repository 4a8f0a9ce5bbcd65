"""The interface between the protocol and the adapters of the database libraries."""

from __future__ import annotations

import abc
import contextlib
import importlib
import json
import re
from collections.abc import AsyncIterator, Callable
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final

from raftcache.client import InvalidRequest
from raftcache.client.drivers import Driver

if TYPE_CHECKING:
    from raftcache.postgres.cache import Protocol

_WRITE: Final = re.compile(
    r"(?:\s|--[^\n]*|/\*.*?\*/)*+(?:insert|update|delete|merge|truncate|copy|with|execute)\b",
    re.IGNORECASE | re.DOTALL,
)
"""The guard rejects a write that this misses. ``CALL`` and ``DO`` may contain their own commits."""
_ROLLBACK: Final = re.compile(r"\brollback\b", re.IGNORECASE)
_IDLE, _FAILED = 0, 3  # libpq's transaction status


class Load:
    """What the adapters have observed during a call of the application's ``load``."""

    def __init__(self, identity: object, tags: set[bytes]) -> None:
        self.identity, self.tags = identity, tags
        self.is_running, self.has_queried = True, False
        self.may_skip_query = False
        """Whether empty input, rather than misuse, would explain that no table was read."""
        self.obstacle: str | None = None
        self.sessions: set[object] = set()


LOAD: Final[ContextVar[Load]] = ContextVar("raftcache.postgres.load")


def current_load() -> Load | None:
    load = LOAD.get(None)  # a task that ``load`` has started keeps the variable
    return load if load and load.is_running else None


def observe(identity: object, statement: str) -> bool:
    """Report a statement before a connection runs it, and return whether it looks like a write."""
    if load := current_load():
        if identity is not load.identity:
            load.obstacle = "load used another connection"  # in case it ignores the error
            raise InvalidRequest(
                "Cannot cache a query of another connection or database. In load, use only the"
                " one that the result is read from."
            )
        load.has_queried = True
        if _ROLLBACK.search(statement):  # releases the locks that show which tables were read
            load.obstacle = "load rolled back"
    return bool(_WRITE.match(statement))


class Database(abc.ABC):
    """The application's connection to PostgreSQL."""

    def __init__(self, connection: Any, driver: Driver) -> None:
        self.connection, self.driver = connection, driver

    @abc.abstractmethod
    def address(self) -> str:
        """Return the host, the port and the name of the database, without connecting."""

    @abc.abstractmethod
    def in_transaction(self) -> bool:
        """Return False if no transaction is open. True is not a proof of the opposite."""

    @abc.abstractmethod
    async def scalar(self, *statements: str) -> Any:
        """Run statements, and return the first column of the last one's first row, if any."""

    def identity(self) -> object:
        """Return what the adapter passes to ``observe`` for this connection."""
        return self.connection

    def identities(self, cache: Protocol[Any]) -> dict[str, Any]:
        """Return the database and tenant last seen at each address, so that a hit needs no query.

        An address that has had several tenants maps to None.
        """
        return cache._identities

    def schemas(self) -> object:
        """Return how the library renames schemas."""
        return []

    def is_attached(self) -> bool:
        return True

    def autocommits(self) -> bool:
        """Return whether the next statement would be a transaction of its own."""
        return not self.in_transaction()

    async def select(self, *expressions: str) -> Any:
        """Return the values of SQL expressions, in types that do not depend on the library."""
        row = await self.scalar(f"SELECT json_build_array({', '.join(expressions)})::text")
        return json.loads(row)

    async def load(self, load: Callable[[Any], Any], encode: Callable[[Any], bytes]) -> bytes:
        return encode(await self.driver.call(load, self.connection))

    @contextlib.asynccontextmanager
    async def atomic(self, cache: Protocol[Any]) -> AsyncIterator[None]:
        """Run the block in the application's transaction or, in autocommit mode, in a new one."""
        if not self.autocommits():
            yield
            return
        try:
            await self.scalar("BEGIN")
            yield
            await cache._before_commit(self)
            await self.scalar("COMMIT")
        except BaseException:
            with contextlib.suppress(Exception):
                await self.scalar("ROLLBACK")
            raise


def has_transaction(connection: Any) -> bool:
    """Return whether a connection of psycopg 2 or 3 is in a transaction."""
    # A pipeline is an implicit transaction, which the transaction status does not show.
    info = connection.info
    return bool(info.transaction_status != _IDLE or getattr(info, "pipeline_status", 0))


class Psycopg(Database):
    """A connection of psycopg 3 or, below an ORM, of psycopg2."""

    def address(self) -> str:
        raw = self.connection.pgconn
        return repr((raw.host, raw.port, raw.db, raw.user, raw.options))

    def in_transaction(self) -> bool:
        return has_transaction(self.connection)

    def is_attached(self) -> bool:
        return hasattr(self.connection, "_raftcache")

    def autocommits(self) -> bool:
        return self.connection.autocommit and not self.in_transaction()

    def can_commit(self) -> bool:
        return self.in_transaction() and self.connection.info.transaction_status != _FAILED

    async def scalar(self, *statements: str) -> Any:
        call, connection = self.driver.call, self.connection
        if not hasattr(connection, "pgconn"):
            cursor = connection.cursor()
            cursor.execute(";".join(statements))
        else:
            for each in statements if connection.pgconn.pipeline_status else [";".join(statements)]:
                cursor = connection.cursor(row_factory=lambda _: tuple)
                await call(cursor.execute, each, prepare=False)
            while cursor.nextset():
                pass
        return (await call(cursor.fetchone))[0] if statements[-1].startswith("SELECT") else None

    async def rollback(self) -> None:
        await self.driver.call(self.connection.rollback)

    async def before_commit(self, cache: Protocol[Any]) -> None:
        """Invalidate the changed tables. As with a failed commit, an error ends the transaction."""
        try:
            if self.can_commit():
                await cache._before_commit(self)
        except BaseException:
            with contextlib.suppress(Exception):
                await self.rollback()
            raise


def require_postgres(vendor: str) -> None:
    if vendor != "postgresql":
        raise TypeError(f"raftcache.postgres requires PostgreSQL, but the database is {vendor}.")


def adapter_for(target: Any, *class_names: str) -> Any:
    """Return the adapter module for an instance of one of these classes of a supported library."""
    kind = type(target)
    for base in kind.__mro__:
        library = base.__module__.partition(".")[0]
        if f"{library}.{base.__name__}" in class_names:
            return importlib.import_module(f"raftcache.postgres.{library}")
    raise TypeError(
        f"Expected {' or '.join(class_names)} for PostgreSQL,"
        f" not {kind.__module__}.{kind.__name__}. For Django, use raftcache.postgres.django."
    )
