"""``PostgresCache`` with concurrent callers, a failing cache and misuse."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import itertools
import sqlite3
from collections.abc import Callable
from typing import Any

import psycopg
import pytest
import sqlalchemy
from sqlalchemy import orm

import raftcache
from raftcache.client.drivers import run
from raftcache.postgres import AsyncPostgresCache, InvalidationFailed, PostgresCache
from raftcache.postgres.cache import DEFAULT_LEASE_S
from tests.support.postgres import DRIVERS, Row, Session, resolve
from tests.support.processes.secure import secure_cluster

pytestmark = pytest.mark.integration

ADVISORY_LOCKS = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory'"


@pytest.mark.parametrize("driver", ["psycopg", "psycopg-async"], ids=["threads", "tasks"])
@pytest.mark.parametrize(("tagging", "prefix"), [("table", "remote:"), ("tag", "near:")])
async def test_shared_client_returns_no_stale_row(
    row: Row, pgbouncer_url: str, driver: str, tagging: str, prefix: str
) -> None:
    row.driver, row.tagging, row.prefix, row.url = driver, tagging, prefix, pgbouncer_url
    row.install()
    client, committed = row.client(), [0]

    async def work(reader: Session, writer: Session) -> None:
        for _ in range(8):
            committed.append(await writer.write())
            for _ in range(10):
                floor = max(committed)
                version = await reader.read(
                    after_query=lambda: reader.execute("SELECT pg_sleep(random() / 30)")
                )
                assert version >= floor

    readers = [await row.session(client=client, autocommit=True) for _ in range(4)]
    workers = [work(reader, await row.session(client=client)) for reader in readers]
    if driver == "psycopg":
        workers = [asyncio.to_thread(run, worker) for worker in workers]
    await asyncio.gather(*workers)
    assert await readers[0].read_until_hit() == {32}
    assert await readers[0].scalar(ADVISORY_LOCKS) == 0


@pytest.mark.parametrize("commits", [True, False])
async def test_shared_client_does_not_share_unstored_result(row: Row, commits: bool) -> None:
    row.driver, client = "psycopg-async", row.client()
    first, second, writer = [await row.session(client=client) for _ in range(3)]
    reads = []

    async def start_second_read() -> None:
        if commits:
            await writer.write()
        reads.append(asyncio.create_task(second.read()))
        await asyncio.wait(reads, timeout=0.3)  # it may wait for the first read

    await first.read(None if commits else first.update, start_second_read)
    assert await reads[0] == await second.select()


async def test_read_that_cannot_store_does_not_delay_fill(row: Row) -> None:
    row.driver = "psycopg-async"
    reader, report = await row.session(), await row.session()
    await report.execute("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
    async with asyncio.timeout(DEFAULT_LEASE_S / 2):
        await report.read(after_query=reader.read_until_hit)
    assert reader.loads == 1


async def test_writer_does_not_wait_for_fill(row: Row) -> None:
    row.driver = "psycopg-async"
    reader, writer = await row.session(), await row.session()
    await writer.update()
    async with asyncio.timeout(DEFAULT_LEASE_S / 2):
        await reader.read(after_query=writer.read)
    assert writer.loads == 1


async def test_tag_outlives_short_result(row: Row) -> None:
    reader = await row.session()
    read = functools.partial(reader.cache.read, reader.connection, tags=[row.key])

    def constant(value: int) -> Callable[[Any], int]:
        return lambda db: db.execute(f"SELECT {value}, count(*) FROM versions").fetchone()[0]

    read(f"{row.key}:short", constant(1), ttl=1)
    read(f"{row.key}:long", constant(2), ttl=300)
    while read(f"{row.key}:short", constant(0)):
        await asyncio.sleep(0.1)
    assert read(f"{row.key}:long", pytest.fail) == 2


@pytest.mark.parametrize("tagging", ["table", "tag"])
async def test_hit_does_not_contact_database(row: Row, tagging: str) -> None:
    row.tagging = tagging
    reader = await row.session(autocommit=True)
    await reader.read_until_hit()
    reader.connection.cursor = None
    assert await reader.read() == 0


async def test_name_serves_as_key_and_tag(row: Row) -> None:
    session = await row.session()
    for version in range(2):
        for row.tagging in ("tag", "key"):
            assert await session.read_until_hit() == {version}
        await session.write()


async def test_lock_is_independent_of_namespace(row: Row) -> None:
    row.tagging = "key"
    reader, writer = await row.session(), await row.session()
    await writer.update()
    PostgresCache(writer.client).invalidate(writer.connection, (row.prefix + row.key).encode())
    await reader.read()
    await writer.commit()
    assert await reader.read() == 1


@pytest.mark.parametrize("count", [0, 5000])
async def test_invalidate_takes_bounded_locks(row: Row, count: int) -> None:
    writer = await row.session()
    await writer.update()
    writer.cache.invalidate(writer.connection, *map(str, range(count)))
    assert await writer.scalar(ADVISORY_LOCKS) <= min(count, 1024)


@pytest.mark.parametrize("driver", DRIVERS)
async def test_failed_load_raises_its_own_error(row: Row, driver: str) -> None:
    row.driver = driver
    reader = await row.session()
    with pytest.raises(Exception, match="division by zero"):
        await reader.read(after_query=lambda: reader.execute("SELECT 1 / 0"))
    await reader.rollback()
    assert await reader.read_until_hit() == {0}


async def test_pipeline_mode_holds_lock(row: Row) -> None:
    row.tagging = "key"
    reader, writer = await row.session(), await row.session(autocommit=True)
    with writer.connection.pipeline(), writer.connection.transaction():
        await writer.change()
        await reader.read()
    assert await reader.read() == 1


async def test_pipeline_mode_does_not_store_uncommitted_row(row: Row) -> None:
    """Even in autocommit mode, a pipeline is one transaction."""
    session = await row.session(autocommit=True)
    with pytest.raises(psycopg.DataError), session.connection.pipeline():
        assert await session.read(before_query=session.update) == 1
        await session.execute("SELECT 1 / 0")
    assert await session.read() == await session.select() == 0


# -- Cache failures


async def test_outage_serves_reads_and_prevents_commits(row: Row) -> None:
    reader, client = await row.session(), row.client(timeout=0.3)
    await reader.read_until_hit()
    row.cluster.pause(1, 2, 3)
    for row.driver in DRIVERS:
        session = await row.session(client=client)
        for row.tagging in ("tag", "table"):
            assert await session.read() == 0
        assert session.loads == 2
        for row.tagging in ("tag", "table"):
            with pytest.raises(InvalidationFailed, match="transaction"):
                await session.write()
            with contextlib.suppress(sqlalchemy.exc.SQLAlchemyError):
                await session.commit()
            await session.rollback()
            assert await session.select() == 0
        await session.execute("DELETE FROM versions WHERE false")
        await session.commit()  # changes no listed table
    row.cluster.heal()
    await reader.write()
    assert await reader.read_until_hit() == {1}


@pytest.mark.parametrize("driver", ["psycopg-async", "sqlalchemy-async"])
@pytest.mark.parametrize("tagging", ["table", "key"])
async def test_canceled_invalidation_prevents_commit(row: Row, driver: str, tagging: str) -> None:
    row.driver, row.tagging = driver, tagging
    reader, writer = await row.session(), await row.session()
    await writer.update()
    row.cluster.pause(1, 2, 3)
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(writer.commit() if tagging == "table" else writer.invalidate(), 0.3)
    with contextlib.suppress(sqlalchemy.exc.SQLAlchemyError):
        await writer.commit()
    assert await reader.select() == 0


@pytest.mark.parametrize("policy", ["allkeys-lru", "noeviction"])
async def test_full_cache_returns_no_stale_row(row: Row, policy: str) -> None:
    with secure_cluster(nodes=1, groups=1, max_memory="1mb", policy=policy) as row.cluster:
        row.install()
        reader, writer = await row.session(), await row.session()
        names = map(str, itertools.count())

        async def flood() -> None:
            for size in (20_000, 500, 1):
                with contextlib.suppress(raftcache.OutOfMemory, raftcache.PartiallyApplied):
                    writer.client.set_many({next(names): bytes(size) for _ in range(100)})

        async def flood_and_write() -> None:
            await flood()
            await writer.write()

        for row.tagging in ("table", "tag", "key"):
            await reader.read(after_query=flood_and_write)
            assert await reader.read() == await reader.select()
            version = await writer.change()
            await flood()
            await reader.read()
            await writer.commit()
            assert await reader.read() == version
        assert len(writer.client.get_many(map(str, range(100)))) < 100


# -- Misuse


@pytest.mark.parametrize("driver", DRIVERS)
@pytest.mark.parametrize("autocommit", [True, False])
async def test_invalidate_after_commit_is_rejected(row: Row, driver: str, autocommit: bool) -> None:
    row.driver = driver
    writer = await row.session(autocommit=autocommit)
    await writer.update()
    if not autocommit:
        await writer.commit()
    with pytest.raises(raftcache.InvalidRequest, match="outside a transaction"):
        await writer.invalidate()


@pytest.mark.parametrize("key", [["list"], 7, None, "reserved\x1ftag"], ids=ascii)
async def test_invalid_key_prevents_commit(row: Row, key: object) -> None:
    writer = await row.session()
    await writer.update()
    with pytest.raises((TypeError, raftcache.InvalidRequest)):
        writer.cache.invalidate(writer.connection, key)
    await writer.commit()
    assert await writer.select() == 0


async def test_invalidate_on_standby_is_rejected(row: Row, standby_url: str) -> None:
    standby = await row.session(standby_url)
    await standby.select()
    with pytest.raises(psycopg.Error, match="recovery"):
        await standby.invalidate()


async def test_unsupported_connection_is_rejected(row: Row) -> None:
    blocking = await row.session()
    await blocking.read_until_hit()  # a hit must not hide the error
    row.driver = "psycopg-async"
    asynchronous = await row.session()
    engine = sqlalchemy.create_engine("sqlite://")
    with engine.connect() as wrapped, contextlib.closing(sqlite3.connect(":memory:")) as plain:
        for session, other in ((blocking, asynchronous), (asynchronous, blocking)):
            for connection in (other.connection, plain, wrapped, engine, orm.Session(engine)):
                with pytest.raises(TypeError, match="PostgreSQL"):
                    await resolve(session.cache.read(connection, row.key, int))
                with pytest.raises(TypeError, match="PostgreSQL"):
                    await resolve(session.cache.invalidate(connection, row.key))


async def test_wrong_argument_is_rejected(row: Row) -> None:
    session = await row.session()
    with pytest.raises(TypeError, match="tag"):
        session.cache.read(session.connection, row.key, int, tags="catalog")
    with pytest.raises(TypeError, match="AsyncPostgresCache"):
        PostgresCache(session.client.aio)
    with pytest.raises(TypeError, match="AsyncNamespace"):
        AsyncPostgresCache(session.client)
