"""The objects in the schema ``raftcache``, and the SQL expressions of the protocol.

The trigger of a *listed table* adds the table's tag to a transaction-local setting, and queues the
*guard*: a deferred trigger that fails every kind of commit, and ``PREPARE TRANSACTION``. After an
adapter has invalidated the tags, it fires the guard with a *pass*, which is valid once. Both the
setting and the guard roll back with a savepoint. No other statement can discard a queued trigger.

``SET CONSTRAINTS ALL IMMEDIATE`` also fires the guard, which then defers and queues itself again.
It recognizes that case by a second event with a pass, which in a commit does not fire at once. If
``RESET ALL`` has erased tags, a later write queues a second guard, which fails this test.

``raftcache.pin`` returns the state and keeps it valid until the commit. Its table lock delays
``resume``, and its row lock fails a transaction whose snapshot shows an outdated state.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

LOCK_CLASS: Final = int.from_bytes(b"rcac")
CHANGED: Final = "nullif(current_setting('raftcache.changed', true), '')::int[]"
EVERYTHING: Final = 0
MIGRATIONS: Final = "alembic_version"
"""Alembic writes to this table in the transaction of each migration."""
_TAG: Final = f"""CASE {{1}} WHEN '{MIGRATIONS}' THEN {EVERYTHING}
    ELSE hashtext(concat_ws('.', current_database(), {{0}}, {{1}})) END"""
"""Unlike an OID, a name survives a restore. A collision only causes further invalidations."""
HAS_SNAPSHOT: Final = "current_setting('transaction_isolation') <> 'read committed'"

CREATE: Final = f"""DO $create$ BEGIN
PERFORM pg_advisory_xact_lock({LOCK_CLASS});
IF EXISTS (SELECT FROM pg_tables WHERE (schemaname, tablename) = ('raftcache', 'state')) THEN
    RETURN;
END IF;
CREATE SCHEMA raftcache;
CREATE TABLE raftcache.state (
    prefix text, cluster text, suspended bool DEFAULT false, one bool PRIMARY KEY DEFAULT true);
CREATE FUNCTION raftcache.pin() RETURNS raftcache.state LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$ BEGIN
    PERFORM FROM raftcache.state WHERE {HAS_SNAPSHOT} FOR SHARE;
    RETURN (SELECT state FROM raftcache.state);
END $$;
CREATE UNLOGGED TABLE raftcache.events (changed oid) WITH (vacuum_truncate = off);
CREATE FUNCTION raftcache.queue(changed oid) RETURNS void LANGUAGE plpgsql
SET enable_seqscan = off -- a scan would make serializable writers conflict
SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$ DECLARE added tid; BEGIN
    INSERT INTO raftcache.events VALUES (changed) RETURNING ctid INTO added;
    DELETE FROM raftcache.events WHERE ctid = added;
END $$;
CREATE FUNCTION raftcache.guard() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    IF current_setting('raftcache.pass', true) = 'on' THEN
        SET LOCAL raftcache.pass = off;
        RETURN NULL;
    END IF;
    SET LOCAL raftcache.pass = on;
    PERFORM raftcache.queue(NEW.changed);
    IF current_setting('raftcache.pass') = 'off' THEN
        SET CONSTRAINTS raftcache.guard DEFERRED;
        PERFORM raftcache.queue(NEW.changed);
        RETURN NULL;
    END IF;
    RAISE 'raftcache: this commit would leave cached results stale' USING ERRCODE = '55000',
        DETAIL = 'The transaction changed ' || NEW.changed::regclass || ', and was rolled back.',
        HINT = 'Write in a transaction of a connection that raftcache.postgres is attached to.'
            ' For psql and other programs, first run: python -m raftcache.postgres suspend';
END $$;
CREATE CONSTRAINT TRIGGER guard AFTER INSERT ON raftcache.events DEFERRABLE
    FOR EACH ROW EXECUTE FUNCTION raftcache.guard();
ALTER TABLE raftcache.events ENABLE ALWAYS TRIGGER guard;
CREATE FUNCTION raftcache.record() RETURNS trigger LANGUAGE plpgsql AS $$ DECLARE
    changed int[] := {CHANGED};
    tag int := {_TAG.format("TG_TABLE_SCHEMA", "TG_TABLE_NAME")};
BEGIN
    IF tag = ANY (changed) THEN
        RETURN NULL;
    ELSIF changed IS NULL THEN
        IF (SELECT suspended FROM raftcache.state) AND (raftcache.pin()).suspended THEN
            RETURN NULL;
        END IF;
        SET CONSTRAINTS raftcache.guard DEFERRED;
        PERFORM raftcache.queue(TG_RELID);
    END IF;
    PERFORM set_config('raftcache.changed', (changed || tag)::text, true);
    RETURN NULL;
END $$;
CREATE FUNCTION raftcache.confirm(invalidated int[]) RETURNS void LANGUAGE plpgsql AS $$ BEGIN
    IF invalidated = {CHANGED} THEN
        PERFORM set_config('raftcache.changed', '', true);
        SET LOCAL raftcache.pass = on;
        SET CONSTRAINTS raftcache.guard IMMEDIATE;
    END IF;
END $$;
GRANT USAGE ON SCHEMA raftcache TO PUBLIC;
GRANT SELECT ON raftcache.state, raftcache.events TO PUBLIC;
GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA raftcache TO PUBLIC;
END $create$"""
DROP: Final = (
    "DROP FUNCTION raftcache.record CASCADE",  # first, because writers lock the state last
    "DROP TABLE raftcache.events",
    "DROP FUNCTION raftcache.pin, raftcache.queue, raftcache.guard, raftcache.confirm",
    "DROP TABLE raftcache.state",
    "DROP SCHEMA raftcache",
)
DROP_TRIGGER: Final = "DROP TRIGGER IF EXISTS raftcache ON {}"
CREATE_TRIGGER: Final = (
    DROP_TRIGGER,
    "CREATE TRIGGER raftcache BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON {}"
    " EXECUTE FUNCTION raftcache.record()",
    "ALTER TABLE {} ENABLE ALWAYS TRIGGER raftcache",  # regardless of session_replication_role
)
INITIALIZE: Final = "INSERT INTO raftcache.state VALUES ('{}', '{}') ON CONFLICT DO NOTHING"
SUSPEND: Final = "UPDATE raftcache.state SET suspended = true"
RESUME: Final = (
    "LOCK raftcache.state IN EXCLUSIVE MODE",
    "UPDATE raftcache.state SET suspended = false, cluster = '{}' WHERE suspended",
)
ABORT: Final = "DO $$BEGIN RAISE EXCEPTION 'raftcache: invalidation failed'; END$$"

SUPPORTED: Final = """relkind = 'r' AND relpersistence = 'p'
    AND NOT EXISTS (SELECT FROM pg_inherits WHERE c.oid IN (inhrelid, inhparent))
    AND NOT EXISTS (SELECT FROM pg_subscription_rel WHERE srrelid = c.oid)"""
"""The other relations of ``pg_class c`` can change without firing their own statement trigger."""
INSTALLED: Final = "to_regclass('raftcache.state')::oid"
INSTALLATION: Final = f"""(SELECT json_build_array(prefix, cluster, suspended, (
    SELECT json_object_agg(c.oid::regclass, {_TAG.format("nspname", "relname")})
    FROM pg_trigger JOIN pg_class c ON c.oid = tgrelid JOIN pg_namespace n ON n.oid = relnamespace
    WHERE tgname = 'raftcache' AND tgenabled = 'A' AND {SUPPORTED})) FROM raftcache.state)"""
IDENTITY: Final = f"""(SELECT concat_ws(' ', system_identifier, oid, {INSTALLED})
    FROM pg_control_system(), pg_database WHERE datname = current_database())"""
"""Differs after a database was cloned, recreated or restored from a dump, and after ``remove``."""
TENANT: Final = "ARRAY[current_database(), current_user, current_setting('search_path')]::text[]"
NO_WORKERS: Final = """(SELECT set_config('max_parallel_workers', '0', true) FROM pg_proc
    WHERE oid >= 16384 AND proparallel = 's' AND provolatile <> 'i' LIMIT 1)"""
"""A function that runs in a parallel worker leaves no lock. This also affects prepared plans."""
TRANSACTION_ID: Final = "pg_current_xact_id_if_assigned()"
OBSTACLE: Final = f"""CASE
    WHEN pg_is_in_recovery() THEN 'the database is a standby'
    WHEN {TRANSACTION_ID} IS NOT NULL THEN 'the transaction has written' END"""
"""Why the connection may see something other than the latest committed data, or NULL."""
LOCKED_TABLES: Final = """ARRAY(SELECT ARRAY[c.oid::regclass::text, mode]
    FROM pg_locks JOIN pg_class c ON c.oid = relation
    WHERE pid = pg_backend_pid() AND relkind IN ('r', 'p', 'm', 'f', 'S') AND c.oid >= 16384
        AND relnamespace <> 'raftcache'::regnamespace)"""
"""The tables that the transaction has used, also through views and functions, except catalogs."""


def resolve(table: str) -> str:
    """Return an expression for the canonical name of a table, and whether it is supported."""
    return f"""(SELECT json_build_array(oid::regclass, {SUPPORTED}) FROM pg_class c
        WHERE oid = convert_from(decode('{table.encode().hex()}', 'hex'), 'utf8')::regclass)"""


def lock(numbers: Iterable[int]) -> str:
    return f"""(SELECT count(pg_advisory_xact_lock_shared({LOCK_CLASS}, n))
        FROM unnest(ARRAY{sorted({*numbers})}::int[]) n)"""


def free_locks(numbers: Iterable[int]) -> str:
    return f"""ARRAY(SELECT n FROM unnest(ARRAY{sorted({*numbers})}::int[]) n WHERE CASE
        WHEN pg_try_advisory_lock({LOCK_CLASS}, n) THEN pg_advisory_unlock({LOCK_CLASS}, n) END)"""
