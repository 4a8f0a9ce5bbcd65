"""The adapter for SQLAlchemy 2, with psycopg 3, psycopg2 or asyncpg."""

from __future__ import annotations

import contextlib
import copy
import functools
import re
from collections.abc import AsyncIterator, Callable, Iterator
from types import SimpleNamespace
from typing import Any, Final

from sqlalchemy import Engine, event, exc, orm
from sqlalchemy.util import await_only, greenlet_spawn, immutabledict

from raftcache.client.transport.drivers import BLOCKING, Driver
from raftcache.postgres.connections import Database, psycopg_autocommits
from raftcache.postgres.loads import current_load, observe

_DRIVERS: Final = ("psycopg", "psycopg2", "asyncpg")
_TRANSACTION_EVENTS: Final = re.compile("begin|commit|rollback|transaction")


class _Connection(Database):
    """``connection`` is a blocking ``Connection``, or a session's ``Engine`` until it connects."""

    _session: Any = None
    _disconnect: Exception | None = None

    def __init__(self, given: Any, driver: Driver, bind: Any) -> None:
        super().__init__(bind, driver)
        self._given, self._dialect = given, bind.dialect
        self.vendor = bind.dialect.name
        self.errors = exc.SQLAlchemyError, bind.dialect.loaded_dbapi.Error
        self._was_idle = self.is_idle()

    def is_idle(self) -> bool:
        return not self._given.in_transaction()

    async def _call(self, function: Callable[[], Any]) -> Any:
        """Call a function that uses SQLAlchemy's blocking interface."""
        with self._repeating_disconnect():
            return function() if self.driver is BLOCKING else await greenlet_spawn(function)

    async def call(self, load: Any, argument: Any) -> Any:
        with self._repeating_disconnect():
            return await super().call(load, argument)

    @contextlib.contextmanager
    def _repeating_disconnect(self) -> Iterator[None]:
        """SQLAlchemy reports a lost connection only once, and the application must receive that."""
        try:
            yield
        except exc.SQLAlchemyError as error:
            if getattr(error, "connection_invalidated", False):
                self._disconnect = error
            raise self._disconnect or error  # noqa: B904

    async def connect(self) -> None:
        await self._call(lambda: self.connection.connection)  # replaces a lost connection

    def address(self) -> str:
        return str(self.connection.engine.url)

    def problem(self) -> str | None:
        return None if self._dialect.driver in _DRIVERS else f"the driver is not one of {_DRIVERS}"

    def schemas(self) -> object:
        own = getattr(self._session, "execution_options", {})  # since SQLAlchemy 2.1
        names = {**self.connection.get_execution_options(), **own}.get("schema_translate_map") or {}
        return [each for each in names.items() if each[0] != "_none"]  # the first query adds it

    def autocommits(self) -> bool:
        pooled = self.connection.connection
        if self._dialect.driver == "asyncpg":
            return pooled.autocommit and not pooled.driver_connection.is_in_transaction()
        return psycopg_autocommits(pooled.driver_connection)

    async def query(self, *statements: str) -> Any:
        def execute() -> Any:
            value, connection = None, self._connect()
            for statement in statements:
                options = {"no_parameters": True, "stream_results": False, "yield_per": None}
                result = connection.exec_driver_sql(statement, None, options)
                value = result.scalar() if result.returns_rows else value
            return value

        return await self._call(execute)

    def _connect(self) -> Any:
        return self.connection

    async def control(self, *statements: str) -> None:
        def execute() -> None:
            try:
                with contextlib.closing(self.connection.connection.cursor()) as cursor:
                    for statement in statements:
                        cursor.execute(statement)
            except BaseException as error:  # also discards the connection after a cancellation
                self.connection._handle_dbapi_exception(error, None, None, None, None)

        await self._call(execute)

    @contextlib.asynccontextmanager
    async def argument(self) -> AsyncIterator[Any]:
        connection, begin = self.connection, self.connection.begin
        if self._was_idle:  # the function may take over the transaction that the cache has begun
            connection.begin = lambda: connection.get_transaction() or begin()
        try:
            yield self._given
        finally:
            vars(connection).pop("begin", None)


class _Session(_Connection):
    def __init__(self, session: Any, driver: Driver) -> None:
        self._session = getattr(session, "sync_session", session)
        super().__init__(session, driver, self._session.get_bind())

    def _connect(self) -> Any:
        self.connection = self._session.connection()
        return self.connection

    async def connect(self) -> None:
        if self._session.autoflush and not self._session._flushing:
            await self._call(self._session.flush)
        await self._call(self._connect)

    def _get_bind(self, *args: Any, **kwargs: Any) -> Any:
        bind = self._session.get_bind(*args, **kwargs)
        return self._session.connection(bind_arguments={"bind": bind})

    def _rollback(self, fresh: Any) -> None:
        _observe(self.connection)
        self._session.rollback()
        if transaction := fresh.get_transaction():
            transaction._connections.clear()  # a second rollback would cause a warning
        orm.Session.rollback(fresh)

    def _after_commit(self, fresh: Any) -> None:
        if not fresh.in_nested_transaction():
            _observe(self.connection, None, "COMMIT")
            self._session.commit()

    def _after_rollback(self, fresh: Any) -> None:
        if self._was_idle and not (self.is_idle() or fresh.in_nested_transaction()):
            self._session.get_transaction().close()

    def _listeners(self) -> SimpleNamespace:
        """Omit those of transactions: a second ``after_begin`` could select another tenant."""
        events = self._session.dispatch
        kept = {
            name: _ignore if _TRANSACTION_EVENTS.search(name) else getattr(events, name)
            for name in orm.Session.dispatch._event_names
        }
        kept.update(after_commit=self._after_commit, after_rollback=self._after_rollback)
        return SimpleNamespace(**kept)

    @contextlib.asynccontextmanager
    async def argument(self) -> AsyncIterator[Any]:
        # The copy keeps the class, the options and the listeners, which may filter the queries.
        argument = fresh = copy.copy(self._session)
        orm.Session.__init__(
            fresh,
            self.connection,
            query_cls=fresh._query_cls,
            expire_on_commit=False,
            join_transaction_mode="rollback_only",
        )
        fresh.get_bind, fresh.dispatch = self._get_bind, self._listeners()
        fresh.rollback = functools.partial(self._rollback, fresh)
        fresh.identity_map._kill = _ignore  # a lazy result stays readable after ``close``
        options = getattr(fresh, "execution_options", {})
        changeable = options.keys() - self._dialect.connection_characteristics  # in a transaction
        fresh.execution_options = immutabledict({name: options[name] for name in changeable})
        if not self._was_idle:
            fresh.begin()  # a block in the function must not commit the caller's transaction
        if self._given is not self._session:
            argument = type(self._given)(sync_session_class=lambda **_: fresh)
        try:
            yield argument
            await self._call(fresh.flush)
        finally:
            await self._call(fresh.close)


class _UnboundSession(_Connection):
    """A session that selects an engine for each query."""

    errors = (exc.SQLAlchemyError,)

    def __init__(self, session: Any, driver: Driver) -> None:
        Database.__init__(self, session, driver)

    def problem(self) -> str:
        return "the session has no default bind"

    def _connect(self) -> Any:
        raise TypeError(f"Pass a connection, because {self.problem()}.")

    argument = Database.argument


def _ignore(*_: object) -> None:
    pass


@event.listens_for(Engine, "before_cursor_execute")
@event.listens_for(Engine, "rollback")
def _observe(connection: Any, cursor: object = None, statement: str = "ROLLBACK", *_: Any) -> None:
    if pending := observe(connection, statement):
        await_only(pending)


@event.listens_for(orm.Session, "do_orm_execute")
def _observe_session(state: orm.ORMExecuteState) -> None:
    if (load := current_load()) and state.session not in load.sessions:
        if state.session.identity_map:
            load.obstacle = "the function uses a session that already has objects"
        load.sessions.add(state.session)


def attach(engine: Any) -> None:
    """Importing this module has added the listeners to all engines."""


def adapt(connection: Any, driver: Driver) -> Database:
    if hasattr(connection, "get_bind"):
        try:
            connection.get_bind()
        except Exception:  # a sharded session has no specific error
            return _UnboundSession(connection, driver)
        return _Session(connection, driver)
    return _Connection(connection, driver, getattr(connection, "sync_connection", connection))
