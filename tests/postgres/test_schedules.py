"""Deterministic interleavings of a reader and a writer, and the safety condition that each needs.

After a schedule, the cache must return the committed version.
"""

from __future__ import annotations

import contextlib
import inspect
import os
import signal
import subprocess
import sys
import types
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

import pytest

import raftcache.postgres.cache
from raftcache.client.drivers import run
from tests.support.postgres import UPDATE, Row, Session

pytestmark = pytest.mark.e2e

CRASHING_WRITER = """
import signal, sys, psycopg, raftcache.postgres
database_url, cache_url, statement, key = sys.argv[1:]
cache = raftcache.postgres.PostgresCache(raftcache.Client(cache_url, timeout=60))
connection = psycopg.connect(database_url)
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


Schedule = Callable[[Race], Awaitable[None]]


async def slow_fill(race: Race) -> None:
    await race.reader.read(after_query=race.writer.write)


async def read_after_commit(race: Race) -> None:
    await race.reader.read_until_hit()
    await race.writer.write()


async def writer_killed(race: Race) -> None:
    await race.reader.read_until_hit()
    row = race.row
    arguments = [row.url, row.cluster.http_url, UPDATE.format(row.key), row.prefix + row.key]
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
    standby = await race.row.session(race.standby_url)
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
        await writer.change()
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
    await race.writer.execute(f"PREPARE TRANSACTION '{race.row.key}'")
    await race.writer.read()
    coordinator = await race.row.session(autocommit=True)
    await coordinator.execute(f"COMMIT PREPARED '{race.row.key}'")


async def fill_before_each_statement(race: Race) -> None:
    """A fill precedes each statement of ``invalidate``. This requires the driver ``psycopg``."""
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


async def is_correct(schedule: Schedule, row: Row, standby_url: str) -> bool:
    race = Race(row, await row.session(), await row.session(), standby_url)
    await schedule(race)
    return await race.reader.read_until_hit() == {await race.reader.select()}


@pytest.mark.parametrize(
    "variant",
    [
        "psycopg plain remote:",
        "psycopg tag remote:",
        "psycopg key remote:",
        "psycopg plain near:",
        "psycopg-async tag near:",
        "sqlalchemy key near:",
        "sqlalchemy-async plain remote:",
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
    row: Row, standby_url: str, schedule: Schedule, variant: str
) -> None:
    row.driver, row.tagging, row.prefix = variant.split()
    assert await is_correct(schedule, row, standby_url)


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
    row: Row, standby_url: str, pgbouncer_url: str, schedule: Schedule
) -> None:
    row.url = pgbouncer_url
    assert await is_correct(schedule, row, standby_url)


@dataclass
class Mutant:
    """Replacements in the source of the protocol, and the schedule that must detect them."""

    schedule: Schedule
    replacements: dict[str, str]
    tagging: str = "plain"
    driver: str = "psycopg"


NO_TRANSACTION_CHECK = {"await database.scalar(TRANSACTION_ID) != locked_in": "False"}
MUTANTS = {
    "lock": Mutant(fill_before_commit, {"pg_advisory_xact_lock_shared": "greatest"}),
    "lock before deletion": Mutant(
        fill_before_each_statement,
        {
            "await self._delete(names)": "pass",
            "locked_in = ": "await self._delete(names); locked_in = ",
        },
    ),
    "lock assigns an ID": Mutant(
        invalidation_before_update, {"pg_current_xact_id()": "0", **NO_TRANSACTION_CHECK}
    ),
    "lock test": Mutant(fill_before_commit, {"ELSE false": "ELSE true"}),
    "test under the lease": Mutant(
        fill_before_commit, {"if not await database.scalar(may_store):": "if False:"}
    ),
    "lock test for tags": Mutant(fill_before_commit, {".partition(TAG_SUFFIX)[0]": ""}, "tag"),
    "standby": Mutant(lagging_standby, {"pg_is_in_recovery()": "false"}),
    "isolation": Mutant(old_snapshot, {"<> 'read committed'": "IS NULL"}),
    "write before load": Mutant(load_rolls_back, {"IS NOT NULL THEN": "= NULL THEN"}),
    "write in load": Mutant(load_writes, {"return Uncached(data)": "pass"}),
    "abort": Mutant(ignored_failure, {"await database.scalar(ABORT)": "pass"}),
    "transaction": Mutant(autocommit, NO_TRANSACTION_CHECK, driver="sqlalchemy"),
    "key deletion": Mutant(slow_fill, {"[*names, ": "["}),
    "tag deletion": Mutant(slow_fill, {", *(name + TAG_SUFFIX for name in names)]": "]"}, "tag"),
    "key is a tag": Mutant(read_after_commit, {" | {name: ttl}": ""}, "key"),
    "new generation": Mutant(read_after_commit, {"self._driver.urandom": "bytes"}, "tag"),
}


@pytest.mark.parametrize("mutant", MUTANTS.values(), ids=MUTANTS)
async def test_safety_condition_is_necessary(row: Row, standby_url: str, mutant: Mutant) -> None:
    source = inspect.getsource(raftcache.postgres.cache)
    for old, new in mutant.replacements.items():
        assert source.count(old) == 1, f"port the mutant: {old}"
        source = source.replace(old, new)
    row.module, row.tagging, row.driver = types.ModuleType("mutant"), mutant.tagging, mutant.driver
    exec(source, vars(row.module))
    assert not await is_correct(mutant.schedule, row, standby_url)
