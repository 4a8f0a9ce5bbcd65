-- The schema raftcache. This script is idempotent. docs/concepts/table-versions.md explains why
-- the versions are correct.
--
-- A tag is the OID of a table, a negative number for explicit keys, or 0 for all results.
-- OFFSET 0 keeps a subquery a lookup by key. The planner could otherwise scan its whole table.

CREATE SCHEMA IF NOT EXISTS raftcache;

-- One row for each transaction and each tag that it has changed.
CREATE TABLE IF NOT EXISTS raftcache.changes (
    tag bigint,
    id xid8 DEFAULT pg_current_xact_id(),
    started timestamptz DEFAULT now(),  -- a restored row can have the ID of a local transaction
    seen pg_snapshot DEFAULT pg_current_snapshot(),
    nonce bigint DEFAULT uuid_hash_extended(gen_random_uuid(), 0),  -- random() obeys setseed()
    is_serializable bool DEFAULT current_setting('transaction_isolation') = 'serializable',
    PRIMARY KEY (tag, id, started)
) WITH (vacuum_truncate = off);

-- Where pruning continues, so that it does not scan the dead rows that an old snapshot retains.
-- id is part of the key, so that a lookup also skips this table's dead rows.
CREATE UNLOGGED TABLE IF NOT EXISTS raftcache.pruned (tag bigint, id xid8, PRIMARY KEY (tag, id))
WITH (vacuum_truncate = off);

-- The schemas that have an unfinished migration.
CREATE TABLE IF NOT EXISTS raftcache.migrations (schema name PRIMARY KEY)
WITH (vacuum_truncate = off);

-- Versions

-- Restored rows can have IDs that this server has not reached. They are ignored until it does.
CREATE OR REPLACE FUNCTION raftcache.newest(bigint) RETURNS SETOF raftcache.changes
LANGUAGE sql STABLE AS $$
    SELECT * FROM raftcache.changes WHERE tag = $1 AND id < pg_snapshot_xmax(pg_current_snapshot())
    ORDER BY id DESC, started DESC LIMIT 1
$$;

-- The changes that a snapshot does not include, and those of one more transaction.
-- xmin distinguishes a restored row from its original.
CREATE OR REPLACE FUNCTION raftcache.since(bigint, pg_snapshot, xid8)
RETURNS TABLE (nonce bigint, inserter xid) LANGUAGE sql STABLE AS $$
    SELECT nonce, xmin FROM raftcache.changes
    WHERE tag = $1 AND id >= pg_snapshot_xmax($2) AND id < pg_snapshot_xmax(pg_current_snapshot())
    UNION ALL
    SELECT nonce, xmin FROM (SELECT pg_snapshot_xip($2) UNION ALL SELECT $3) AS running (x),
        LATERAL (SELECT nonce, xmin FROM raftcache.changes WHERE tag = $1 AND id = x OFFSET 0) c
$$;

-- NULL if the current transaction has changed the tag, and 0 if no transaction has.
CREATE OR REPLACE FUNCTION raftcache.version(bigint) RETURNS numeric
LANGUAGE plpgsql STABLE AS $$ DECLARE
    own xid8 := pg_current_xact_id_if_assigned();
BEGIN
    IF own IS NOT NULL THEN
        IF EXISTS (SELECT FROM raftcache.changes WHERE tag = $1 AND id = own) THEN
            RETURN NULL;
        END IF;
    END IF;
    RETURN (SELECT coalesce(sum(c.nonce # c.inserter::text::bigint), 0) FROM raftcache.newest($1) n,
        LATERAL (SELECT * FROM raftcache.since($1, n.seen, n.id) OFFSET 0) c);
END $$;

-- Unsupported relations can change without firing their own statement trigger.
-- This is not a view, whose columns could prevent pg_upgrade.
CREATE OR REPLACE FUNCTION raftcache.listing(pg_class_oid oid, kind "char", persistence "char")
RETURNS TABLE (is_supported bool, trigger_version xid) LANGUAGE sql STABLE AS $$
    SELECT kind = 'r' AND persistence = 'p'
        AND NOT EXISTS (SELECT FROM pg_inherits WHERE inhrelid = $1 OFFSET 0)
        AND NOT EXISTS (SELECT FROM pg_inherits WHERE inhparent = $1 OFFSET 0)
        AND NOT EXISTS (SELECT FROM pg_subscription_rel WHERE srrelid = $1 OFFSET 0),
        (SELECT xmin FROM pg_trigger WHERE tgrelid = $1 AND tgname = 'raftcache' AND tgenabled = 'A')
$$;

-- Writers

-- Deletes superseded rows. It never waits, and skips serializable transactions, whose reads would
-- conflict with every other writer.
CREATE OR REPLACE FUNCTION raftcache.prune(tags bigint[]) RETURNS void
LANGUAGE plpgsql {definer} {index_scans} AS $$ DECLARE
    target bigint;
    low xid8;
    high xid8;
BEGIN
    IF tags = '{{}}' OR current_setting('transaction_isolation') = 'serializable'
        OR current_setting('transaction_read_only')::bool
        OR NOT pg_try_advisory_xact_lock({prune_lock}) THEN
        RETURN;
    END IF;
    FOREACH target IN ARRAY tags LOOP
        high := (SELECT pg_snapshot_xmin(seen) FROM raftcache.newest(target));
        low := coalesce((SELECT id FROM raftcache.pruned
            WHERE tag = target AND id < pg_snapshot_xmax(pg_current_snapshot())
            ORDER BY id DESC LIMIT 1), '0');
        WITH deleted AS (
            DELETE FROM raftcache.changes WHERE ctid = ANY (ARRAY(
                SELECT ctid FROM raftcache.changes WHERE tag = target AND id >= low AND id < high
                ORDER BY id LIMIT 10000))
            RETURNING id)
        INSERT INTO raftcache.pruned SELECT target, id FROM deleted ORDER BY id DESC LIMIT 1
        ON CONFLICT DO NOTHING;
        IF FOUND THEN
            DELETE FROM raftcache.pruned WHERE tag = target AND id = low;
        END IF;
    END LOOP;
EXCEPTION WHEN serialization_failure THEN  -- REPEATABLE READ, after another transaction has pruned
END $$;

CREATE OR REPLACE FUNCTION raftcache.record() RETURNS trigger
LANGUAGE plpgsql {definer} AS $$ DECLARE
    changed bigint := CASE WHEN TG_TABLE_NAME = ANY ({migration_tables}) THEN 0 ELSE TG_RELID END;
    added bigint;
BEGIN
    INSERT INTO raftcache.changes VALUES (changed) ON CONFLICT DO NOTHING RETURNING nonce INTO added;
    IF added & 63 = 0 THEN
        PERFORM raftcache.prune(ARRAY[changed]);
    END IF;
    RETURN NULL;
END $$;

CREATE OR REPLACE FUNCTION raftcache.invalidate(tags bigint[]) RETURNS void
LANGUAGE plpgsql {definer} AS $$ BEGIN
    INSERT INTO raftcache.changes SELECT tag FROM unnest(tags) tag
    WHERE tag BETWEEN -{key_tags} AND -1 ON CONFLICT DO NOTHING;
    PERFORM raftcache.prune(tags);
END $$;

-- Readers

-- Returns a problem that prevents caching, or the caller's scope and the versions of some tags.
-- A table's version also covers its definition, its trigger, and what the caller may see of it.
CREATE OR REPLACE FUNCTION raftcache.status(tags bigint[], settings text[]) RETURNS jsonb
LANGUAGE plpgsql STABLE {index_scans} AS $$ DECLARE
    everything numeric;
BEGIN
    IF current_setting('transaction_isolation') IN ('repeatable read', 'serializable') THEN
        RETURN jsonb_build_object('problem', 'the isolation level is not READ COMMITTED');
    END IF;
    everything := raftcache.version(0);
    IF everything IS NULL OR EXISTS (SELECT FROM raftcache.migrations
        WHERE EXISTS (SELECT FROM pg_namespace WHERE nspname = schema OFFSET 0)) THEN
        RETURN jsonb_build_object('problem', 'a migration is running or has failed');
    ELSIF everything = 0 THEN
        RETURN jsonb_build_object('problem', 'the database has no versions; run install');
    ELSIF EXISTS (SELECT FROM pg_subscription_rel WHERE srrelid = 'raftcache.changes'::regclass) THEN
        RETURN jsonb_build_object('problem', 'the database is a logical replica');
    END IF;
    RETURN jsonb_build_object(
        'has_written', pg_current_xact_id_if_assigned() IS NOT NULL,
        'scope', jsonb_build_array(
            everything, current_database(), session_user, current_user, current_schemas(false),
            ARRAY(SELECT current_setting(x, true) FROM unnest(settings) x)),
        'versions', (SELECT coalesce(jsonb_object_agg(tag, raftcache.version(tag) || coalesce((
            SELECT ROW(c.xmin, relfilenode, is_supported, trigger_version,
                pg_table_is_visible(c.oid), has_schema_privilege(relnamespace, 'USAGE'),
                has_table_privilege(c.oid, 'SELECT'), has_any_column_privilege(c.oid, 'SELECT'),
                row_security_active(c.oid),
                ARRAY(SELECT (p.xmin, ARRAY(SELECT pg_has_role(r, 'USAGE') FROM unnest(polroles) r))
                    FROM pg_policy p WHERE relrowsecurity AND polrelid = c.oid ORDER BY polname)
                )::text
            FROM pg_class c, raftcache.listing(c.oid, relkind, relpersistence)
            WHERE c.oid = greatest(tag, 0)::oid), '')), '{{}}') FROM unnest(tags) tag));
END $$;

-- The relations that the transaction has used, also through views and functions, except catalogs.
-- uses grows with each further use, or is NULL if PostgreSQL does not count those.
CREATE OR REPLACE FUNCTION raftcache.locked() RETURNS TABLE (id oid, is_written bool, uses numeric)
LANGUAGE sql STABLE AS $$
    SELECT relation, is_written, CASE
        WHEN relkind NOT IN ('v', 'f') AND current_setting('track_counts')::bool
            AND NOT EXISTS (SELECT FROM pg_sequence WHERE seqrelid = relation AND seqcache > 1 OFFSET 0)
        THEN modes + (
            SELECT sum(pg_stat_get_xact_numscans(x) + pg_stat_get_xact_blocks_fetched(x))
            FROM unnest(relation || ARRAY(SELECT indexrelid FROM pg_index WHERE indrelid = relation)) x)
        END
    FROM (SELECT relation, count(*) AS modes, bool_or(mode <> 'AccessShareLock') AS is_written
        FROM pg_locks WHERE pid = pg_backend_pid() AND relation >= 16384 GROUP BY relation) l
    JOIN pg_class ON oid = relation
    WHERE relkind IN ('r', 'p', 'm', 'f', 'S', 'v') AND relnamespace <> 'raftcache'::regnamespace
        AND relname <> 'spatial_ref_sys'  -- PostGIS's catalog
$$;

CREATE OR REPLACE FUNCTION raftcache.begin_load(is_first_statement bool) RETURNS void
LANGUAGE plpgsql {index_scans} AS $$ DECLARE
    seen pg_snapshot := pg_current_snapshot();
    earlier jsonb;
BEGIN
    IF pg_is_in_recovery() THEN  -- a standby's snapshot does not list the running transactions
        seen := concat(pg_snapshot_xmin(seen), ':', pg_snapshot_xmin(seen), ':');
    END IF;
    IF NOT is_first_statement THEN
        earlier := (SELECT jsonb_object_agg(id, uses) FROM raftcache.locked());
    ELSE  -- without the cache, the function would have no transaction
        PERFORM set_config(x, '0', true)
        FROM unnest(ARRAY['idle_in_transaction_session_timeout', 'transaction_timeout']) x
        WHERE current_setting(x, true) <> '0';
    END IF;
    PERFORM set_config('raftcache.load', jsonb_build_object('seen', seen, 'earlier', earlier,
        'workers', current_setting('max_parallel_workers'))::text, true);
    -- A parallel worker leaves no counts, and a function that runs in it leaves no locks.
    IF earlier IS NOT NULL OR EXISTS (
        SELECT FROM pg_proc WHERE oid >= 16384 AND proparallel = 's' AND provolatile <> 'i') THEN
        PERFORM set_config('max_parallel_workers', '0', true);
    END IF;
END $$;

-- Returns the status, the relations used since begin_load, and the tags that have changed since.
CREATE OR REPLACE FUNCTION raftcache.end_load(tags bigint[], settings text[]) RETURNS jsonb
LANGUAGE plpgsql {index_scans} AS $$ DECLARE
    state jsonb := nullif(current_setting('raftcache.load', true), '');
    began pg_snapshot := state ->> 'seen';
    relations jsonb;
BEGIN
    IF state IS NULL THEN
        RETURN jsonb_build_object('problem', 'the function ended the transaction');
    END IF;
    PERFORM set_config('max_parallel_workers', state ->> 'workers', true);
    SELECT tags || array_agg(id::bigint), coalesce(jsonb_object_agg(id, jsonb_build_object(
        'name', id::regclass,
        'is_view', relkind = 'v',
        'is_temporary', relpersistence = 't',
        'is_listed', is_supported AND trigger_version IS NOT NULL,
        'is_written', is_written,
        'policies', CASE WHEN relrowsecurity THEN ARRAY(SELECT pg_get_expr(polqual, id)
            FROM pg_policy WHERE polrelid = id AND polcmd IN ('r', '*')) END)), '{{}}')
    INTO tags, relations
    FROM raftcache.locked() JOIN pg_class ON oid = id, raftcache.listing(id, relkind, relpersistence)
    WHERE (uses = (state -> 'earlier' ->> id::text)::numeric) IS NOT TRUE;
    PERFORM raftcache.prune(ARRAY(
        SELECT x FROM unnest(tags) x, raftcache.newest(x) WHERE is_serializable));
    RETURN raftcache.status(tags, settings) || jsonb_build_object(
        'relations', relations,
        'changed', ARRAY(SELECT x::text FROM unnest(tags) x
            WHERE EXISTS (SELECT FROM raftcache.since(x, began, NULL) OFFSET 0)
            -- Only a restored row can claim to have seen a transaction that was still running.
            OR EXISTS (SELECT FROM raftcache.newest(x) n, pg_snapshot_xip(began) running
                WHERE pg_visible_in_snapshot(running, n.seen))));
END $$;

GRANT USAGE ON SCHEMA raftcache TO PUBLIC;
GRANT SELECT ON raftcache.changes, raftcache.migrations TO PUBLIC;
GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA raftcache TO PUBLIC;
REVOKE EXECUTE ON FUNCTION raftcache.record FROM PUBLIC;  -- needed to create a trigger, not to fire it
