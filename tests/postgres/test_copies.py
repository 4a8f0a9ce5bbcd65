"""Standbys, failovers, dumps and logical replication. All copies share their cached results."""

from __future__ import annotations

from pathlib import Path

import pytest

from jepsen_like.database import postgres
from jepsen_like.database.programs import command, run
from tests.support.postgres import NEW_ID, SETTINGS, TOTAL, Plain, Site
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

TAG = "'item'::regclass::bigint"


def restore(source: str, target: str, directory: Path, *options: str) -> None:
    run(*command("pg_dump"), "--no-sync", "--file", directory / "dump", *options, source)
    run(*command("psql"), "--set=ON_ERROR_STOP=1", "--file", directory / "dump", target)


def advance(server: Plain, last_id: int) -> None:
    server.sql(f"DO $$ BEGIN WHILE ({NEW_ID}) < {last_id} LOOP COMMIT; END LOOP; END $$")


def test_standby_serves_its_own_state(site: Site) -> None:
    url = site.clone("--write-recovery-conf")
    primary, standby = site.reader(database="shop"), site.reader(url=url, database="shop")
    monitor, writer = site.connect(url), site.begin()

    def replay() -> None:
        wait_until(lambda: monitor.sql(TOTAL) == site.sql(TOTAL), "the standby has caught up")

    writer.write(2)
    site.write()
    replay()
    standby.read(TOTAL, lambda: writer.sql("COMMIT"), replay)
    standby.warm()
    assert primary.check() == "hit"
    monitor.sql("SELECT pg_wal_replay_pause()")
    site.write(table="other")  # replay notices the pause at the next record
    site.write()
    for reader in primary, standby, primary:
        assert reader.warm() == "changed: item"


def test_failover_that_loses_commit_invalidates(site: Site) -> None:
    """The new primary gives the lost transaction's ID to another one."""
    urls = site.url, site.clone()
    servers = [site.reader(url=url, database="shop") for url in urls]
    last_id = max(x.sql(NEW_ID) for x in servers) + 1
    for n, server in enumerate(servers, 1):
        advance(server, last_id)
        server.sql(f"SELECT setseed(0); UPDATE item SET n = {n}")
        server.warm()


def test_copied_database_has_its_own_results(site: Site) -> None:
    with site.connect(first := site.new_database()).connection as connection:
        connection.execute("CREATE TABLE item AS SELECT")
        site.package.install(connection, "item")
    for url in first, site.new_database(f"TEMPLATE {first.rpartition('/')[2]}"):
        site.reader(url=url, database="shop").warm("SELECT current_database() FROM item")


@pytest.mark.parametrize("target", ["new server", "older clone", "same database"])
def test_restored_dump_is_never_stale(site: Site, tmp_path: Path, target: str) -> None:
    """The target writes while its transaction IDs pass those of the dump."""
    if target == "new server":
        url, options = (
            site.stack.enter_context(postgres.postgres(**SETTINGS)),
            ["-xc", "--if-exists"],
        )
    elif target == "older clone":
        url, options = site.clone(), ["--data-only", "--inserts", "--on-conflict-do-nothing"]
    else:
        url, options = site.url, ["--clean"]
    advance(site, first_id := site.sql(NEW_ID) + 200)
    site.install()
    for row in range(5, 10):
        site.sql(f"INSERT INTO item VALUES ({row}, 1)")
    site.reader(database="shop").warm()
    restore(site.url, url, tmp_path, *options)
    reader, slow = site.reader(url=url, database="shop"), site.connect(url)
    advance(reader, first_id - 4)
    for _ in range(5):
        slow.sql("BEGIN")
        for step in lambda: slow.write(2), reader.write, NEW_ID, lambda: slow.sql("COMMIT"):
            reader.uncached(step)
            reader.check()
    site.package.install(reader.connection)
    reader.warm()


@pytest.mark.parametrize("offset", [0, 1, 1000], ids=["same", "next", "future"])
def test_restored_row_hides_no_writer(site: Site, offset: int) -> None:
    reader, writer = site.reader(), site.begin()
    n = writer.sql(NEW_ID) + offset
    site.sql(f"INSERT INTO raftcache.changes VALUES ({TAG}, '{n}', '2000-01-01', '{n}:{n}:')")
    writer.write()
    reader.check()
    writer.sql("COMMIT")
    reader.warm()
    writer.write()
    reader.warm()


def test_restored_row_can_have_local_id(site: Site) -> None:
    site.sql("INSERT INTO raftcache.changes SELECT tag, id, '2000-01-01' FROM raftcache.changes")
    site.reader().warm()


def test_restored_row_differs_from_original(site: Site) -> None:
    site.write()
    (reader := site.reader()).warm()
    site.sql(f"""CREATE TABLE dump AS SELECT * FROM raftcache.changes WHERE tag = {TAG};
        SELECT bump(); DELETE FROM raftcache.changes WHERE tag = {TAG};
        INSERT INTO raftcache.changes TABLE dump""")
    reader.warm()


@pytest.mark.parametrize(
    ("published", "reason"), [("TABLE item", "unlisted tables"), ("ALL TABLES", "logical replica")]
)
def test_subscribed_table_is_not_cached(
    site: Site, tmp_path: Path, published: str, reason: str
) -> None:
    restore(site.url, url := site.new_database(), tmp_path, "--schema-only")
    reader = site.reader(url=url)
    assert "no versions" in reader.check()
    site.package.install(reader.connection)
    reader.warm()
    site.sql(f"CREATE PUBLICATION p FOR {published}")
    site.stack.callback(site.sql, "DROP PUBLICATION p")
    site.sql("SELECT pg_create_logical_replication_slot('s', 'pgoutput')")
    reader.sql(f"""CREATE SUBSCRIPTION s CONNECTION '{site.url}' PUBLICATION p
        WITH (create_slot = false, copy_data = false)""")
    site.stack.callback(reader.sql, "DROP SUBSCRIPTION s")
    site.install()  # deletes published rows
    site.sql("INSERT INTO item VALUES (5, 1)")
    wait_until(lambda: reader.sql(TOTAL), "the row has arrived")
    assert reason in reader.check()
