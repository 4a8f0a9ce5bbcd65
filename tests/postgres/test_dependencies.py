"""What a result depends on: the tables that its function reads, their catalogs, and the tenant."""

from __future__ import annotations

import psycopg
import pytest

from raftcache import InvalidRequest
from tests.support.postgres import TOTAL, Site

pytestmark = pytest.mark.integration

OTHER = "SELECT sum(n) FROM other"
PARALLEL = """SELECT set_config(name, 'on', false) FROM pg_settings
    WHERE name IN ('force_parallel_mode', 'debug_parallel_query')"""
NO_SEQSCAN = "SET enable_seqscan = off"
SCANS = {  # the preparation, the query, and a part of its plan
    "sequential": ("", TOTAL, "Seq Scan"),
    "empty": ("TRUNCATE item", TOTAL, "Seq Scan"),
    "index": (NO_SEQSCAN, f"{TOTAL} WHERE id = 5", "Index Scan"),
    "index only": (NO_SEQSCAN, "SELECT max(id) FROM item", "Index Only Scan"),
    "bitmap": (f"{NO_SEQSCAN}; SET enable_indexscan = off", f"{TOTAL} WHERE id > 4", "Bitmap"),
    "tid": (NO_SEQSCAN, f"{TOTAL} WHERE ctid = '(0,5)'", "Tid Scan"),
    "sample": ("", f"{TOTAL} TABLESAMPLE SYSTEM (100)", "Sample Scan"),
    "parallel": (PARALLEL, TOTAL, "Gather"),
    "uncounted": ("SET track_counts = off", TOTAL, "Seq Scan"),
    **{
        kind: (
            f"{NO_SEQSCAN}; CREATE INDEX special ON item USING {kind} (({value}))",
            f"{TOTAL} WHERE {value} {test}",
            "special",
        )
        for kind, value, test in [
            ("hash", "n", "= 1"),
            ("brin", "n", "= 1"),
            ("gin", "ARRAY[n]", "@> '{1}'"),
            ("gist", "point(n, n)", "~= '1,1'"),
            ("spgist", "point(n, n)", "~= '1,1'"),
        ]
    },
}


@pytest.mark.parametrize("scan", SCANS)
def test_scan_of_locked_table_is_noticed(site: Site, scan: str) -> None:
    preparation, query, plan = SCANS[scan]
    (reader := site.reader()).sql(preparation)
    site.sql("VACUUM item")
    assert plan in str(reader.sql(f"EXPLAIN (FORMAT JSON) {query}"))
    reader.sql(f"BEGIN; PREPARE query AS {query}; EXECUTE query")  # planning can read blocks too
    reader.warm("EXECUTE query", OTHER)
    site.sql("INSERT INTO item VALUES (5, 1)")
    assert reader.warm("EXECUTE query", OTHER) == "changed: item"


def test_empty_sample_of_locked_table_is_not_stored(site: Site) -> None:
    (reader := site.reader()).sql("BEGIN; TABLE item")
    assert "TABLESAMPLE" in reader.check(f"{TOTAL} TABLESAMPLE SYSTEM (0)", OTHER)


def test_earlier_statements_add_no_dependency(site: Site) -> None:
    site.sql("CREATE TABLE log (id serial); CREATE TABLE empty (); CREATE VIEW v AS TABLE unlisted")
    reader = site.reader(autocommit=False)
    reader.sql("TABLE other; TABLE v; TABLE empty; INSERT INTO log DEFAULT VALUES")
    reader.warm()
    site.write(table="other")
    assert reader.check() == "hit"


def test_function_in_parallel_worker_is_noticed(site: Site) -> None:
    site.sql(f"""CREATE FUNCTION total() RETURNS int LANGUAGE plpgsql STABLE PARALLEL SAFE
        AS 'BEGIN RETURN ({TOTAL}); END'""")
    (reader := site.reader()).sql(f"{PARALLEL}; PREPARE query AS SELECT total(); EXECUTE query")
    reader.sql("BEGIN")
    for _ in range(2):
        reader.warm("EXECUTE query", OTHER)
        site.write()
    assert reader.sql("SHOW max_parallel_workers") != "0"


UNSUPPORTED = {
    "partitioned": """CREATE TABLE t (n int) PARTITION BY LIST (n);
        CREATE TABLE part PARTITION OF t DEFAULT""",
    "child": "CREATE TABLE t () INHERITS (unlisted)",
    "parent": "CREATE TABLE t (); CREATE TABLE child () INHERITS (t)",
    "unlogged": "CREATE UNLOGGED TABLE t ()",
    "materialized": "CREATE MATERIALIZED VIEW t AS SELECT",
    "view": "CREATE VIEW t AS TABLE unlisted",
    "sequence": "CREATE SEQUENCE t",
    "foreign": """CREATE EXTENSION file_fdw; CREATE SERVER files FOREIGN DATA WRAPPER file_fdw;
        CREATE FOREIGN TABLE t () SERVER files OPTIONS (filename '/dev/null')""",
}


@pytest.mark.parametrize("kind", UNSUPPORTED)
def test_unsupported_relation_is_not_cached(site: Site, kind: str) -> None:
    site.sql(UNSUPPORTED[kind])
    with pytest.raises(InvalidRequest, match="Cannot list t"):
        site.install("t")
    reader = site.reader(autocommit=False)
    for _ in range(2):  # the second time, it is already locked
        assert "unlisted tables" in reader.check("SELECT count(*) FROM t", TOTAL)


UNCACHEABLE = {  # an earlier statement of the transaction, the query, and the reason
    "unlisted": ("", "SELECT count(*) FROM item, unlisted", "unlisted tables: unlisted"),
    "no table": (TOTAL, "SELECT 1", "read no table"),
    "temporary": ("CREATE TEMP VIEW t AS TABLE item; TABLE t", "TABLE t", "temporary tables: t"),
    "row lock": ("", "SELECT n FROM item FOR SHARE", "locked"),
    "table lock": (TOTAL, "SELECT (SELECT n FROM item LIMIT 0 FOR SHARE) FROM other", "locked"),
    "sequence": (
        "CREATE SEQUENCE s CACHE 9; SELECT nextval('s')",
        "SELECT nextval('s') FROM item",
        "unlisted tables: s",
    ),
}


@pytest.mark.parametrize("case", UNCACHEABLE)
def test_uncacheable_result_is_not_stored(site: Site, case: str) -> None:
    earlier, query, reason = UNCACHEABLE[case]
    (reader := site.reader(autocommit=False)).sql(earlier)
    reader.read(query)
    assert reason in reader.outcome
    assert not [*site.client.keys(site.prefix)]


# -- Catalogs

DISABLE = "ALTER TABLE item DISABLE TRIGGER raftcache"
SECURE = (
    "ALTER TABLE item ENABLE ROW LEVEL SECURITY; CREATE POLICY p ON item TO staff USING (id < 3)"
)
CHANGES = {  # the preparation, and then statements that change the result without a trigger
    "column": ("", "ALTER TABLE item ADD extra int"),
    "rewrite": ("", "ALTER TABLE item ALTER n TYPE int USING n + 1"),
    "replacement": ("", "DROP TABLE item; CREATE TABLE item (); GRANT ALL ON item TO app"),
    "shadow": ("", "CREATE TABLE tenant.item (); GRANT ALL ON tenant.item TO app"),
    "disabled trigger": ("", DISABLE, "SELECT bump()"),
    "paused trigger": (
        "",
        f"{DISABLE}; SELECT bump(); ALTER TABLE item ENABLE ALWAYS TRIGGER raftcache",
    ),
    "parent": ("", "ALTER TABLE item INHERIT unlisted", "DELETE FROM unlisted"),
    "policy": (SECURE, "ALTER POLICY p ON item USING (id < 2)"),
    "policy role": (f"{SECURE}; GRANT ALL ON item TO app", "REVOKE staff FROM app"),
    "bypass": (f"{SECURE}; ALTER ROLE app BYPASSRLS", "ALTER ROLE app NOBYPASSRLS"),
}


@pytest.mark.parametrize("case", CHANGES)
def test_catalog_change_invalidates(site: Site, case: str) -> None:
    (preparation, *changes), query = CHANGES[case], "SELECT json_agg(item) FROM item"
    site.sql(preparation)
    (reader := site.reader(settings=[])).sql("SET ROLE app; SET search_path = tenant, public")
    reader.warm(query)
    for change in changes:
        site.sql(change)
        assert reader.check(query) != "hit"


GRANTS = {
    "table": "GRANT SELECT (id) ON item TO app",
    "column": "REVOKE ALL ON item FROM staff; GRANT SELECT (n) ON item TO staff",
    "schema": """GRANT ALL ON item TO app;
        REVOKE ALL ON SCHEMA public FROM PUBLIC; GRANT ALL ON SCHEMA public TO staff""",
}


@pytest.mark.parametrize("case", GRANTS)
def test_lost_privilege_prevents_hit(site: Site, case: str) -> None:
    site.sql(GRANTS[case])
    (reader := site.reader()).sql("SET ROLE app; SET search_path = tenant")
    reader.warm(query := "SELECT sum(n) FROM public.item")
    site.sql("REVOKE staff FROM app")
    with pytest.raises(psycopg.errors.InsufficientPrivilege):
        reader.read(query)


# -- Tenants

POLICY = """ALTER TABLE item ENABLE ROW LEVEL SECURITY; UPDATE item SET n = id;
    CREATE POLICY p ON item USING (id = current_setting('app.Tenant')::int)"""


def test_tenants_have_their_own_results(site: Site, driver: str) -> None:
    site.sql(f"{POLICY}; CREATE TABLE tenant.item AS SELECT 7 n; GRANT ALL ON tenant.item TO app")
    site.install("tenant.item")
    reader = site.reader(driver, autocommit=False, settings=["APP.tenant"])
    for outcome in "no stored result", "hit":
        for setting in "app.tenant = 1", "ROLE app", "app.tenant = 2", "search_path = tenant":
            reader.sql(f"SET LOCAL {setting}")
            assert reader.check() == outcome
        reader.commit()


def test_key_covers_session(site: Site) -> None:
    query = """SELECT concat(session_user, current_user, current_schemas(false), to_timestamp(0),
        current_setting('search_path'), current_setting('row_security')) FROM item"""
    reader = site.reader()
    for statement in [
        "SET search_path = tenant, public",
        "DROP SCHEMA tenant",
        "SET search_path = public",
        "SET row_security = off",
        "SET ROLE staff",
        "SET ROLE app",
        "SET SESSION AUTHORIZATION app",
        "SET timezone = 'Asia/Tokyo'",
    ]:
        reader.sql(statement)
        reader.warm(query)


def test_key_covers_release_and_address(site: Site) -> None:
    url = site.url + "?options=-capp.tenant%3D1"
    for options in {}, {"release": "2"}, {"url": url}, {"database": "shop"}:
        assert site.reader(**options).warm() == "no stored result"
    assert site.reader(url=url, database="shop").check() == "hit"


def test_key_covers_names_of_settings(site: Site) -> None:
    for name in "app.customer", "app.tenant":
        (reader := site.reader(settings=[name])).sql(f"SET {name} = 1")
        reader.warm("SELECT current_setting('app.customer', true) FROM item")


def test_row_security_needs_its_settings(site: Site) -> None:
    """The policy applies to the view's owner, but not to the caller."""
    site.sql(f"{POLICY}; CREATE VIEW own AS {TOTAL}; ALTER VIEW own OWNER TO app")
    for settings in None, [], ["app.other"]:
        (reader := site.reader(settings=settings)).sql("SET app.tenant = 1")
        assert "row-level security" in reader.check("TABLE own")


def test_function_that_changes_tenant_is_not_stored(site: Site) -> None:
    site.sql(POLICY)
    (reader := site.reader(settings=["app.tenant"])).sql("SET ROLE app; SET app.tenant = 1")
    reader.read("SET app.tenant = 2", TOTAL)
    reader.sql("SET app.tenant = 1")
    reader.warm()
