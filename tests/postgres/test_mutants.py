"""Each safety condition has a test that fails on a copy of the package without it."""

from __future__ import annotations

import importlib
import inspect
import re
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Any

import psycopg
import pytest

import raftcache.postgres
from tests.postgres import test_adapters as adapters
from tests.postgres import test_cache as cache
from tests.postgres import test_copies as copies
from tests.postgres import test_dependencies as dependencies
from tests.postgres import test_loads as loads
from tests.postgres import test_operations as operations
from tests.postgres import test_versions as versions
from tests.support.postgres import Site

SOURCES = {
    x.name: x.read_text()
    for x in Path(*raftcache.postgres.__path__).iterdir()
    if x.suffix in (".py", ".sql")
}
PAST = " AND id < pg_snapshot_xmax(pg_current_snapshot())"
MUTANTS: dict[Callable[..., None], list[tuple[Any, ...]]] = {
    # A text, its replacement, and the test's last arguments.
    versions.test_every_kind_of_write_invalidates: [
        ("SECURITY DEFINER", ""),
        ('versions[x] != self._status["versions"][x]', "False"),
    ],
    versions.test_commits_invalidate_in_any_order: [
        ("id >= pg_snapshot_xmax($2)", "false", False),
        ("SELECT pg_snapshot_xip($2) UNION ALL ", "", True),
        (" UNION ALL SELECT $3", "", True),
        ("(SELECT pg_snapshot_xmin(seen) FROM", "(SELECT id FROM", True),
    ],
    versions.test_commit_during_call_prevents_storing: [
        ("since(x, began, NULL)", "since(x, NULL, NULL)"),
        ('self._status["changed"]', "[]"),
    ],
    versions.test_transaction_reads_its_own_writes: [("IF own IS NOT NULL", "IF false")],
    versions.test_old_snapshot_bypasses_cache: [
        ("('repeatable read', ", "(", "REPEATABLE READ"),
        (", 'serializable')", ")", "SERIALIZABLE"),
    ],
    versions.test_explicit_keys_invalidate_at_commit: [
        (", sorted(self._explicit_keys)", ""),
        (", *self._key_tags", ""),
        ("explicit_keys.add(name)", "pass"),
    ],
    versions.test_invalidation_can_precede_its_write: [("if version is None", "if False")],
    versions.test_writers_neither_wait_nor_conflict: [
        ("OR NOT pg_try_advisory_xact_lock({prune_lock})", "", "READ COMMITTED"),
        ("WHEN serialization_failure", "WHEN no_data_found", "REPEATABLE READ"),
        ("OR current_setting('transaction_isolation') = 'serializable'", "", "SERIALIZABLE"),
    ],
    versions.test_writers_prune: [
        ("added & 63 = 0", "false", "READ COMMITTED"),
        ("target" + PAST, "target", "READ COMMITTED"),
    ],
    versions.test_miss_prunes_for_serializable_writers: [
        ("WHERE is_serializable", "WHERE false"),
        ("OR current_setting('transaction_read_only')::bool", ""),
    ],
    versions.test_work_is_bounded_beside_old_snapshot: [
        ("AND id >= low", ""),
        ("index_scans=_INDEX_SCANS", "index_scans=''"),
    ],
    dependencies.test_scan_of_locked_table_is_noticed: [
        ("pg_stat_get_xact_numscans(x)", "0", "empty"),
        ("pg_stat_get_xact_blocks_fetched(x)", "0", "tid"),
        ("indrelid = relation", "false", "index"),
        ("current_setting('track_counts')::bool", "true", "uncounted"),
        ("earlier IS NOT NULL", "false", "parallel"),
    ],
    dependencies.test_earlier_statements_add_no_dependency: [("NOT is_first_statement", "false")],
    dependencies.test_function_in_parallel_worker_is_noticed: [
        ("proparallel = 's'", "false"),
        ("state ->> 'workers'", "'0'"),
    ],
    dependencies.test_unsupported_relation_is_not_cached: [
        ("kind = 'r' AND", "kind IN ('r', 'f') AND", "foreign"),
        ("NOT IN ('v', 'f')", "<> 'v'", "foreign"),
        ("persistence = 'p'", "true", "unlogged"),
        ("inhrelid = $1", "false", "child"),
        ("inhparent = $1", "false", "parent"),
        ("'m', ", "", "materialized"),
    ],
    dependencies.test_uncacheable_result_is_not_stored: [
        ("is_listed', is_supported AND trigger_version", "is_listed', is_supported", "unlisted"),
        ("None if tables else", "None if True else", "no table"),
        ('relations[x]["is_temporary"]', "False", "temporary"),
        ("NOT IN ('v', 'f')", "<> 'f'", "temporary"),
        ('relations[x]["is_written"]', "False", "row lock"),
        ("THEN modes +", "THEN", "table lock"),
        ("seqcache > 1", "false", "sequence"),
    ],
    dependencies.test_catalog_change_invalidates: [
        ("ROW(c.xmin,", "ROW(", "column"),
        ("pg_table_is_visible(c.oid)", "1", "shadow"),
        ("tgenabled = 'A'", "true", "disabled trigger"),
        ("is_supported, trigger_version,", "is_supported,", "paused trigger"),
        ("is_supported, trigger_version,", "trigger_version,", "parent"),
        ("'is_listed', is_supported AND", "'is_listed',", "parent"),
        ("(p.xmin,", "(1,", "policy"),
        ("pg_has_role(r, 'USAGE')", "1", "policy role"),
        ("row_security_active(c.oid)", "1", "bypass"),
    ],
    dependencies.test_lost_privilege_prevents_hit: [
        ("has_table_privilege(c.oid, 'SELECT')", "1", "table"),
        ("has_any_column_privilege(c.oid, 'SELECT')", "1", "column"),
        ("has_schema_privilege(relnamespace, 'USAGE')", "1", "schema"),
    ],
    dependencies.test_tenants_have_their_own_results: [
        (", *(self._options.settings or ())", "", "psycopg")
    ],
    dependencies.test_key_covers_session: [
        (x, "")
        for x in [
            "session_user,",
            "current_user,",
            "current_schemas(false),",
            '"search_path",',
            '"row_security",',
            '"timezone"',
        ]
    ],
    dependencies.test_key_covers_release_and_address: [
        ("options.release,", ""),
        ("options.address or address,", "options.address,"),
    ],
    dependencies.test_key_covers_names_of_settings: [("options.settings, sorted", "sorted")],
    dependencies.test_row_security_needs_its_settings: [
        ("WHEN relrowsecurity", "WHEN row_security_active(id)"),
        ("return policies is None", "return True"),
        ("{*used} <=", "set() <="),
    ],
    dependencies.test_function_that_changes_tenant_is_not_stored: [
        ('scope != self._status["scope"]', "False")
    ],
    adapters.test_schema_translation_has_its_own_results: [("database.schemas(),", "")],
    loads.test_exception_of_function_propagates: [
        ("raise failure", "pass", "psycopg", True),
        (' or await self._try(f"ROLLBACK TO {_SAVEPOINT}")', "", "psycopg", True),
        ("[identity]\n            await self._commit()", "[identity]", "psycopg", True),
    ],
    loads.test_autocommit_keeps_its_meaning: [
        ("or reason\n        await self._commit()", "or reason", "psycopg"),
        (r"(?!\s+transaction)", "", "psycopg"),
        ('await self._abandon("a query failed")', "pass", "psycopg"),
    ],
    loads.test_failed_commit_raises_usual_error: [("is_intact or ", "", "psycopg")],
    loads.test_lost_connection_raises_usual_error: [(" or has_returned", "", "psycopg", True)],
    loads.test_released_locks_prevent_storing: [
        ("not _QUERY.match(statement)", "False", "psycopg"),
        ("_CONTROL.search(statement)", "False", "psycopg"),
        ("IF state IS NULL", "IF false", "psycopg"),
    ],
    loads.test_other_connection_prevents_storing: [("current is not load", "False", "psycopg")],
    loads.test_shared_connection_prevents_storing: [
        ("LOAD.get(None) is not self", "False"),
        ("setdefault(identity, self) is not self", "setdefault(identity, self) is None"),
    ],
    loads.test_nested_read_adds_its_tables: [("outer is not None", "False", "psycopg")],
    loads.test_nested_read_needs_its_explicit_keys: [("explicit_keys <= outer.keys", "True")],
    loads.test_lazy_result_is_observed: [("except self._database.errors", "except ()")],
    cache.test_awaited_result_is_validated: [
        (
            "await self._accept(stored)",
            "self._result = self._values._decode(stored.split(b'\\n', 1)[1])",
        )
    ],
    cache.test_reader_that_must_not_wait_takes_no_lease: [
        ('self._status["has_written"]', "False", "writer"),
        ("self._miss.level == logging.WARNING", "False", "uncacheable"),
    ],
    copies.test_standby_serves_its_own_state: [("pg_is_in_recovery()", "false")],
    copies.test_failover_that_loses_commit_invalidates: [
        ("uuid_hash_extended(gen_random_uuid(), 0)", "random() * 1e18")
    ],
    copies.test_copied_database_has_its_own_results: [("current_database(),", "")],
    copies.test_restored_row_hides_no_writer: [
        ("pg_visible_in_snapshot(running, n.seen)", "false", 1),
        ("tag = $1" + PAST, "tag = $1", 1000),
        ("($2)" + PAST, "($2)", 1000),
    ],
    copies.test_restored_row_can_have_local_id: [("(tag, id, started)", "(tag, id)")],
    copies.test_restored_row_differs_from_original: [(" # c.inserter::text::bigint", "")],
    copies.test_subscribed_table_is_not_cached: [
        ("everything = 0", "false", "TABLE item", "unlisted tables"),
        ("srrelid = $1", "false", "TABLE item", "unlisted tables"),
        ("srrelid = 'raftcache.changes'::regclass", "false", "ALL TABLES", "logical replica"),
    ],
    operations.test_broken_installation_aborts_no_transaction: [
        ("savepoint=True", "savepoint=False", "psycopg")
    ],
    operations.test_other_role_can_only_invalidate_keys: [
        ("tag BETWEEN -{key_tags} AND -1", "true"),
        ("REVOKE EXECUTE", "--"),
        ("SET search_path = pg_catalog, pg_temp", ""),
    ],
    operations.test_migration_invalidates_everything: [
        ("everything IS NULL", "false"),
        ("everything, current", "current"),
        ("nspname = schema", "false"),
        ("TG_TABLE_NAME = ANY ({migration_tables})", "false"),
    ],
    operations.test_table_listed_during_call_is_not_stored: [("_INVALIDATE_ALL,  #", "#")],
    operations.test_first_install_waits_for_explicit_invalidation: [
        ("pg_advisory_xact_lock_shared", "greatest")
    ],
}
CASES = [
    pytest.param(test, old, new, arguments, id=re.sub(r"\W+", " ", old).strip()[:40])
    for test, mutants in MUTANTS.items()
    for old, new, *arguments in mutants
]


@pytest.fixture
def package(old: str, new: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    (directory := tmp_path / f"mutant_{uuid.uuid4().hex}").mkdir()
    for name, source in SOURCES.items():
        mutated = source.replace(old, new).replace("raftcache.postgres", directory.name)
        (directory / name).write_text(mutated)
    monkeypatch.syspath_prepend(tmp_path)
    return importlib.import_module(directory.name)


@pytest.mark.integration
def test_mutants_apply() -> None:
    source = "".join(SOURCES.values())
    assert not [old for each in MUTANTS.values() for old, *_ in each if source.count(old) != 1]


@pytest.mark.e2e
@pytest.mark.parametrize(("test", "old", "new", "arguments"), CASES)
def test_mutant_fails(
    site: Site, request: pytest.FixtureRequest, test: Callable[..., None], arguments: list[Any]
) -> None:
    site.reader().warm("TABLE other", key="control")  # the mutant still works in a simple case
    site.prefix = uuid.uuid4().hex
    names = [*inspect.signature(test).parameters]
    fixtures = [*map(request.getfixturevalue, names[: len(names) - len(arguments)])]
    with pytest.raises((AssertionError, pytest.fail.Exception, psycopg.DatabaseError)):
        test(*fixtures, *arguments)
