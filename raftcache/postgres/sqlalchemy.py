"""The adapter for SQLAlchemy 2, with psycopg 3, psycopg2 or asyncpg.

It wraps methods of the engine's own dialect object. Unlike events, these run after the last flush,
and SQLAlchemy handles their errors as those of the statement or the commit.
"""

from __future__ import annotations

import copy
import functools
from collections.abc import Callable
from typing import Any

from sqlalchemy import event, orm
from sqlalchemy.util import await_only, greenlet_spawn

from raftcache.client import InvalidRequest
from raftcache.client.drivers import BLOCKING, Driver, run
from raftcache.postgres.cache import Protocol
from raftcache.postgres.connections import (
    Database,
    Psycopg,
    current_load,
    observe,
    require_postgres,
)


async def _call(driver: Driver, function: Callable[..., Any], *args: Any) -> Any:
    """Call a function that uses SQLAlchemy's blocking interface."""
    return function(*args) if driver is BLOCKING else await greenlet_spawn(function, *args)


class _Emulated(Psycopg):
    """SQLAlchemy's emulation of a DB-API connection for asyncpg."""

    def in_transaction(self) -> bool:
        return bool(self.connection.driver_connection.is_in_transaction())

    can_commit = in_transaction

    async def scalar(self, *statements: str) -> Any:
        cursor = self.connection.cursor()
        for statement in statements:
            await _call(self.driver, cursor.execute, statement)
        return cursor.fetchone()[0] if cursor.description else None

    async def rollback(self) -> None:
        await _call(self.driver, self.connection.rollback)


def _raw(dialect: Any, pooled: Any, driver: Driver) -> Psycopg:
    if dialect.driver == "asyncpg":
        return _Emulated(pooled.dbapi_connection, driver)
    return Psycopg(pooled.driver_connection, driver)


class _Connection(Database):
    _session: Any = None

    def __init__(self, connection: Any, driver: Driver, bind: Any) -> None:
        super().__init__(connection, driver)
        require_postgres(bind.dialect.name)
        self._bind = bind
        """The blocking ``Connection``, or a session's ``Engine`` until it needs one."""

    def address(self) -> str:
        return str(self._bind.engine.url)

    def identities(self, cache: Protocol[Any]) -> Any:
        # With ``connect_args`` or ``creator``, engines of different databases have the same URL.
        return vars(self._bind.dialect).setdefault("_raftcache_identities", {})

    def schemas(self) -> object:
        own = getattr(self._session, "execution_options", {})  # since SQLAlchemy 2.1
        names = {**self._bind.get_execution_options(), **own}.get("schema_translate_map") or {}
        return [each for each in names.items() if each[0] != "_none"]  # the first query adds it

    def in_transaction(self) -> bool:
        bind = self._bind
        return bool(
            self.connection.in_transaction() or (bind is not bind.engine and bind.in_transaction())
        )

    def identity(self) -> object:
        return self._bind

    def is_attached(self) -> bool:
        return hasattr(self._bind.dialect, "_raftcache")

    def autocommits(self) -> bool:
        return _raw(self._bind.dialect, self._connect().connection, self.driver).autocommits()

    def _connect(self) -> Any:
        return self._bind

    async def scalar(self, *statements: str) -> Any:
        def execute() -> Any:
            for statement in statements:
                result = self._connect().exec_driver_sql(statement, None, {"no_parameters": True})
            return result.scalar() if result.returns_rows else None

        return await _call(self.driver, execute)


class _Session(_Connection):
    def __init__(self, session: Any, driver: Driver) -> None:
        self._session = getattr(session, "sync_session", session)
        super().__init__(session, driver, self._session.get_bind())

    def _get_bind(self, *args: Any, **kwargs: Any) -> Any:
        bind = self._session.get_bind(*args, **kwargs)
        if bind.engine is self._bind.engine:
            return self._bind
        observe(bind, "")  # that engine may not be attached
        return bind

    def _connect(self) -> Any:
        if self._session.autoflush and not self._session._flushing:  # as before any query
            self._session.flush()
        self._bind = self._session.connection()
        return self._bind

    async def load(self, load: Callable[[Any], Any], encode: Callable[[Any], bytes]) -> bytes:
        await _call(self.driver, self._connect)
        # The copy keeps the class, the options and the listeners, which may filter the queries.
        argument = fresh = copy.copy(self._session)
        orm.Session.__init__(
            fresh, self._bind, query_cls=fresh._query_cls, join_transaction_mode="rollback_only"
        )
        fresh.get_bind = self._get_bind
        if self.connection is not self._session:
            argument = type(self.connection)(sync_session_class=lambda **_: fresh)
        try:
            return encode(await self.driver.call(load, argument))
        finally:
            await _call(self.driver, fresh.close)


def adapt(connection: Any, driver: Driver) -> Database:
    if hasattr(connection, "get_bind"):
        return _Session(connection, driver)
    return _Connection(connection, driver, getattr(connection, "sync_connection", connection))


@event.listens_for(orm.Session, "do_orm_execute")
def _reject_used_session(state: orm.ORMExecuteState) -> None:
    if (load := current_load()) and state.session not in load.sessions:
        if state.session.identity_map:
            raise InvalidRequest(
                "Cannot cache a query of a session whose objects may be outdated or uncommitted."
                " Pass the session to read, and query only the new one that load receives."
            )
        load.sessions.add(state.session)


def attach(engine: Any, cache: Protocol[Any]) -> None:
    dialect, driver = engine.dialect, cache._driver
    require_postgres(dialect.name)
    if dialect.driver not in ("psycopg", "psycopg2", "asyncpg"):
        raise TypeError(f"Cannot attach to {dialect.driver}. Use psycopg, psycopg2 or asyncpg.")
    wait: Any = run if driver is BLOCKING else await_only

    def commit(original: Any, pooled: Any) -> None:
        wait(_raw(dialect, pooled, driver).before_commit(dialect._raftcache))
        original(pooled)

    def execute(original: Any, cursor: Any, statement: str, *args: Any, **kwargs: Any) -> None:
        connection = (kwargs.get("context") or args[-1]).root_connection
        call = functools.partial(original, cursor, statement, *args, **kwargs)

        async def write() -> None:
            async with _raw(dialect, connection.connection, driver).atomic(dialect._raftcache):
                await _call(driver, call)

        if observe(connection, statement) and connection.connection.autocommit:
            wait(write())
        else:
            call()

    if not hasattr(dialect, "_raftcache"):
        dialect.do_commit = functools.partial(commit, dialect.do_commit)
        for name in ("do_execute", "do_executemany", "do_execute_no_params"):
            setattr(dialect, name, functools.partial(execute, getattr(dialect, name)))
    dialect._raftcache = cache
