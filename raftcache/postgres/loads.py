"""Observes the statements of the application's function during a miss.

Locks show which tables the function has read, and last only as long as a transaction. In autocommit
mode, a miss therefore opens one, which must not change what the function does:

- It commits before any statement other than a query, and also if the function raises an exception.
- A savepoint precedes each query, so one that fails affects no other.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import AsyncIterator, Iterator
from contextvars import ContextVar
from typing import Any, Final

from raftcache.postgres.connections import Database

_SPACE: Final = r"(?:[\s(]|--[^\n]*|/\*.*?\*/)*+"
_QUERY: Final = re.compile(
    rf"(?is){_SPACE}(?:select|with|table|values|execute|show|savepoint|release"
    r"|set(?!\s+transaction))\b"
)
_CONTROL: Final = re.compile(rf"(?is);{_SPACE}(?:begin|start|commit|end|abort|rollback)\b")
_SAMPLE: Final = re.compile(r"(?i)\btablesample\b")
_SAVEPOINT: Final = "SAVEPOINT raftcache_load"

LOAD: Final[ContextVar[Load]] = ContextVar("raftcache.postgres.load")
_by_connection: Final[dict[int, Load]] = {}


class Load:
    """One call of the application's function."""

    def __init__(self, database: Database, keys: set[bytes]) -> None:
        self.database, self.keys = database, keys
        self.obstacle: str | None = None
        """Why the result must not be stored."""
        self.sessions: set[object] = set()
        self.is_running = self.owns_transaction = self._has_savepoint = False

    @contextlib.asynccontextmanager
    async def transaction(self) -> AsyncIterator[None]:
        """Run the block in the application's transaction or, in autocommit mode, in a new one."""
        identity, token = id(self.database.connection), LOAD.set(self)
        try:
            if _by_connection.setdefault(identity, self) is not self:
                self.obstacle = "another task or thread uses the connection"
            elif self.database.autocommits():
                self.owns_transaction = True
                await self._try("BEGIN")
            yield
            await self._commit(has_returned=True)
        finally:
            LOAD.reset(token)
            if _by_connection.get(identity) is self:
                del _by_connection[identity]
            await self._commit()

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        self.is_running = True
        try:
            yield
        finally:
            self.is_running = False

    async def before(self, statement: str) -> None:
        if LOAD.get(None) is not self:
            await self._abandon("another task or thread uses the connection")
        elif not self.is_running:
            return
        elif not _QUERY.match(statement) or _CONTROL.search(statement):
            # A rollback to a savepoint releases the locks that show what was read.
            await self._abandon("the function writes or controls a transaction")
        elif _SAMPLE.search(statement):  # one that selects no page changes no counter
            await self._abandon("the function uses TABLESAMPLE")
        elif self.owns_transaction:
            release = [f"RELEASE {_SAVEPOINT}"] if self._has_savepoint else []
            self._has_savepoint = True
            if not await self._try(*release, _SAVEPOINT):
                await self._abandon("a query failed")

    async def _abandon(self, reason: str) -> None:
        self.obstacle = self.obstacle or reason
        await self._commit()

    async def _commit(self, *, has_returned: bool = False) -> None:
        """Keep the effects of the successful queries, whose SQL functions may have written."""
        if not self.owns_transaction:
            return
        self.owns_transaction = must_succeed = False
        try:
            is_intact = await self._try(_SAVEPOINT) or await self._try(f"ROLLBACK TO {_SAVEPOINT}")
            must_succeed = is_intact or has_returned  # or else the function's error takes priority
        finally:
            await (self.database.control if must_succeed else self._try)("COMMIT")

    async def _try(self, *statements: str) -> bool:
        try:
            await self.database.control(*statements)
        except self.database.errors:
            return False
        return True


def current_load() -> Load | None:
    load = LOAD.get(None)  # a task that the function has started keeps the variable
    return load if load and load.is_running else None


def is_nested(explicit_keys: set[bytes]) -> bool:
    """Return whether a read is part of another one, from which a hit would hide its tables."""
    if (outer := current_load()) and not explicit_keys <= outer.keys:
        outer.obstacle = "the key or a tag of a nested read is missing from tags"
    return outer is not None


def observe(connection: object, statement: Any = None) -> Any:
    """Report the use of a connection. With asyncio, await the result unless it is None.

    Args:
        statement: What it is about to run, in any form that psycopg accepts.
    """
    load = _by_connection.get(id(connection))
    if (current := current_load()) and current is not load:
        current.obstacle = "the function uses another connection"
    if load and statement is not None:
        return load.database.driver.expose(load.before(_text(statement)))
    return None


def _text(statement: Any) -> str:
    if isinstance(statement, bytes):
        return statement.decode("latin-1")
    if isinstance(statement, str):
        return statement
    if hasattr(statement, "__iter__"):  # ``Composed``, or a template string
        return "".join(map(_text, statement))
    is_code = type(statement).__name__ == "SQL"
    return statement.as_string(None) if is_code else "?"
