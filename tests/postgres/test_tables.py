"""Listed tables: the kinds of write and of table, and the features of each database library."""

from __future__ import annotations

import contextlib
import pickle
from collections.abc import AsyncIterator, Iterator
from typing import Any

import psycopg
import pytest
import sqlalchemy
from psycopg import sql
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession

from raftcache import InvalidRequest
from raftcache.postgres import PostgresCache
from tests.support.postgres import DRIVERS, UPDATE, Row, Session, resolve

pytestmark = pytest.mark.integration

STALE = "would leave cached results stale"
SCHEMA = """CREATE SCHEMA shop; SET LOCAL search_path = shop;
    CREATE TABLE parent (id int PRIMARY KEY);
    CREATE TABLE "it'em %s{}" (id int REFERENCES parent ON UPDATE CASCADE, n int);
    CREATE VIEW item AS TABLE "it'em %s{}";
    CREATE FUNCTION total() RETURNS int LANGUAGE plpgsql
        AS 'BEGIN RETURN (SELECT sum(id + n) FROM shop.item); END';
    CREATE FUNCTION bump() RETURNS void LANGUAGE sql SECURITY DEFINER SET search_path = shop
        AS 'UPDATE item SET n = n + 1';
    CREATE FUNCTION fire() RETURNS trigger LANGUAGE plpgsql
        AS 'BEGIN PERFORM shop.bump(); RETURN NULL; END';
    CREATE TABLE event (id int UNIQUE INITIALLY DEFERRED);
    CREATE CONSTRAINT TRIGGER late AFTER INSERT ON event INITIALLY DEFERRED
        FOR EACH ROW EXECUTE FUNCTION fire();
    CREATE TABLE whole (n int) PARTITION BY LIST (n); CREATE TABLE part PARTITION OF whole DEFAULT;
    CREATE TABLE base (); CREATE TABLE heir () INHERITS (base); CREATE UNLOGGED TABLE unlogged ();
    CREATE TABLE listed AS SELECT 'tenant' AS key, 1 AS version;
    CREATE MATERIALIZED VIEW frozen AS SELECT; CREATE SEQUENCE counter"""
WRITES = [
    "WITH p AS (INSERT INTO shop.parent VALUES (0)) INSERT INTO shop.item VALUES (0, 1), (0, 9)",
    "/* a */ -- b\n delete FROM shop.item WHERE n = 9",
    "UPDATE shop.parent SET id = id + 1",
    "UPDATE shop.parent SET id = id RETURNING shop.bump()",
    "INSERT INTO shop.event VALUES (NULL)",
    "TRUNCATE shop.parent CASCADE",
]


class Item(orm.declarative_base()):
    __tablename__ = "listed"
    key = sqlalchemy.Column(sqlalchemy.Text, primary_key=True)
    version = sqlalchemy.Column(sqlalchemy.Integer)


@pytest.fixture(scope="module", autouse=True)
def shop(database_url: str) -> Iterator[None]:
    with psycopg.connect(database_url, autocommit=True) as connection:
        connection.execute(SCHEMA)
        yield
        connection.execute("DROP SCHEMA shop CASCADE")


@contextlib.asynccontextmanager
async def entered(manager: Any) -> AsyncIterator[Any]:
    if hasattr(manager, "__aenter__"):
        async with manager as value:
            yield value
    else:
        with manager as value:
            yield value


def read(reader: Session, query: str) -> Any:
    return reader.cache.read(reader.connection, query, lambda db: db.execute(query).fetchone()[0])


@pytest.mark.parametrize("driver", DRIVERS)
@pytest.mark.parametrize("autocommit", [False, True])
async def test_write_invalidates_or_fails(
    row: Row, pgbouncer_url: str, driver: str, autocommit: bool
) -> None:
    row.operator.install(row.plain, 'shop."it\'em %s{}"')
    reader, query = await row.session(pgbouncer_url, autocommit=True), "SELECT shop.total()"
    row.driver = driver
    # Outside a transaction, asyncpg prepares and executes on different connections of PgBouncer.
    is_direct = autocommit and driver == "sqlalchemy-async"
    writer = await row.session("" if is_direct else pgbouncer_url, autocommit=autocommit)
    old = read(reader, query)
    for statement in WRITES:
        with pytest.raises(psycopg.OperationalError, match=STALE):
            row.plain.execute(statement)
        await writer.execute(statement)
        await writer.commit()
        assert old != (old := read(reader, query)) == await reader.scalar(query)
    for version in range(2):
        assert await writer.read_until_hit() == {version}
        await writer.write()
    assert reader.cache.read(reader.connection, query, pytest.fail) == old  # another table

    with pytest.raises((psycopg.IntegrityError, sqlalchemy.exc.IntegrityError)):
        await writer.execute("INSERT INTO shop.event VALUES (1), (1)")
        await writer.commit()
    await writer.rollback()
    with pytest.raises(Exception, match=STALE):
        await writer.execute("SELECT shop.bump()")
        await writer.execute("COMMIT")


@pytest.mark.parametrize("driver", ["psycopg", "psycopg-async"])
async def test_psycopg_features_invalidate(row: Row, driver: str) -> None:
    row.driver = driver
    session = await row.session(autocommit=True)
    db, update = session.connection, UPDATE.format("listed", row.key)
    assert await session.read_until_hit() == {0}
    async with entered(db.cursor().copy("COPY listed FROM STDIN")) as copy:
        await resolve(copy.write_row([row.key, 1]))
    assert await session.read_until_hit() == {1}
    await resolve(db.cursor().executemany(sql.SQL(update), [(), ()]))
    assert await session.read_until_hit() == {3}
    async with entered(db.pipeline()), entered(db.transaction()):
        await resolve(db.execute(update.encode()))
        async with entered(db.transaction()):
            await session.update()
            raise psycopg.Rollback
    assert await session.read_until_hit() == {4}
    await session.execute("VACUUM (TRUNCATE) listed")
    other = await row.session()
    await other.execute("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
    async with entered(other.connection):
        await other.update()
    assert await session.read_until_hit() == {5}


@pytest.mark.parametrize("driver", [x for x in DRIVERS if "sqlalchemy" in x])
async def test_load_receives_fresh_session(row: Row, pgbouncer_url: str, driver: str) -> None:
    row.driver, row.url = driver, pgbouncer_url
    writer = await row.session()
    kind = AsyncSession if driver.endswith("async") else orm.Session
    namespace = writer.client.namespace(row.prefix, codec=pickle)
    cache = type(writer.cache)(namespace.aio if kind is AsyncSession else namespace)

    async def version(load: Any = lambda fresh: fresh.get(Item, row.key)) -> int:
        return (await resolve(cache.read(session, row.key, load))).version

    async with entered(kind(writer.connection.engine, expire_on_commit=False)) as session:
        session.add(item := Item(key=row.key, version=1))
        await resolve(session.commit())
        await writer.write()
        with pytest.raises(InvalidRequest, match="read no table"):
            await version(lambda _: session.get(Item, row.key))
        with pytest.raises(InvalidRequest, match="session whose objects"):
            await version(lambda _: session.scalar(sqlalchemy.select(Item).filter_by(key=row.key)))
        with session.no_autoflush:
            item.version = 7
            assert await version() == 2
        assert await version() == 7
        await resolve(session.rollback())
        assert await version(pytest.fail) == 2
        assert not session.in_transaction()
        item.version = 3
        assert await version() == 3
        await resolve(session.commit())
        assert await version() == await version(pytest.fail) == 3


def engine_of(row: Row, **connect_args: str) -> sqlalchemy.Engine:
    url = row.url.replace("://", "+psycopg://")
    engine = sqlalchemy.create_engine(url, poolclass=sqlalchemy.NullPool, connect_args=connect_args)
    return row.operator.attach(engine)


def count_tenants(session: orm.Session) -> bytes:
    return b"%d" % len(session.query(Item).filter_by(key="tenant").all())


@pytest.mark.parametrize("way", ["connect_args", "engine", "connection", "statement"])
async def test_tenants_do_not_share_results(row: Row, way: str) -> None:
    cache = PostgresCache(row.client().namespace(row.prefix), database="shop")
    cache.install(row.plain, "shop.listed")
    engine, options = engine_of(row), {"schema_translate_map": {None: "shop"}}
    engines = {
        "connect_args": engine_of(row, options="-csearch_path=shop"),
        "engine": engine.execution_options(**options),
    }
    for load in (count_tenants, pytest.fail):
        with orm.Session(engine) as public, orm.Session(engines.get(way, engine)) as tenant:
            if way == "connection":
                tenant.connection(execution_options=options)
            if way == "statement":
                tenant.execute(sqlalchemy.text("SET LOCAL search_path = shop"))
            assert [cache.read(x, row.key, load) for x in (public, tenant)] == [b"0", b"1"]


async def test_scoped_session_keeps_its_filters_and_binds(row: Row) -> None:
    cache, engine = row.operator, engine_of(row, options="-csearch_path=shop")
    cache.install(row.plain, "shop.listed")

    def hide_items(state: orm.ORMExecuteState) -> None:
        state.statement = state.statement.options(orm.with_loader_criteria(Item, Item.version < 0))

    with contextlib.closing(orm.scoped_session(orm.sessionmaker(engine))) as scoped:
        sqlalchemy.event.listen(scoped(), "do_orm_execute", hide_items)
        for load in (count_tenants, pytest.fail):
            assert cache.read(scoped, row.key, load) == b"0"
    session = orm.Session(engine, binds={Item: sqlalchemy.create_engine("sqlite://")})
    with session, pytest.raises(InvalidRequest, match="another connection"):
        cache.read(session, row.key + ":other", count_tenants)


async def test_alembic_migration_invalidates_or_fails(row: Row) -> None:
    row.plain.execute("SET search_path = shop, public; CREATE TABLE alembic_version (n int)")
    row.operator.install(row.plain)
    migration = """ALTER TABLE public.listed ALTER version TYPE int USING version + 1;
        UPDATE shop.alembic_version SET n = 1"""
    reader, alembic = await row.session(autocommit=True), await row.session()
    await reader.write()
    assert await reader.read_until_hit() == {1}
    with pytest.raises(psycopg.OperationalError, match=STALE):
        row.plain.execute(migration)
    await alembic.execute(migration)
    await alembic.commit()
    assert await reader.read_until_hit() == {2}
    await alembic.execute(migration)
    alembic.cache.remove(alembic.connection)
    await alembic.commit()
    assert await reader.read() == 3


async def test_sqlalchemy_savepoint_rollback_prevents_storing(row: Row) -> None:
    row.driver = "sqlalchemy"
    reader = await row.session()

    def load(connection: sqlalchemy.Connection) -> int:
        connection.begin_nested().rollback()
        connection.exec_driver_sql("TABLE other")
        return -1

    assert reader.cache.read(reader.connection, row.key, load) == -1
    assert await reader.read() == 0


async def test_unsupported_tables_are_rejected(row: Row) -> None:
    reader = await row.session(autocommit=True)
    for name in ("whole", "part", "base", "heir", "unlogged", "frozen", "counter", "item"):
        with pytest.raises(InvalidRequest, match=f"Cannot list shop.{name}"):
            row.operator.install(row.plain, f"shop.{name}")
        with pytest.raises(InvalidRequest, match="not listed"):
            read(reader, f"SELECT count(*) FROM listed, shop.{name}")
    row.plain.execute("ALTER TABLE other INHERIT shop.base")
    assert [*row.operator.installation(row.plain).tables] == ["listed"]
    row.plain.execute("ALTER TABLE other NO INHERIT shop.base")


async def test_role_needs_no_further_privileges(row: Row) -> None:
    row.plain.execute(
        f"CREATE ROLE x{row.key}; GRANT SELECT, INSERT, UPDATE ON listed TO x{row.key}"
    )
    session = await row.session(autocommit=True)
    await session.execute(f"SET ROLE x{row.key}")
    for version in range(2):
        assert await session.read_until_hit() == {version}
        await session.write()
    with pytest.raises(psycopg.errors.InsufficientPrivilege):
        session.cache.suspend(session.connection)


async def test_autocommit_stores_at_any_isolation_level(row: Row) -> None:
    reader, writer = await row.session(autocommit=True), await row.session()
    await reader.execute("SET default_transaction_isolation = serializable")
    assert await reader.read(before_query=writer.write) == 0
    assert await reader.read_until_hit() == {1}


async def test_guard_does_not_disturb_attached_writers(row: Row) -> None:
    row.plain.execute("VACUUM ANALYZE raftcache.events")
    first, second = await row.session(), await row.session()
    for writer, table in ((first, "listed"), (second, "other")):
        await writer.execute("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
        for _ in range(2):
            await writer.execute(f"SET CONSTRAINTS ALL IMMEDIATE; DELETE FROM {table}; CLOSE ALL")
        await writer.execute("SAVEPOINT s; SET CONSTRAINTS ALL IMMEDIATE; ROLLBACK TO s")
    await first.commit()
    await second.commit()
    assert await first.scalar("SELECT count(*) FROM raftcache.events") == 0


async def test_unattached_reader_is_rejected(row: Row) -> None:
    with pytest.raises(InvalidRequest, match="attach"):
        row.operator.read(row.plain, row.key, pytest.fail)


async def test_log_explains_unstored_results(row: Row, caplog: pytest.LogCaptureFixture) -> None:
    reader = await row.session()
    await reader.execute("TABLE versions")
    for _ in range(5):
        await reader.read()
    assert caplog.text.count("reason=the transaction has used unlisted tables: versions") == 1


async def test_wiped_cache_returns_no_stale_row(row: Row) -> None:
    reader, writer = await row.session(), await row.session()

    async def wipe_and_write() -> None:
        writer.client.delete_many(writer.client.keys(row.prefix + "\x1f{tables}"))
        await writer.write()

    await reader.read(after_query=wipe_and_write)
    assert await reader.read_until_hit() == {1}


async def test_migration_invalidates_everything(row: Row) -> None:
    reader = await row.session(autocommit=True)
    await reader.write()
    with row.plain.transaction():
        PostgresCache(reader.client).invalidate_all(row.plain)
        await reader.read()
        row.plain.execute("ALTER TABLE listed ALTER version TYPE int USING version + 1")
    assert await reader.read_until_hit() == {2}
