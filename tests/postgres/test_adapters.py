"""The features of psycopg, SQLAlchemy, Alembic and PgBouncer."""

from __future__ import annotations

import contextlib
import importlib
import sqlite3
from typing import Any

import pytest
import sqlalchemy
from psycopg import rows, sql
from sqlalchemy import orm

from raftcache.postgres import AsyncPostgresCache, PostgresCache, install, installation, remove
from tests.support.postgres import DRIVERS, TOTAL, Site

pytestmark = pytest.mark.integration

SESSIONS = "session+psycopg", "async-session+asyncpg"


class Item(orm.declarative_base()):
    __tablename__ = "item"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    n: orm.Mapped[int]


def test_driver_caches_through_pgbouncer(
    site: Site, pgbouncer_url: str, driver: str, autocommit: bool
) -> None:
    # Outside a transaction, asyncpg prepares and executes on different connections of PgBouncer.
    url = site.url if autocommit and "asyncpg" in driver else pgbouncer_url
    reader = site.reader(driver, url, autocommit, strict=True)
    reader.read(TOTAL, site.write, tags=["tag"])
    reader.warm(tags=["tag"])
    for change in site.write, reader.write, lambda: reader.invalidate("tag"):
        change()
        assert reader.check(tags=["tag"]) != "hit"
        reader.commit()
        reader.warm(tags=["tag"])


@pytest.mark.parametrize("driver", [x for x in DRIVERS if "async" not in x], indirect=True)
def test_driver_installs_any_name(site: Site, driver: str) -> None:
    name, owner = '''"it'em %s{} \\ :x"''', site.reader(driver, autocommit=False)
    site.sql(f"ALTER TABLE item RENAME TO {name}")
    remove(owner.connection)
    assert installation(owner.connection) is None
    install(owner.connection, name)
    owner.commit()
    assert installation(owner.connection) == ({name}, None)
    site.reader().warm(f"TABLE {name}")


@pytest.mark.parametrize("driver", DRIVERS[:2])
def test_psycopg_features_work_in_function(site: Site, driver: str, autocommit: bool) -> None:
    reader = site.reader(driver, autocommit=autocommit)
    db = reader.connection
    db.prepare_threshold = 0

    def fetch(query: Any, **options: Any) -> Any:
        with site.entered(db.cursor(**options)) as cursor:
            return site.wait(site.wait(cursor.execute(query)).fetchone())

    def within(block: Any) -> Any:
        with site.entered(block):
            return fetch(TOTAL)

    def copy() -> None:
        with site.entered(db.cursor().copy("COPY unlisted FROM STDIN")) as stream:
            site.wait(stream.write_row([5, 0]))

    db.row_factory = rows.dict_row
    reader.warm(lambda: fetch(TOTAL.encode(), binary=True), key="bytes")
    reader.warm(lambda: fetch(sql.SQL("TABLE {}").format(sql.Identifier("other"))), key="composed")
    reader.warm(lambda: fetch(TOTAL, name="server", withhold=True), key="named")
    for step in [
        lambda: within(db.transaction(force_rollback=True)),
        lambda: within(db.pipeline()),
        lambda: db.cursor().executemany("DELETE FROM unlisted WHERE id = %s", [[1], [2]]),
        copy,
    ]:
        assert reader.check(step) == "the function writes or controls a transaction"


def test_pipeline_bypasses_cache(site: Site) -> None:
    (reader := site.reader()).warm(tags=["tag"])
    with reader.connection.pipeline():
        assert "pipeline" in reader.check(lambda: reader.connection.execute(TOTAL).fetchone())
        reader.invalidate("tag")
    assert reader.check(tags=["tag"]) == "changed: an explicit key"


@pytest.mark.parametrize("driver", SESSIONS)
def test_function_receives_fresh_session(site: Site, driver: str) -> None:
    reader = site.reader(driver, autocommit=False)
    session = reader.connection

    def get() -> Any:
        return reader.connection.get(Item, 1)

    item = site.wait(get())
    site.write()
    reader.read(lambda: session.get(Item, 1))
    assert "read no table" in reader.outcome
    reader.read(lambda: session.scalar(sqlalchemy.select(Item)))
    assert "already has objects" in reader.outcome
    with session.no_autoflush:
        item.n = 7
        assert reader.read(get).n == 1
    assert reader.read(get).n == 7
    reader.rollback()
    assert (reader.read(get).n, reader.outcome) == (1, "hit")


@pytest.mark.parametrize("driver", SESSIONS)
def test_fresh_session_writes_in_callers_transaction(site: Site, driver: str) -> None:
    reader, ids = site.reader(driver, autocommit=False), iter(range(5, 99))

    def add() -> None:
        reader.connection.add(Item(id=next(ids), n=1))

    def add_and_undo() -> None:
        savepoint = site.wait(reader.connection.begin_nested())
        reader.write()
        site.wait(savepoint.rollback())

    reader.read(add)
    reader.read(add_and_undo)
    assert (reader.sql(TOTAL), site.sql(TOTAL)) == (1, 0)
    reader.read(add, reader.commit, add, reader.rollback, add)
    assert (reader.sql(TOTAL), site.sql(TOTAL)) == (3, 2)


def test_fresh_session_does_not_begin_again(site: Site) -> None:
    reader, events = site.reader(SESSIONS[0], autocommit=False), []
    options = {"isolation_level": "READ COMMITTED"}
    with orm.Session(reader.connection.bind, execution_options=options) as reader.connection:
        for name in "after_begin", "after_transaction_end":
            sqlalchemy.event.listen(reader.connection, name, lambda *_: events.append(1))
        reader.warm()
        assert len(events) == 1


def test_lazy_result_outlives_fresh_session(site: Site) -> None:
    reader = site.reader(SESSIONS[0])
    assert len(reader.read(lambda: reader.connection.scalars(sqlalchemy.select(Item))).all()) == 4


def test_schema_translation_has_its_own_results(site: Site) -> None:
    site.sql("CREATE TABLE tenant.item AS SELECT 1 id, 7 n")
    site.install("tenant.item")
    reader, options = site.reader(SESSIONS[0]), {"schema_translate_map": {None: "tenant"}}
    engine = reader.connection.bind
    by_engine, by_connection = orm.Session(engine.execution_options(**options)), orm.Session(engine)
    by_connection.connection(execution_options=options)
    by_session = orm.Session(engine, execution_options=options)
    for key, tenant in enumerate([by_engine, by_connection, by_session]):
        for reader.connection in orm.Session(engine), tenant:
            with reader.connection:
                reader.warm(lambda: reader.connection.get(Item, 1).n, key=str(key))


def test_scoped_session_keeps_its_filters_and_binds(site: Site) -> None:
    def hide_items(state: orm.ORMExecuteState) -> None:
        state.statement = state.statement.options(orm.with_loader_criteria(Item, Item.id < 2))

    def count() -> int:
        return len(reader.connection.query(Item).all())

    reader, second = site.reader(SESSIONS[0]), site.reader(SESSIONS[0]).connection.bind
    engine = reader.connection.bind
    with orm.Session(engine, binds={Item: second}) as reader.connection:
        assert "another connection" in reader.check(count, TOTAL)
    with orm.Session(binds={Item: second}) as reader.connection:
        assert "no default bind" in reader.check(count)
    with contextlib.closing(orm.scoped_session(orm.sessionmaker(engine))) as reader.connection:
        sqlalchemy.event.listen(reader.connection(), "do_orm_execute", hide_items)
        reader.warm(count)


def test_alembic_migration_invalidates(site: Site, libraries: None) -> None:
    migration, operations = map(
        importlib.import_module, ["alembic.migration", "alembic.operations"]
    )

    def migrate(old: str | None, new: str) -> None:
        def upgrade() -> None:
            operations.Operations(context).execute(
                f"CREATE OR REPLACE VIEW v AS SELECT {new} n FROM item"
            )

        step = migration.StampStep(old, new, is_upgrade=True, branch_move=old is None)
        step.migration_fn = upgrade
        context = migration.MigrationContext.configure(
            owner.connection, opts={"fn": lambda *_: [step]}
        )
        with context.begin_transaction():
            context.run_migrations()

    owner, reader = site.reader("connection+psycopg", autocommit=False), site.reader()
    migrate(None, "1")
    site.install()
    reader.warm("TABLE v")
    migrate("1", "2")
    assert reader.read("TABLE v") == 2


def test_other_database_is_not_cached(site: Site) -> None:
    reader = site.reader()
    engine = sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.NullPool)
    for reader.connection in engine.connect(), orm.Session(engine):
        with reader.connection:
            assert "driver" in reader.check("SELECT 1")
            reader.invalidate("tag")


def test_wrong_argument_is_rejected(site: Site) -> None:
    blocking, asynchronous = site.reader(), site.reader("async-psycopg")
    lite = site.stack.enter_context(contextlib.closing(sqlite3.connect(":memory:")))
    for call, message in [
        (lambda: blocking.cache.read(lite, "key", int), "psycopg.Connection"),
        (lambda: blocking.cache.invalidate(asynchronous.connection), "psycopg.Connection"),
        (lambda: asynchronous.cache.read(blocking.connection, "key", int), "AsyncConnection"),
        (lambda: blocking.read(tags="catalog"), "single tag"),
        (lambda: blocking.invalidate(7), "key"),
        (lambda: PostgresCache(site.client, settings="app.tenant"), "list of names"),
        (lambda: PostgresCache(site.client.aio), "AsyncPostgresCache"),
        (lambda: AsyncPostgresCache(site.client), "AsyncNamespace"),
    ]:
        with pytest.raises(TypeError, match=message):
            site.wait(call())
