"""Hooks in Django's connections. They are mixins, so that they compose with any ``ENGINE``.

The guard rejects a write that bypasses the hooks. In autocommit mode, a single statement that it
has rejected was rolled back, and is repeated in a transaction. Writes to unlisted tables thus need
no transaction, and functions and triggers may still change listed ones. Conversely, a procedure can
commit in parts, so it first runs in a transaction, and is repeated without one if it rejects that.
"""

from __future__ import annotations

import contextlib
import functools
import re
import sys
from collections.abc import AsyncIterator, Iterator
from typing import Any, Final

from django.conf import settings
from django.core.cache import DEFAULT_CACHE_ALIAS, caches
from django.core.exceptions import ImproperlyConfigured
from django.db import InternalError, OperationalError, transaction

from raftcache.client import Client
from raftcache.client.drivers import BLOCKING, run
from raftcache.django import Cache
from raftcache.postgres.cache import PostgresCache
from raftcache.postgres.connections import (
    Database,
    Psycopg,
    current_load,
    has_transaction,
    observe,
    require_postgres,
)
from raftcache.postgres.sql import INSTALLED

UNLISTED: Final[set[str]] = set()
"""The tables of unlisted models, except those whose writes the guard has rejected."""
_TARGET: Final = re.compile(r'(?i)\s*(?:insert into|update|delete from) "([^"]+)"')
_COMMENT_OR_QUOTE: Final = re.compile(
    r"""(?s)--[^\n]*|/\*.*?\*/|"[^"]*"|\b[Ee]'(?:[^'\\]|\\.|'')*+'|'[^']*'|\B(\$\w*\$).*?\1"""
)
_CONTROL: Final = re.compile(r"(?i)(?:^|;)\s*(?:begin|start|commit|end|rollback|abort)\b")
_PROCEDURE: Final = re.compile(r"(?i)call\b|do\b")
_NOT_DDL: Final = re.compile(
    r"(?i)\s*(?:select|insert|update|delete|set|begin|start|commit|rollback|savepoint|release)\b"
)
_REJECTS_TRANSACTION: Final = ("ActiveSqlTransaction", "InvalidTransactionTermination")
_protocols: Final[dict[Client, PostgresCache[Any]]] = {}


def backend() -> Cache:
    alias = getattr(settings, "RAFTCACHE_ALIAS", DEFAULT_CACHE_ALIAS)
    if not isinstance(found := caches[alias], Cache):
        raise ImproperlyConfigured(f"CACHES[{alias!r}] needs the backend raftcache.django.Cache.")
    return found


def protocol() -> PostgresCache[Any]:
    if (cache := backend()).client not in _protocols:
        _protocols[cache.client] = PostgresCache(cache.namespace)
    return _protocols[cache.client]


class Django(Database):
    """A ``DatabaseWrapper``. The protocol's statements do not count in ``assertNumQueries``."""

    def __init__(self, connection: Any) -> None:
        super().__init__(connection, BLOCKING)
        require_postgres(connection.vendor)

    def address(self) -> str:
        given = self.connection.settings_dict | self.connection.settings_dict["OPTIONS"]
        names = "HOST", "PORT", "NAME", "USER"
        options = "host", "hostaddr", "port", "dbname", "user", "service", "options", "assume_role"
        return repr([*map(given.get, names + options)])

    def in_transaction(self) -> bool:
        raw = self.connection.connection
        return self.connection.in_atomic_block or bool(raw and has_transaction(raw))

    def autocommits(self) -> bool:
        return self.connection.get_autocommit() and not self.in_transaction()

    async def scalar(self, *statements: str) -> Any:
        db = self.connection
        db.close_if_health_check_failed()
        db.ensure_connection()
        with transaction.mark_for_rollback_on_error(db.alias), db.wrap_database_errors:
            return await Psycopg(db.connection, BLOCKING).scalar(*statements)

    @contextlib.asynccontextmanager
    async def atomic(self, cache: object) -> AsyncIterator[None]:
        alias = self.connection.alias
        with transaction.atomic(alias) if self.autocommits() else contextlib.nullcontext():
            yield


def _extend(target: Any, mixin: type) -> Any:
    if not isinstance(target, mixin):
        target.__class__ = _subclass(mixin, target.__class__)
    return target


@functools.cache
def _subclass(mixin: type, base: type) -> type:
    return type(base.__name__, (mixin, base), {"__module__": base.__module__})


def attach(connection: Any, **_: Any) -> None:
    if _execute not in connection.execute_wrappers:
        connection.execute_wrappers.insert(0, _execute)  # ``execute_wrapper`` pops the last one
        if connection.vendor == "postgresql":
            _extend(connection, _Connection)
            _extend(connection.ops, _Operations)


@contextlib.contextmanager
def _transaction(db: Any) -> Iterator[None]:
    """Unlike ``atomic``, keep the isolation level and the query log of autocommit mode."""
    if not (database := Django(db)).autocommits():
        yield
        return
    try:
        run(database.scalar("BEGIN"))
        yield
        _invalidate_tables(db)
        run(database.scalar("COMMIT"))
    except BaseException:
        with contextlib.suppress(Exception):
            run(database.scalar("ROLLBACK"))
        raise


def _execute(execute: Any, sql: Any, params: Any, many: bool, context: Any) -> Any:
    db, call = context["connection"], functools.partial(execute, sql, params, many, context)
    text = sql.as_string(db.connection) if hasattr(sql, "as_string") else sql
    text = text.decode(errors="replace") if isinstance(text, bytes) else str(text)
    is_write = observe(db, text)
    if not (isinstance(db, _Connection) and (db._open_editors or Django(db).autocommits())):
        return call()
    is_plain = text[:1].isalpha() and ";" not in text
    code = text if is_plain else _COMMENT_OR_QUOTE.sub(" ", text).strip("; \t\r\n")
    is_single = ";" not in code
    is_ddl = db._open_editors and not (is_single and _NOT_DDL.match(code))
    may_repeat = is_single and not many and Django(db).autocommits()
    if not is_ddl and (_CONTROL.match if is_single else _CONTROL.search)(code):
        return call()
    table = match[1] if (match := _TARGET.match(text)) else ""
    if may_repeat and (table in UNLISTED or not (is_write or is_ddl or _PROCEDURE.match(code))):
        try:
            return call()
        except OperationalError as error:
            if not str(error).startswith("raftcache:"):
                raise
            UNLISTED.discard(table)
    try:
        with _transaction(db):
            if is_ddl:  # it can change results without firing a trigger
                _invalidate_all(db)
            return call()
    except InternalError as error:
        if not (may_repeat and type(error.__cause__).__name__ in _REJECTS_TRANSACTION):
            raise
    return call()  # such as CREATE INDEX CONCURRENTLY


def _invalidate_all(db: Any) -> None:
    if run(Django(db).select(INSTALLED))[0]:  # otherwise, any cache backend will do
        protocol().invalidate_all(Django(db))


def _invalidate_tables(db: Any) -> None:
    # Tests often replace the backend. The guard then rejects only writes to listed tables.
    with contextlib.suppress(ImproperlyConfigured), db.wrap_database_errors:
        run(Psycopg(db.connection, BLOCKING).before_commit(protocol()))


class _Connection:
    _open_editors = 0

    def _commit(self: Any) -> None:
        try:
            if self.connection is not None:
                _invalidate_tables(self)
        except BaseException:
            self.run_on_commit.clear()  # Django does so only after a ``DatabaseError``
            raise
        super()._commit()  # type: ignore[misc]

    def _prepare_cursor(self, cursor: Any) -> Any:
        return _extend(super()._prepare_cursor(cursor), _Cursor)  # type: ignore[misc]

    def schema_editor(self, *args: Any, **kwargs: Any) -> Any:
        editor = super().schema_editor(*args, **kwargs)  # type: ignore[misc]
        return editor if editor.collect_sql else _extend(editor, _SchemaEditor)


class _Operations:
    def compiler(self, name: str) -> Any:
        if load := current_load():
            load.may_skip_query = True  # as for ``filter(pk__in=[])``
        return super().compiler(name)  # type: ignore[misc]


class _SchemaEditor:
    def __enter__(self: Any) -> Any:
        editor = super().__enter__()  # type: ignore[misc]
        self.connection._open_editors += 1
        return editor

    def __exit__(self: Any, *error: Any) -> None:
        db = self.connection
        try:
            if not self.atomic_migration or not error[0]:
                _invalidate_all(db)  # a function may have run DDL
        except BaseException:
            if not error[0]:
                error = sys.exc_info()
                raise
        finally:
            db._open_editors -= 1
            super().__exit__(*error)  # type: ignore[misc]


def _transactional(name: str) -> property:
    """Wrap a method of the driver's cursor. As a property, it is absent if the driver lacks it."""

    def get(self: Any) -> Any:
        method = getattr(super(_Cursor, self), name, None) or getattr(self.cursor, name)
        observe(self.db, name)

        @contextlib.contextmanager
        def copy(*args: Any, **kwargs: Any) -> Iterator[Any]:
            with _transaction(self.db), method(*args, **kwargs) as stream:
                yield stream

        return copy if name == "copy" else _transaction(self.db)(method)

    return property(get)


class _Cursor:
    """The methods that bypass ``execute_wrappers``."""

    callproc = _transactional("callproc")
    copy = _transactional("copy")
    copy_expert = _transactional("copy_expert")
    copy_from = _transactional("copy_from")
