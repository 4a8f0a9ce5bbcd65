"""Deterministic interleavings of a reader and a writer, and the safety condition that each needs.

After a schedule, the cache must return the committed version.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import itertools
import os
import signal
import subprocess
import sys
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path

import psycopg
import pytest
import sqlalchemy

import raftcache.postgres
from raftcache.client.drivers import run
from raftcache.testing.cluster import Cluster
from tests.support.postgres import SELECT, UPDATE, Row, Session

pytestmark = pytest.mark.e2e

IMMEDIATE = "SET CONSTRAINTS ALL IMMEDIATE"
CRASHING_WRITER = """
import signal, sys, psycopg, raftcache.postgres
database_url, cache_url, statement, key = sys.argv[1:]
cache = raftcache.postgres.PostgresCache(raftcache.Client(cache_url, timeout=60))
connection = cache.attach(psycopg.connect(database_url))
connection.execute(statement)
cache.invalidate(connection, key)
connection.commit()
signal.raise_signal(signal.SIGKILL)
"""


@dataclass
class Race:
    row: Row
    reader: Session
    writer: Session
    standby_url: str
    other_cluster: Cluster


Schedule = Callable[[Race], Awaitable[None]]


async def slow_fill(race: Race) -> None:
    await race.reader.read(after_query=race.writer.write)


async def read_after_commit(race: Race) -> None:
    await race.reader.read_until_hit()
    await race.writer.write()


async def writer_killed(race: Race) -> None:
    await race.reader.read_until_hit()
    row = race.row
    arguments = [
        row.url,
        row.cluster.http_url,
        UPDATE.format(row.table, row.key),
        row.prefix + row.key,
    ]
    writer = subprocess.run(  # noqa: ASYNC221
        [sys.executable, "-c", CRASHING_WRITER, *arguments],
        env=os.environ | row.cluster.environment,
    )
    assert writer.returncode == -signal.SIGKILL


async def fill_before_commit(race: Race) -> None:
    await race.writer.change()
    await race.reader.read()
    await race.writer.commit()


async def commit_during_fill(race: Race) -> None:
    await race.writer.change()
    await race.reader.read(after_query=race.writer.commit)


async def old_snapshot(race: Race) -> None:
    await race.reader.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
    await race.reader.select()
    await race.writer.write()
    await race.reader.read()
    await race.reader.commit()


async def rollback(race: Race) -> None:
    await race.writer.change()
    await race.writer.read()
    await race.writer.rollback()


async def load_writes(race: Race) -> None:
    await race.writer.read(before_query=race.writer.update)
    await race.writer.rollback()


async def load_rolls_back(race: Race) -> None:
    await race.writer.change()
    await race.writer.read(after_query=race.writer.rollback)


async def invalidation_before_update(race: Race) -> None:
    await race.writer.select()  # begins the transaction
    await race.writer.invalidate()
    await race.writer.read()
    await race.writer.update()
    await race.writer.commit()


async def lagging_standby(race: Race) -> None:
    standby = await race.row.session(race.standby_url, database="shop")
    position = await race.writer.scalar("SELECT pg_current_wal_flush_lsn()::text")
    while await standby.scalar(f"SELECT pg_last_wal_replay_lsn() < '{position}'"):
        await standby.execute("SELECT pg_sleep(0.01)")
    await standby.commit()
    await race.reader.read_until_hit()
    await standby.read_until_hit()
    await standby.execute("SELECT pg_wal_replay_pause()")
    try:
        while await standby.scalar("SELECT pg_get_wal_replay_pause_state()") != "paused":
            await standby.execute("SELECT pg_sleep(0.01)")
        await race.writer.write()
        assert await standby.read() == 0
    finally:
        await standby.execute("SELECT pg_wal_replay_resume()")


async def failover(race: Race) -> None:
    """The leader loses its followers, but clients can still reach it."""
    await race.reader.read_until_hit()
    race.row.cluster.partition()
    await race.writer.write()


async def leader_killed_during_fill(race: Race) -> None:
    async def write_and_kill() -> None:
        await race.writer.write()
        race.row.cluster.kill(race.row.cluster.leader())

    await race.reader.read(after_query=write_and_kill)


async def leader_paused_during_fill(race: Race) -> None:
    async def pause_and_write() -> None:
        race.row.cluster.pause(leader := race.row.cluster.leader())
        await race.writer.write()
        race.row.cluster.resume(leader)

    await race.reader.read(after_query=pause_and_write)


async def ignored_failure(race: Race) -> None:
    await race.reader.read_until_hit()
    writer = await race.row.session(client=race.row.client(password="wrong", near=None))
    with contextlib.suppress(raftcache.Error):
        await writer.write()
    with contextlib.suppress(sqlalchemy.exc.SQLAlchemyError):
        await writer.commit()


async def released_savepoint(race: Race) -> None:
    await race.writer.execute("SAVEPOINT first")
    await race.writer.change()
    await race.writer.execute("RELEASE first")
    await race.reader.read()
    await race.writer.commit()


async def rolled_back_savepoint(race: Race) -> None:
    """The rollback must not release the lock of the earlier change."""
    await race.writer.change()
    await race.writer.execute("SAVEPOINT first")
    await race.writer.change()
    await race.writer.read()
    await race.writer.execute("ROLLBACK TO first")
    await race.reader.read()
    await race.writer.commit()


async def prepared_transaction(race: Race) -> None:
    await race.writer.change()
    prepare = race.writer.execute(f"PREPARE TRANSACTION '{race.row.key}'")
    if race.row.tagging == "table":
        with pytest.raises(Exception, match="would leave cached results stale"):
            await prepare
        return
    await prepare
    await race.writer.read()
    coordinator = await race.row.session(autocommit=True)
    await coordinator.execute(f"COMMIT PREPARED '{race.row.key}'")


async def fill_before_each_statement(race: Race) -> None:
    """A fill precedes each statement of the protocol. This requires the driver ``psycopg``."""
    await race.writer.update()
    cursor = race.writer.connection.cursor

    def read_first(**options: object) -> object:
        run(race.reader.read())
        return cursor(**options)

    race.writer.connection.cursor = read_first
    await race.writer.invalidate()
    await race.writer.commit()


async def autocommit(race: Race) -> None:
    """SQLAlchemy reports a transaction in autocommit mode, but the lock is released at once."""
    writer = await race.row.session(autocommit=True)
    await writer.select()
    with contextlib.suppress(raftcache.InvalidRequest):
        await writer.invalidate()
        await race.reader.read()
        await writer.update()


# -- Listed tables, with the driver ``psycopg``


def write_unattached(row: Row, template: str = "{}") -> None:
    with contextlib.suppress(psycopg.errors.ObjectNotInPrerequisiteState):
        row.plain.execute(template.format(UPDATE.format(row.table, row.key)))


def read_with(race: Race, load: Callable[[psycopg.Connection], object], key: str = "") -> object:
    with contextlib.suppress(raftcache.InvalidRequest):
        tags = [race.row.key + ":other"] if race.row.tagging == "key" else []
        return race.reader.cache.read(race.reader.connection, key or race.row.key, load, tags=tags)


def select(race: Race) -> int:
    return run(race.reader.select())


async def unattached_writer(race: Race) -> None:
    await race.reader.read_until_hit()
    write_unattached(race.row)
    write_unattached(race.row, "SET LOCAL session_replication_role = replica; {}")
    for steps in itertools.permutations(["{}", IMMEDIATE, "CLOSE ALL", "RESET ALL"]):
        write_unattached(race.row, f"BEGIN; {'; '.join(steps)}; COMMIT")
    write_unattached(race.row, f"BEGIN; {{}}; SAVEPOINT s; {IMMEDIATE}; ROLLBACK TO s; COMMIT")
    write_unattached(race.row, "BEGIN; SAVEPOINT s; {0}; ROLLBACK TO s; {0}; RELEASE s; COMMIT")
    write_unattached(race.row, "DO $$DECLARE n int; BEGIN {} INTO n; COMMIT; END$$")


async def second_table(race: Race) -> None:
    await race.reader.read_until_hit()
    await race.writer.update()
    await race.writer.execute("DELETE FROM other")
    await race.writer.commit()


async def tags_erased(race: Race) -> None:
    await race.reader.read_until_hit()
    await race.writer.update()
    await race.writer.execute("RESET ALL; DELETE FROM other")
    with contextlib.suppress(psycopg.OperationalError):
        await race.writer.commit()


async def write_during_invalidation(race: Race) -> None:
    await race.reader.read_until_hit()
    await race.writer.execute("DELETE FROM other")
    race.writer.cache._raw.delete_many = lambda _: race.writer.update()
    with contextlib.suppress(psycopg.OperationalError):
        await race.writer.commit()


async def own_write(race: Race) -> None:
    await race.reader.read_until_hit()
    assert await race.writer.update() == await race.writer.read()


async def own_snapshot(race: Race) -> None:
    await race.writer.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
    await race.writer.select()
    await race.reader.write()
    await race.reader.read_until_hit()
    assert await race.writer.read() == 0


async def generation_recreated(race: Race) -> None:
    await race.writer.write()
    await read_after_commit(race)
    read_with(race, lambda _: select(race), race.row.key + ":second")


async def result_of_slow_reader(race: Race) -> None:
    """An outdated result arrives between the miss and the request for the lease."""
    await race.reader.read_until_hit()
    client, raw = race.reader.client, race.reader.cache._raw
    results = client.get_many(client.keys(race.row.prefix + race.row.key))
    await race.writer.write()
    compute = raw.get_or_compute
    raw.get_or_compute = lambda *args, **kwargs: (
        client.set_many(results) or compute(*args, **kwargs)
    )
    assert await race.reader.read() == 1
    del raw.get_or_compute


async def read_is_hidden(race: Race, read: Callable[[psycopg.Connection], object]) -> None:
    """``load`` obtains the row in a way that leaves no lock, and then reads another table."""
    await race.reader.commit()
    read_with(race, lambda db: [read(db), db.execute("TABLE other")][0])
    await race.writer.write()


async def rollback_block_in_load(race: Race) -> None:
    def read(db: psycopg.Connection) -> int:
        with db.transaction(force_rollback=True):
            return select(race)

    await read_is_hidden(race, read)


async def rollback_statement_in_load(race: Race) -> None:
    await read_is_hidden(
        race, lambda db: [db.execute("SAVEPOINT s"), select(race), db.execute("rollback to s")][1]
    )


async def commit_in_load(race: Race) -> None:
    await read_is_hidden(race, lambda db: [select(race), db.commit()][0])


async def other_connection_in_load(race: Race) -> None:
    await read_is_hidden(race, lambda _: run(race.writer.select()))


async def read_in_parallel_worker(race: Race) -> None:
    key = race.row.key
    race.row.plain.execute(
        f"""CREATE FUNCTION x{key}() RETURNS int LANGUAGE plpgsql STABLE PARALLEL SAFE
        AS $$BEGIN RETURN ({SELECT.format("listed", key)}); END$$"""
    )
    await race.reader.execute(
        "SELECT set_config(name, 'on', false) FROM pg_settings"
        " WHERE name IN ('force_parallel_mode', 'debug_parallel_query')"
    )
    await race.reader.execute(f"PREPARE plan AS SELECT x{key}(); EXECUTE plan")
    await read_is_hidden(race, lambda db: db.execute("EXECUTE plan").fetchone()[0])
    assert await race.reader.scalar("SHOW max_parallel_workers") != "0"


async def nested_hit(race: Race) -> None:
    def inner(_: object) -> object:
        return read_with(race, lambda _: select(race), race.row.key + ":inner")

    inner(None)
    await read_is_hidden(race, inner)


async def nested_explicit_key(race: Race) -> None:
    race.row.tagging = "key"
    read_with(race, lambda _: read_with(race, lambda _: select(race), "inner"))
    await race.writer.update()
    race.writer.cache.invalidate(race.writer.connection, "inner")
    await race.writer.commit()


async def load_without_query(race: Race) -> None:
    old = await race.reader.select()
    await race.writer.write()
    read_with(race, lambda _: old)


async def unlisted_table(race: Race) -> None:
    query = SELECT.format("versions", race.row.key)
    for _ in range(2):  # the second time, the table is already locked
        read_with(race, lambda db: db.execute(query).fetchone()[0] - 1)


async def disabled_trigger(race: Race) -> None:
    race.row.plain.execute("ALTER TABLE listed DISABLE TRIGGER raftcache")
    read_with(race, lambda _: select(race))
    write_unattached(race.row)
    race.row.plain.execute("ALTER TABLE listed ENABLE ALWAYS TRIGGER raftcache")


async def other_release(race: Race) -> None:
    other = await race.row.session(database="shop", release="2")
    other.cache.read(other.connection, race.row.key, lambda _: [run(other.select())])
    assert await race.reader.read() == 0
    await other.write()


async def other_prefix(race: Race) -> None:
    await race.reader.read_until_hit()
    race.row.prefix = "elsewhere:"
    await (await race.row.session()).write()


async def other_database(race: Race) -> None:
    race.row.plain.execute(f"CREATE DATABASE x{race.row.key}")
    url = f"{race.row.url.rpartition('/')[0]}/x{race.row.key}"
    other = await race.row.session(url, autocommit=True, database="shop")
    await other.execute(f"CREATE TABLE listed AS SELECT '{race.row.key}' AS key, 9 AS version")
    other.cache.install(other.connection, "listed")
    assert await other.read_until_hit() == {9}


async def writer_of_other_cluster(race: Race) -> None:
    await race.reader.read_until_hit()
    with race.other_cluster.client(timeout=60) as client, contextlib.suppress(raftcache.Error):
        await (await race.row.session(client=client)).write()


async def reader_of_copied_cluster(race: Race) -> None:
    await race.reader.read_until_hit()
    with race.other_cluster.client(timeout=60) as client:
        client.set_many(race.reader.client.get_many(race.reader.client.keys()))
        reader = await race.row.session(client=client, database="shop")
        for _ in range(2):
            assert await race.writer.write() == await reader.read()


async def suspension(race: Race) -> None:
    row = race.row
    await race.reader.read_until_hit()
    row.operator.suspend(row.plain)
    for version in (1, 2):
        write_unattached(row)
        assert await race.reader.read() == version
    row.operator.resume(row.plain)


async def suspension_before_lease(race: Race) -> None:
    row, raw = race.row, race.reader.cache._raw
    compute = raw.get_or_compute
    raw.get_or_compute = lambda *args, **kwargs: (
        row.operator.suspend(row.plain) or compute(*args, **kwargs)
    )
    await race.reader.read()
    del raw.get_or_compute
    write_unattached(row)
    assert await race.reader.read() == 1
    row.operator.resume(row.plain)


async def commit_during(race: Race, operation: Callable[[], None]) -> None:
    """Commit the writer's change once ``operation`` waits for it, or else after a read."""
    waits = "SELECT count(*) FROM pg_locks WHERE NOT granted"
    task = asyncio.create_task(asyncio.to_thread(operation))
    while not task.done() and not await race.reader.scalar(waits):
        await asyncio.sleep(0.01)
    if task.done():
        await race.reader.read()
    await race.writer.commit()
    await task


async def writer_during_resume(race: Race) -> None:
    await race.reader.read_until_hit()
    race.row.operator.suspend(race.row.plain, without_cache=True)
    await race.writer.change()
    await commit_during(race, lambda: race.row.operator.resume(race.row.plain))


async def writer_during_install(race: Race) -> None:
    await race.reader.read_until_hit()
    await race.reader.commit()
    race.row.operator.remove(race.row.plain, "listed")
    await race.writer.update()
    await commit_during(race, lambda: race.row.operator.install(race.row.plain, "listed"))


async def snapshot_from_suspension(race: Race) -> None:
    race.row.operator.suspend(race.row.plain)
    await race.writer.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
    await race.writer.select()
    race.row.operator.resume(race.row.plain)
    await race.reader.read_until_hit()
    with contextlib.suppress(psycopg.errors.SerializationFailure):
        await race.writer.write()


Check = Callable[[Schedule], Awaitable[None]]


@pytest.fixture
def check(row: Row, standby_url: str, other_cluster: Cluster) -> Check:
    async def check(schedule: Schedule) -> None:
        if row.prefix == "near:" or row.module is not raftcache.postgres:
            row.install()
        reader, writer = [await row.session(database="shop") for _ in range(2)]
        for session in (reader, writer):
            session.client.get(row.key)  # identifies the cluster
        await schedule(Race(row, reader, writer, standby_url, other_cluster))
        await reader.commit()
        assert await reader.read_until_hit() == {await reader.select()}

    return check


@pytest.mark.parametrize(
    "variant",
    [
        "psycopg table remote:",
        "psycopg key remote:",
        "psycopg-async table near:",
        "sqlalchemy table remote:",
        "sqlalchemy-async tag near:",
    ],
)
@pytest.mark.parametrize(
    "schedule",
    [
        slow_fill,
        read_after_commit,
        writer_killed,
        fill_before_commit,
        commit_during_fill,
        old_snapshot,
        rollback,
        load_writes,
        load_rolls_back,
        invalidation_before_update,
        lagging_standby,
        ignored_failure,
        released_savepoint,
        rolled_back_savepoint,
        prepared_transaction,
        autocommit,
        failover,
    ],
)
async def test_schedule_is_correct(
    row: Row, check: Check, schedule: Schedule, variant: str
) -> None:
    row.driver, row.tagging, row.prefix = variant.split()
    await check(schedule)


@pytest.mark.parametrize(
    "schedule",
    [
        slow_fill,
        fill_before_commit,
        fill_before_each_statement,
        old_snapshot,
        rollback,
        ignored_failure,
        leader_killed_during_fill,
        leader_paused_during_fill,
    ],
)
async def test_schedule_is_correct_with_pgbouncer(
    row: Row, check: Check, pgbouncer_url: str, schedule: Schedule
) -> None:
    row.url = pgbouncer_url
    await check(schedule)


@dataclass
class Mutant:
    """A replacement in the source of the package, and the schedule that must detect it."""

    schedule: Schedule
    old: str
    new: str
    tagging: str = "table"
    driver: str = "psycopg"


LOCK_TEST = "(free,) = await self._database.select(sql.free_locks(tags.values()))"
GENERATIONS = "generations = await self._generations(tags)"
QUERY = "data, used, obstacle = await self._query(found)"
MUTANTS = {
    "lock": Mutant(fill_before_each_statement, "pg_advisory_xact_lock_shared", "greatest"),
    "lock before deletion": Mutant(
        fill_before_each_statement,
        "        state, *_ = ",
        "        await self._delete(explicit, None); explicit = {'x': max([0, *explicit.values()])}"
        "; state, *_ = ",
        "key",
    ),
    "lock test": Mutant(fill_before_each_statement, "not {*used.values()} <= {*free}", "False"),
    "lock test before query": Mutant(commit_during_fill, QUERY, f"{QUERY}; {LOCK_TEST}", "key"),
    "generations before query": Mutant(slow_fill, QUERY, f"{QUERY}; {GENERATIONS}"),
    "new generation": Mutant(generation_recreated, "raw._driver.urandom(12)", "bytes(12)"),
    "deletion": Mutant(read_after_commit, "await self._raw.delete_many(tags)", "pass"),
    "awaited result": Mutant(result_of_slow_reader, "await self._if_valid(stored)", "stored[-1:]"),
    "standby": Mutant(lagging_standby, "pg_is_in_recovery()", "false"),
    "isolation": Mutant(old_snapshot, 'obstacle = "the isolation', '_ = "'),
    "uncommitted data": Mutant(load_writes, "WHEN {TRANSACTION_ID}", "WHEN NULL"),
    "own lock": Mutant(invalidation_before_update, "WHEN {TRANSACTION_ID}", "WHEN NULL", "key"),
    "own write": Mutant(own_write, "changed or is_isolated", "is_isolated"),
    "own snapshot": Mutant(own_snapshot, "changed or is_isolated", "changed"),
    "abort": Mutant(ignored_failure, "await database.scalar(sql.ABORT)", "pass", "key"),
    "transaction": Mutant(autocommit, "!= [transaction]", "is None", "key", "sqlalchemy"),
    "key is a tag": Mutant(read_after_commit, "self._explicit_tags([key])", "{}", "key"),
    "guard": Mutant(unattached_writer, "raftcache.queue(TG_RELID)", "1"),
    "guard returns": Mutant(unattached_writer, "     PERFORM raftcache.queue(NEW.changed);", ""),
    "guard of replica": Mutant(unattached_writer, "ALWAYS TRIGGER guard", "TRIGGER guard"),
    "all changed tables": Mutant(second_table, "(changed || tag)", "ARRAY[tag]"),
    "confirmation": Mutant(write_during_invalidation, "invalidated = {CHANGED}", "true"),
    "rollback block": Mutant(rollback_block_in_load, 'observe(self, "ROLLBACK")', "pass"),
    "rollback statement": Mutant(rollback_statement_in_load, "_ROLLBACK.search(statement)", "0"),
    "one transaction": Mutant(commit_in_load, "kept != marker", "False"),
    "one connection": Mutant(other_connection_in_load, "identity is not load.identity", "False"),
    "no workers": Mutant(read_in_parallel_worker, "sql.NO_WORKERS,", ""),
    "nested read": Mutant(nested_hit, "if outer or", "if"),
    "nested tags": Mutant(nested_explicit_key, "explicit.keys() <= outer.tags", "True"),
    "query": Mutant(load_without_query, " and load.has_queried", ""),
    "unlisted table": Mutant(unlisted_table, "_unlisted(new_locks,", "_unlisted([],"),
    "earlier locks": Mutant(unlisted_table, "_unlisted(self._earlier_locks,", "_unlisted([],"),
    "working trigger": Mutant(disabled_trigger, "tgenabled = 'A'", "true"),
    "release": Mutant(other_release, "cache._release,", ""),
    "prefix": Mutant(other_prefix, 'bytes.fromhex(state["prefix"])', "self._values._prefix"),
    "database": Mutant(other_database, "or address, identity,", "or address,"),
    "writer's cluster": Mutant(writer_of_other_cluster, 'state["cluster"]', "None"),
    "reader's cluster": Mutant(reader_of_copied_cluster, "cluster == self._cache._cluster()", "1"),
    "everything": Mutant(suspension, "[EVERYTHING, *numbers]", "numbers"),
    "suspended reader": Mutant(suspension, "not found or found.suspended", "not found"),
    "same installation": Mutant(suspension_before_lease, "_parse(installation) != found", "False"),
    "resume waits": Mutant(writer_during_resume, "IN EXCLUSIVE MODE", "IN ROW SHARE MODE"),
    "current state": Mutant(snapshot_from_suspension, "WHERE {HAS_SNAPSHOT}", "WHERE false"),
}
CONTROLS = {(x.schedule, x.tagging, x.driver): None for x in MUTANTS.values()}


@pytest.mark.parametrize(
    ("schedule", "tagging", "driver"),
    [
        *CONTROLS,
        (tags_erased, "table", "psycopg"),
        (writer_during_install, "table", "psycopg"),
        (writer_during_resume, "key", "psycopg"),
    ],
)
async def test_schedule_is_correct_without_mutant(
    row: Row, check: Check, schedule: Schedule, tagging: str, driver: str
) -> None:
    row.tagging, row.driver = tagging, driver
    await check(schedule)


@pytest.mark.parametrize("mutant", MUTANTS.values(), ids=MUTANTS)
async def test_safety_condition_is_necessary(
    row: Row, check: Check, mutant: Mutant, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sources = {x.name: x.read_text() for x in Path(*raftcache.postgres.__path__).glob("*.py")}
    assert "".join(sources.values()).count(mutant.old) == 1, "port the mutant"
    (package := tmp_path / f"mutant_{row.key}").mkdir()
    for name, source in sources.items():
        mutated = source.replace(mutant.old, mutant.new)
        (package / name).write_text(mutated.replace("raftcache.postgres", package.name))
    monkeypatch.syspath_prepend(tmp_path)
    row.module = importlib.import_module(package.name)
    row.tagging, row.driver = mutant.tagging, mutant.driver
    with pytest.raises(AssertionError):
        await check(mutant.schedule)
