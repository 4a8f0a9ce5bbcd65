"""The work of the SQL functions does not grow with dead rows or with the catalogs."""

from __future__ import annotations

from collections.abc import Iterator

import psycopg
import pytest

from raftcache.postgres import install

pytestmark = pytest.mark.integration

WORK = """SELECT sum(pg_stat_get_xact_blocks_fetched(oid) + pg_stat_get_xact_tuples_returned(oid))
    FROM unnest(%s::oid[]) oid"""
HIT = "SELECT raftcache.status(ARRAY['item'::regclass::bigint, -1], NULL)"
MISS = "SELECT raftcache.begin_load(false); TABLE item; SELECT raftcache.end_load('{-1}', NULL)"
INVALIDATE = "raftcache.invalidate('{-1}')"


@pytest.fixture
def url(database_url: str) -> Iterator[str]:
    with psycopg.connect(database_url, autocommit=True) as server:
        server.execute("CREATE DATABASE plans")
        yield psycopg.conninfo.make_conninfo(database_url, dbname="plans")
        server.execute("DROP DATABASE plans (FORCE)")


def work(db: psycopg.Connection, statement: str) -> int:
    """Return the number of blocks and rows that a repeated statement visits."""
    db.execute(statement)
    relations = db.execute("SELECT array_agg(oid) FROM pg_class").fetchone()
    db.execute(WORK, relations)
    with db.transaction():
        [(before,)] = db.execute(WORK, relations)
        db.execute(statement)
        [(after,)] = db.execute(WORK, relations)
    return int(after - before)


@pytest.mark.parametrize("is_analyzed", [False, True])
def test_work_is_bounded(url: str, is_analyzed: bool) -> None:
    statements = HIT, MISS, f"SELECT {INVALIDATE}"
    with psycopg.connect(url, autocommit=True) as db, psycopg.connect(url, autocommit=True) as dump:
        db.execute("CREATE TABLE item ()")
        install(db, "item")
        for _ in range(3):
            db.execute(f"DELETE FROM item; SELECT {INVALIDATE}")
        if is_analyzed:
            db.execute("ANALYZE raftcache.changes, raftcache.pruned, raftcache.migrations")
        before = {x: work(db, x) for x in statements}
        dump.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT")
        db.execute(";".join(f"CREATE SCHEMA s{n} CREATE TABLE t (id serial)" for n in range(50)))
        db.execute(
            f"""DO $$ BEGIN FOR n IN 1..3000 LOOP
            DELETE FROM item; PERFORM {INVALIDATE}; COMMIT; END LOOP; END $$"""
        )
        growth = {x: work(db, x) - before[x] for x in statements}
        assert max(growth.values()) <= 30, growth  # the indexes have one more level
