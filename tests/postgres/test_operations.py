"""Installation, migrations and removal beside an application, and the documented examples."""

from __future__ import annotations

import os
import subprocess
import sys
import threading

import psycopg
import pytest

from raftcache.common.installation import SERVER_MODULES
from raftcache.testing.cluster import Cluster
from tests.support.docs.pages import blocks
from tests.support.postgres import TOTAL, Reader, Site
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

CLIENT_ONLY = f"""import runpy, sys
sys.modules.update(dict.fromkeys({[*SERVER_MODULES, "sqlalchemy", "django"]}))
runpy.run_module("raftcache.postgres", run_name="__main__")"""
UNLISTED = "SELECT sum(n) FROM unlisted"


def test_broken_installation_aborts_no_transaction(site: Site, driver: str) -> None:
    reader = site.reader(driver, autocommit=False)
    damages = [
        "REVOKE ALL ON FUNCTION raftcache.begin_load FROM PUBLIC",
        "REVOKE ALL ON FUNCTION raftcache.end_load FROM PUBLIC",
        "REVOKE ALL ON raftcache.changes FROM PUBLIC",
        "REVOKE ALL ON SCHEMA raftcache FROM PUBLIC",
        "DROP SCHEMA raftcache CASCADE",
    ]
    for damage in damages:
        site.install()
        site.sql(damage)
        reader.sql("SET ROLE app")
        assert "failed" in reader.check() or "run install" in reader.outcome
        reader.write()
        reader.check()
        reader.commit()
    assert site.sql(TOTAL) == len(damages)
    reader.invalidate("tag")
    reader.commit()
    site.install("item")
    reader.warm()


def test_other_role_can_only_invalidate_keys(site: Site) -> None:
    (reader := site.reader()).sql("SET ROLE app; CREATE TEMP TABLE django_migrations ()")
    site.stack.callback(reader.sql, "DISCARD TEMP")
    reader.warm(tags=["tag"])
    reader.sql("SELECT raftcache.invalidate(ARRAY[0, 'item'::regclass::bigint])")
    reader.invalidate("tag")
    assert reader.check(tags=["tag"]) == "changed: an explicit key"
    for step in [
        "DELETE FROM raftcache.changes",
        "CREATE TRIGGER t AFTER INSERT ON django_migrations EXECUTE FUNCTION raftcache.record()",
        lambda: site.package.invalidate_all(reader.connection),
        lambda: site.package.begin_migration(reader.connection),
    ]:
        with pytest.raises(psycopg.errors.InsufficientPrivilege):
            reader.uncached(step)
    site.sql("CREATE FUNCTION unnest(bigint[]) RETURNS int LANGUAGE sql AS 'SELECT 1 / 0'")
    site.reader().invalidate("tag")  # runs as the owner, so it ignores the caller's search_path


def test_install_does_not_capture_new_tables(site: Site) -> None:
    site.package.remove(site.connection)
    site.sql("BEGIN; CREATE ROLE raftcache SUPERUSER; SET ROLE raftcache")
    with pytest.raises(psycopg.Error, match="search_path"):
        site.package.install(site.connection)


def test_owner_needs_no_superuser(site: Site) -> None:
    owner = site.reader(url=site.new_database("OWNER app"))
    owner.sql("SET ROLE app; CREATE TABLE item AS SELECT 1 id, 0 n")
    site.package.install(owner.connection, "item")
    for _ in range(2):
        owner.warm()
        owner.write()
    site.package.remove(owner.connection)


def test_migration_invalidates_everything(site: Site) -> None:
    define = (
        "CREATE OR REPLACE FUNCTION f() RETURNS int LANGUAGE sql AS 'SELECT {} FROM item'".format
    )
    reader, owner = site.reader(), site.reader(autocommit=False)
    site.sql(define(0))
    site.package.invalidate_all(owner.connection)
    for n in 1, 2:
        owner.sql(define(n))
        owner.check("SELECT f()")
        reader.warm("SELECT f()")
    owner.commit()
    reader.warm("SELECT f()")
    site.package.begin_migration(reader.connection)
    site.sql(define(3))
    assert "migration" in reader.check("SELECT f()")
    site.sql("CREATE TABLE alembic_version ()")
    site.install()
    reader.warm("SELECT f()")
    site.sql(f"{define(4)}; DELETE FROM alembic_version")
    reader.warm("SELECT f()")


def test_table_listed_during_call_is_not_stored(site: Site) -> None:
    reader, writer = site.reader(), site.begin()
    writer.write(table="unlisted")
    installing = site.start(site.install, "unlisted")
    reader.read(UNLISTED, lambda: writer.sql("COMMIT"), installing.result)
    reader.warm(UNLISTED)


def test_first_install_waits_for_explicit_invalidation(site: Site) -> None:
    reader, writer = site.reader(), site.reader(autocommit=False)
    site.package.remove(reader.connection)
    writer.write(table="unlisted")
    writer.invalidate("tag")
    installing = site.start(site.install)
    reader.check(UNLISTED, tags=["tag"])
    writer.commit()
    installing.result()
    reader.warm(UNLISTED, tags=["tag"])


def test_remove_fails_no_explicit_invalidation(site: Site) -> None:
    early, late, reader = (site.reader(autocommit=False) for _ in range(3))
    for each in early, reader:
        each.warm(UNLISTED, tags=["tag"])
    reader.commit()
    waiting = [
        site.start(site.package.remove, site.connect().connection),
        site.start(late.invalidate, "tag"),
        site.start(reader.check),
    ]
    early.invalidate("tag")
    early.commit()
    for each in waiting:
        each.result()
    late.write()


def test_remove_and_install_under_load_fail_no_request(site: Site) -> None:
    stop, owner = threading.Event(), site.connect().connection
    readers = [site.reader(autocommit=x) for x in (True, False, False)]

    def work(row: int, reader: Reader) -> None:
        while not stop.is_set():
            for _ in range(2):
                reader.check(f"{TOTAL} WHERE id = {row}", key=str(row))
            reader.write(row)
            reader.invalidate("tag")
            reader.commit()

    def await_commits() -> None:
        goal = site.sql(TOTAL) + 6
        wait_until(lambda: site.sql(TOTAL) > goal, "the workers commit")

    workers = [site.threads.submit(work, *each) for each in enumerate(readers, 1)]
    try:
        for _ in range(5):
            await_commits()
            site.package.remove(owner)
            site.package.install(owner, "item")
    finally:
        stop.set()
    for worker in workers:
        worker.result()


def test_documented_commands_run_without_server_packages(site: Site) -> None:
    def run(*arguments: str) -> int:
        variables = os.environ | {"DATABASE_URL": site.url}
        return subprocess.call([sys.executable, "-c", CLIENT_ONLY, *arguments], env=variables)

    site.sql("DROP SCHEMA raftcache CASCADE; CREATE TABLE product AS SELECT 1")
    lines = [x for each in blocks("docs/operate/database.md", "sh") for x in each.text.splitlines()]
    reader, outcomes = site.reader(), ["no stored result", "hit", "unlisted", "failed"]
    for line, outcome in zip(lines, outcomes, strict=True):
        assert run(*line.removeprefix("python -m raftcache.postgres").split()) == 0
        assert outcome in reader.check("TABLE product")
    assert run("status") == run("install", "missing") == 1


def test_driver_examples_run(site: Site, secure: Cluster) -> None:
    text = "\n".join(x.text for x in blocks("docs/develop/database-drivers.md", "python"))
    urls = {"DATABASE_URL": site.new_database(), "RAFTCACHE_URLS": secure.http_url}
    subprocess.run(
        [sys.executable, "-c", text.replace('"127.0.0.1:8001"', "timeout=60")],
        env=os.environ | secure.environment | urls,
        check=True,
    )
