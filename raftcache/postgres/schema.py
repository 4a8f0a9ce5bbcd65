"""The operations that change the schema ``raftcache``. None of them contacts the cache."""

from __future__ import annotations

import functools
import zlib
from collections.abc import Iterable
from importlib import resources
from typing import Any, Final, NamedTuple

from raftcache.client import InvalidRequest
from raftcache.client.transport.drivers import BLOCKING, run
from raftcache.postgres.connections import Database, adapt
from raftcache.postgres.outcomes import log

KEY_TAGS: Final = 65_536
"""Explicit keys share this many versions. A collision causes only a miss."""
LOCK_TIMEOUT_S: Final = 10
"""While a change of the installation waits for a lock, the application's writers wait behind it."""
MIGRATION_TABLES: Final = "ARRAY['alembic_version', 'django_migrations']"
"""A write to one of these invalidates all results."""
_INSTALL_LOCK, _EXISTENCE_LOCK, _PRUNE_LOCK = (f"{int.from_bytes(b'rcac')}, {n}" for n in range(3))
_EXISTS: Final = "to_regclass('raftcache.changes') IS NOT NULL"
_REFRESH_CATALOGS: Final = "PERFORM pg_relation_size('pg_am')"
"""A backend notices the DDL of others when it locks a relation, but not after an advisory lock."""
_INVALIDATE_ALL: Final = "INSERT INTO raftcache.changes VALUES (0) ON CONFLICT DO NOTHING"
_INDEX_SCANS: Final = """SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off
    SET enable_hashjoin = off SET enable_mergejoin = off SET plan_cache_mode = force_generic_plan"""
"""The statistics of a table with few live rows would select plans that visit all the dead ones."""


class Installation(NamedTuple):
    """What `install` has set up in a database.

    Attributes:
        tables: The listed tables that have a working trigger, by their names in SQL.
        problem: Why nothing is cached on this connection, or None.
    """

    tables: frozenset[str]
    problem: str | None


def installation(connection: Any) -> Installation | None:
    """Return what is installed in the database, or None."""
    if not _select(connection, _EXISTS):
        return None
    tables = f"""ARRAY(SELECT c.oid::regclass
        FROM pg_class c, raftcache.listing(c.oid, relkind, relpersistence)
        WHERE is_supported AND trigger_version IS NOT NULL
            AND relname <> ALL ({MIGRATION_TABLES}))"""
    status = _select(connection, "raftcache.status(NULL, NULL)")
    return Installation(frozenset(_select(connection, tables)), status.get("problem"))


def install(connection: Any, *tables: str) -> None:
    """Create or repair the schema `raftcache`, list tables, and invalidate all results.

    It also ends a `begin_migration`, and lists `alembic_version` and `django_migrations`, whose
    writes invalidate all results. It sets `lock_timeout` to 10 seconds for its transactions.

    Args:
        connection: A blocking connection, as for `PostgresCache`. Its role must own the tables and
            an existing schema. In autocommit mode, only one table is locked at a time. Otherwise,
            the caller commits.
        tables: Names as in SQL.

    Raises:
        InvalidRequest: A table does not exist, or is not of a supported kind. None was listed.
    """
    script = resources.files("raftcache.postgres").joinpath("schema.sql").read_text()
    script = script.format(
        definer="SECURITY DEFINER SET search_path = pg_catalog, pg_temp",
        index_scans=_INDEX_SCANS,
        key_tags=KEY_TAGS,
        migration_tables=MIGRATION_TABLES,
        prune_lock=_PRUNE_LOCK,
    )
    _change(
        connection,
        f"IF NOT {_EXISTS} THEN PERFORM pg_advisory_xact_lock({_EXISTENCE_LOCK}); END IF",
        f"EXECUTE $script${script}$script$",
        """IF current_schema() = 'raftcache' THEN  -- as for a role of that name
            RAISE 'Cannot install, because new tables would be created in the schema raftcache.'
            USING HINT = 'Run ALTER ROLE CURRENT_USER SET search_path = public, and reconnect.';
            END IF""",
        "DELETE FROM raftcache.migrations WHERE schema = current_schema()",
        f"""IF pg_try_advisory_xact_lock({_PRUNE_LOCK}) THEN
            DELETE FROM raftcache.changes; DELETE FROM raftcache.pruned; END IF""",
        _INVALIDATE_ALL,
    )
    own_migration_tables = f"""ARRAY(SELECT oid::regclass FROM pg_class
        WHERE relname = ANY ({MIGRATION_TABLES}) AND pg_has_role(relowner, 'USAGE'))"""
    found = resolve(connection, [*tables, *_select(connection, own_migration_tables)])
    for table in tables:
        if table not in found or not found[table].is_supported:
            raise InvalidRequest(
                f"Cannot list {table}. It must be an existing, logged table without partitioning,"
                " inheritance or a subscription. List a view's tables, or use explicit keys."
            )
    for name in sorted({x.name for x in found.values() if x.is_supported and not x.has_trigger}):
        _change(
            connection,
            f"DROP TRIGGER IF EXISTS raftcache ON {name}",
            f"CREATE TRIGGER raftcache BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON {name}"
            " EXECUTE FUNCTION raftcache.record()",
            f"ALTER TABLE {name} ENABLE ALWAYS TRIGGER raftcache",  # in any replication role
            _INVALIDATE_ALL,  # a running function may have missed a write without the trigger
        )


def remove(connection: Any, *tables: str) -> None:
    """Drop the triggers of `tables`, or else the whole installation. See `install`."""
    triggers = "ARRAY(SELECT tgrelid::regclass FROM pg_trigger WHERE tgname = 'raftcache')"
    for name in _select(connection, f"{texts(tables)}::regclass[]" if tables else triggers):
        _change(connection, f"DROP TRIGGER IF EXISTS raftcache ON {name}")
    if not tables:
        _change(
            connection,
            "DROP TABLE IF EXISTS raftcache.changes CASCADE",  # readers lock it first
            "DROP SCHEMA IF EXISTS raftcache CASCADE",
        )


def invalidate_all(connection: Any) -> None:
    """Invalidate all results when the transaction commits. The role must own the installation."""
    run(_if_installed(adapt(connection, BLOCKING), _INVALIDATE_ALL))


def begin_migration(connection: Any) -> None:
    """Bypass the cache until `install` runs with the same current schema.

    Call it before a migration that consists of several transactions. Django's `migrate` does.
    """
    statement = "INSERT INTO raftcache.migrations VALUES (current_schema()) ON CONFLICT DO NOTHING"
    run(_if_installed(adapt(connection, BLOCKING), statement))


def key_tag(name: bytes) -> str:
    return str(-1 - zlib.crc32(name) % KEY_TAGS)


async def invalidate_keys(database: Database, names: Iterable[bytes]) -> None:
    await _if_installed(database, f"PERFORM raftcache.invalidate({numbers(map(key_tag, names))})")
    if not database.problem() and database.autocommits():
        _report_missing_transaction()


@functools.cache
def _report_missing_transaction() -> None:
    log.warning("invalidate called outside the transaction that changes the data", stack_info=True)


async def _if_installed(database: Database, statement: str) -> None:
    """Run a statement, or else delay the first ``install`` until the transaction ends."""
    if database.vendor != "postgresql":  # as in tests, where nothing is cached
        return
    await database.connect()
    await database.query(
        f"""DO $$ BEGIN
        PERFORM pg_advisory_xact_lock_shared({_EXISTENCE_LOCK}); {_REFRESH_CATALOGS};
        BEGIN LOCK raftcache.changes IN ACCESS SHARE MODE;
        EXCEPTION WHEN invalid_schema_name OR undefined_table THEN RETURN; END;
        {statement}; END $$"""
    )


class Relation(NamedTuple):
    name: str
    is_view: bool
    is_supported: bool
    has_trigger: bool


def resolve(connection: Any, names: Iterable[str]) -> dict[str, Relation]:
    """Describe those of the relations that exist. This needs the installation."""
    query = f"""(SELECT json_object_agg(x, json_build_array(
            c.oid::regclass, relkind = 'v', is_supported, trigger_version IS NOT NULL))
        FROM unnest({texts(names)}) x JOIN pg_class c ON c.oid = to_regclass(x),
            raftcache.listing(c.oid, relkind, relpersistence))"""
    return {name: Relation(*row) for name, row in (_select(connection, query) or {}).items()}


def numbers(values: Iterable[str]) -> str:
    return "'{" + ",".join(map(str, sorted({*map(int, values)}))) + "}'"


def texts(values: Iterable[str]) -> str:
    """Return an array literal. The libraries have different placeholders for parameters."""
    escaped = (x.replace("\\", "\\\\").replace("'", "''") for x in values)
    return "ARRAY[" + ",".join(f"E'{x}'" for x in escaped) + "]::text[]"


def _select(connection: Any, expression: str) -> Any:
    return run(adapt(connection, BLOCKING).select(expression))


def _change(connection: Any, *statements: str) -> None:
    """Run PL/pgSQL statements atomically, after any other change of the installation."""
    block = f"""DO $change$ BEGIN
        SET LOCAL lock_timeout = '{LOCK_TIMEOUT_S}s';
        PERFORM pg_advisory_xact_lock({_INSTALL_LOCK}); {_REFRESH_CATALOGS};
        {";".join(statements)}; END $change$"""
    run(adapt(connection, BLOCKING).query(block))
