"""Tests of ``raftcache.postgres.django``, for pytest."""

import asyncio
import functools
import io
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from decimal import Decimal
from types import SimpleNamespace
from unittest import mock

import django
import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.conf import settings
from django.contrib.sessions.backends import cached_db, db
from django.core import checks
from django.core.cache import cache
from django.core.management import CommandError, call_command
from django.db import DataError, Error, connection, connections, migrations, models, transaction
from django.http import HttpRequest, JsonResponse
from django.test import Client, override_settings
from django.test.utils import CaptureQueriesContext
from django.urls import path
from django.utils import timezone, translation
from django.utils.functional import SimpleLazyObject

from raftcache import Unavailable
from raftcache.postgres import NotCached
from raftcache.postgres.django import cached, invalidate, read, reads, stats

connection.ensure_connection()  # as if an earlier application had queried
django.setup()

from tests.support.shop.models import (  # noqa: E402
    Book,
    Brand,
    Item,
    Offer,
    Product,
    Report,
    catalog,
    prices,
)

INCREASE = "UPDATE shop_item SET price = price + 1"
DOUBLE = "ALTER TABLE shop_item ALTER price TYPE int USING price * 2"
FAIL = "SELECT 1 / 0"

in_both_modes = pytest.mark.parametrize("mode", [nullcontext, transaction.atomic])


def sql(statement, *args, method="execute", using="default"):
    with connections[using].cursor() as cursor:
        getattr(cursor, method)(statement, *args)
        return cursor.fetchone() if cursor.description else None


def is_hit(function, *args):
    before = sum(each.hits for each in stats().values())
    function(*args)
    return sum(each.hits for each in stats().values()) > before


def outcome(function, *args, **kwargs):
    try:
        return function(*args, **kwargs)
    except Exception as error:
        return type(error)


def refusal(function, *args):
    """Return why a result is not stored."""
    with override_settings(RAFTCACHE_STRICT=True), pytest.raises(NotCached) as raised:
        function(*args)
    return str(raised.value)


def using_cache(alias):
    return override_settings(RAFTCACHE_ALIAS=alias)


def in_other_thread(function):
    with ThreadPoolExecutor(1) as pool:
        result = pool.submit(function)
        pool.submit(connections.close_all)
    return result.result()


def problems():
    return [each.id.removeprefix("raftcache.") for each in checks.run_checks(databases=["default"])]


@pytest.fixture(scope="module", autouse=True)
def tables():
    assert connection.execute_wrappers and problems() == ["W002"]
    for alias in "default", "tenant", "sqlite":
        call_command("migrate", database=alias, run_syncdb=True, verbosity=0)
    sql(f"CREATE FUNCTION increase() RETURNS void LANGUAGE sql AS '{INCREASE}'")
    yield
    connections.close_all()
    connection.close_pool()


def reset():
    sql("""DELETE FROM shop_product_sellers; DELETE FROM shop_book; DELETE FROM shop_product;
        DELETE FROM shop_item; DELETE FROM shop_brand;
        INSERT INTO shop_brand VALUES (-1), (-2); INSERT INTO shop_item VALUES (-1, 10);
        INSERT INTO shop_product VALUES (-1, -1); INSERT INTO shop_book VALUES (-1, -2)""")


@pytest.fixture(autouse=True)
def book():
    """Return the only item, whose price of 10 is cached."""
    reset()
    assert prices() == [10] and is_hit(prices)
    return Book.objects.get()


# -- writes


def copy(row):
    statement = "COPY shop_item (price) FROM STDIN"
    with connection.cursor() as cursor:
        if hasattr(cursor, "copy"):
            with cursor.copy(statement) as stream:
                stream.write(row)
        else:
            cursor.copy_expert(statement, io.StringIO(row))


CHANGES = {
    "parent": lambda x: Item(x.pk, 5).save(),
    "proxy": lambda _: Offer.objects.update(price=models.F("price") - 1),
    "child": lambda x: Book.objects.update(publisher=x.brand),
    "cascade": lambda x: x.publisher.delete(),
    "set null": lambda x: x.brand.delete(),
    "many-to-many": lambda x: x.brand.stock.add(x),
    "copy": lambda _: copy("5"),
    "flush": lambda _: call_command("flush", interactive=False),
    "other alias": lambda _: Item.objects.using("replica").update(price=5),
    "driver": lambda _: connection.connection.cursor().execute(INCREASE),
}


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
def test_change_invalidates(book, change):
    before = [*catalog()]
    assert is_hit(catalog)
    change(book)
    assert [*catalog()] == [*catalog.__wrapped__()] != before


@pytest.mark.parametrize("alias", ["down", "local", "missing"])
def test_application_works_without_the_cache(alias, migrate):
    with using_cache(alias):
        with transaction.atomic():
            sql(INCREASE)
            invalidate("key")
        assert prices() == [11] and not is_hit(prices)
        assert ("unavailable" if alias == "down" else "configuration") in refusal(prices)
        migrate(migrations.RunSQL(DOUBLE))
        assert problems() == ([] if alias == "down" else ["W005"])
    assert prices() == [22] and is_hit(prices)


def test_clear_causes_a_miss():
    cache.clear()
    assert not is_hit(prices) and is_hit(prices)


@override_settings(SESSION_CACHE_ALIAS="down")
def test_cached_db_session_reports_failed_write():
    session = cached_db.SessionStore("a" * 32)
    session.clear()
    with mock.patch.multiple(db.SessionStore, save=mock.DEFAULT, asave=mock.DEFAULT):
        for save in session.save, async_to_sync(session.asave):
            with pytest.raises(Unavailable):
                save()


def view(request):
    Item.objects.update(price=5)
    response = JsonResponse({"own": prices(), "other": in_other_thread(prices)})
    transaction.set_rollback("rollback" in request.GET)
    return response


urlpatterns = [path("", view)]


@override_settings(ROOT_URLCONF=__name__)
def test_atomic_request_reads_its_own_writes():
    for target, price in ("/?rollback", 10), ("/", 5):
        assert Client().get(target).json() == {"own": [5], "other": [10]}
        assert prices() == [price]


def test_earlier_queries_of_a_request_are_no_dependencies(book):
    @transaction.atomic
    def request():
        book.sellers.add(Brand.objects.create())
        assert Book.objects.filter(sellers__isnull=False, price__gt=0).exists()
        return prices()

    for price in 11, 12:
        sql(INCREASE)
        assert request() == [price] and is_hit(request)


# -- transparency


def fail():
    return outcome(sql, FAIL)


def callproc(name):
    return outcome(sql, name, method="callproc")


def committed():
    return sql("SELECT array_agg(price ORDER BY price) FROM shop_item", using="replica")


def on_commit():
    events = []
    transaction.on_commit(lambda: events.append("before"))
    with transaction.atomic():
        sql(INCREASE)
        transaction.on_commit(lambda: events.append(committed()))
    return [*events]


def commit_manually():
    transaction.set_autocommit(False)
    sql(INCREASE)
    transaction.commit()
    transaction.set_autocommit(True)


def fail_while_iterating():
    with connection.chunked_cursor() as cursor:
        cursor.execute("SELECT generate_series(1, 2)")
        return cursor.fetchone(), fail(), cursor.fetchone()


BEHAVIORS = {
    "error": lambda: sql(FAIL),
    "caught error": lambda: (fail(), prices()),
    "caught last error": lambda: (sql("SELECT increase()"), fail()),
    "error in a savepoint": lambda: (outcome(transaction.atomic(sql), FAIL), prices()),
    "duplicate": lambda: (outcome(Item.objects.create, pk=-1), prices()),
    "deferred constraint": lambda: outcome(Product.objects.update, brand=0),
    "StopIteration": lambda: next(x for x in prices() if x < 0),
    "write": lambda: (prices(), sql(INCREASE), committed()),
    "write and exception": lambda: (prices(), sql(INCREASE), 1 / 0),
    "hidden write and exception": lambda: (sql("SELECT increase()"), 1 / 0),
    "hidden write and rollback": lambda: (sql("SELECT increase()"), transaction.rollback()),
    "hidden write and close": lambda: (sql("SELECT increase()"), connection.close(), prices()),
    "callproc": lambda: [*map(callproc, ["increase", "missing", "increase"])],
    "copy": lambda: (copy("5"), committed(), outcome(copy, "x"), prices()),
    "durable": lambda: (prices(), transaction.atomic(durable=True)(sql)(INCREASE), committed()),
    "on_commit": on_commit,
    "manual commit": commit_manually,
    "set_rollback": lambda: (sql(INCREASE), transaction.set_rollback(True)),
    "select_for_update": lambda: Item.objects.select_for_update().get(),
    "vacuum": lambda: (prices(), sql("VACUUM shop_brand")),
    "iterator": lambda: [x.rank() for x in Item.objects.iterator(1)],
}
if not connection.settings_dict["DISABLE_SERVER_SIDE_CURSORS"]:
    BEHAVIORS["error while iterating"] = fail_while_iterating


@in_both_modes
@pytest.mark.parametrize("function", BEHAVIORS.values(), ids=BEHAVIORS)
def test_behavior_equals_that_without_the_decorator(function, mode):
    def effects(function):
        seen = []

        def call():
            with mode():
                seen.extend([outcome(function), outcome(sql, INCREASE)])

        reset()
        return outcome(call), seen, committed(), prices()

    assert effects(cached(function)) == effects(function)


@in_both_modes
def test_result_that_cannot_be_stored_is_returned(mode):
    lock = threading.Lock()
    for reason, function in [
        ("no table", lambda: [Decimal(0)]),
        ("no table", lambda: Item.objects.none()),
        ("shop_brand", lambda: Brand.objects.all()),
        ("codec", lambda: (prices(), lock)),
        ("codec", lambda: Item.objects.iterator()),
        ("codec", lambda: (yield prices())),
        ("another connection", lambda: (prices(), Item.objects.using("replica").get())),
        ("another connection", lambda: (prices(), Item.objects.using("sqlite").count())),
        ("another connection", lambda: (prices(), connections["tenant"].cursor().close())),
    ]:
        with mode():
            assert [*cached(function)()] == [*function()]
            assert reason in refusal(cached(function))


def test_sqlite_is_not_cached():
    count = cached(lambda: Item.objects.using("sqlite").count(), using="sqlite")
    with transaction.atomic("sqlite"):
        assert count() == 0
        Item.objects.using("sqlite").create()
        invalidate("key", using="sqlite")
    assert count() == 1 and "not PostgreSQL" in refusal(count)


def test_function_may_create_a_row():
    is_new = cached(lambda: Item.objects.get_or_create(price=777)[1])
    assert is_new() and not is_new() and is_hit(is_new)


def test_catalog_of_postgis_needs_no_trigger():
    sql("CREATE TABLE IF NOT EXISTS spatial_ref_sys ()")
    located = cached(lambda: sql("TABLE spatial_ref_sys") or prices())
    assert located() == [10] and is_hit(located)


@in_both_modes
def test_read_in_rolled_back_savepoint_is_not_stored(mode):
    @cached
    def price():
        with suppress(KeyError), transaction.atomic():
            found = Item.objects.get().price
            raise KeyError
        return found + Product.sellers.through.objects.count()

    with mode():
        assert price() == 10
    sql(INCREASE)
    assert price() == 11


def test_miss_keeps_a_raw_transaction_open():
    sql(f"BEGIN; {INCREASE}")
    assert prices() == [11]
    sql("ROLLBACK")
    assert prices() == [10]


def kill():
    assert issubclass(outcome(sql, "SELECT pg_terminate_backend(pg_backend_pid())"), Error)


def test_health_check_replaces_a_killed_persistent_session():
    kill()
    connection.health_check_enabled, connection.health_check_done = True, False
    assert is_hit(prices)


def test_nested_function_adds_its_tables():
    outer = cached(lambda: (prices(), Product.sellers.through.objects.count()))
    assert outer() == ([10], 0) and is_hit(outer)
    sql(INCREASE)
    assert outer() == ([11], 0)


@in_both_modes
@pytest.mark.skipif(settings.DRIVER != "pool", reason="needs server-side binding")
def test_connection_may_prepare_every_statement(mode, monkeypatch):
    monkeypatch.setattr(connection.connection, "prepare_threshold", 0)
    sql(INCREASE)
    twice = cached(lambda: prices() + prices())
    with mode():
        assert twice() == [11, 11] and is_hit(twice)


def test_killed_connection_can_be_replaced():
    assert cached(lambda: (prices(), kill(), connection.close(), prices()))()[-1] == [10]
    assert cached(lambda: (prices(), kill()))() == ([10], None)
    with pytest.raises(Error):
        prices()
    connection.close_if_unusable_or_obsolete()
    assert is_hit(prices)


@in_both_modes
def test_lost_connection_raises_the_usual_error(mode):
    for function in prices.__wrapped__, prices:
        with pytest.raises(django.db.OperationalError), mode():
            connection.ensure_connection()
            with socket.socket(fileno=socket.dup(connection.connection.fileno())) as stream:
                stream.shutdown(socket.SHUT_RDWR)
            function()
        connection.close_if_unusable_or_obsolete()


def add_comment(execute, statement, *args):
    return execute(f"/* a */ {statement} -- b", *args)


def prepend_statement(execute, statement, params, many, context):
    """Pass a variable to triggers, as django-pghistory does."""
    result = execute(f"SELECT set_config('a.b', 'c', true); {statement}", params, many, context)
    while result and result.nextset():
        pass
    return result


@in_both_modes
@pytest.mark.parametrize("wrapper", [add_comment, prepend_statement])
def test_execute_wrapper_permits_hits(wrapper, mode):
    sql(INCREASE)
    with mode(), connection.execute_wrapper(wrapper):
        assert prices() == [11] and is_hit(prices)


def test_wrapper_that_blocks_queries_aborts_nothing():
    with transaction.atomic():
        sql(INCREASE)
        with connection.execute_wrapper(mock.Mock(side_effect=PermissionError)):
            assert cached(lambda: 1)() == 1
    assert prices() == [11]


def test_wrapper_around_the_first_query_is_removed():
    def wrappers():
        with connection.execute_wrapper(add_comment):
            prices()
        return connection.execute_wrappers

    assert in_other_thread(wrappers) == connection.execute_wrappers


@in_both_modes
def test_cursor_wrapper_sees_only_the_functions_queries(mode):
    seen, create = [], connection.cursor

    def cursor():  # as in django-debug-toolbar
        inner = create()

        class Recording(type(inner)):
            def execute(self, statement, params=None):
                seen.append(statement)
                return super().execute(statement, params)

        return Recording(inner.cursor, inner.db)

    sql(INCREASE)
    patch = mock.patch.object(connections["default"], "cursor", cursor)
    with mode(), CaptureQueriesContext(connection) as queries, patch:
        assert prices() == [11] and is_hit(prices)
    assert len(seen) == len(queries) == 1


# -- asyncio


@cached(ttl=600)
async def total(count, alias="default"):
    items = await asyncio.gather(*(Item.objects.using(alias).aget() for _ in range(count)))
    return sum(each.price for each in items)


async def test_async_functions_are_cached_beside_other_tasks():
    for price in 10, 11:
        assert await asyncio.gather(total(1), total(2), Item.objects.acount()) == [
            price,
            2 * price,
            1,
        ]
        hits = stats()[f"{__name__}.total"].hits
        await asyncio.gather(total(1), total(2))
        assert stats()[f"{__name__}.total"].hits == hits + 2
        await asyncio.gather(total(3), Item.objects.aupdate(price=price + 1))
        assert await total(3) == 3 * (price + 1)
    await sync_to_async(connections.close_all)()


def test_async_function_joins_the_callers_transaction():
    with transaction.atomic():
        sql(INCREASE)
        assert async_to_sync(total)(1) == 11
        transaction.set_rollback(True)
    assert async_to_sync(total)(1) == 10 and is_hit(async_to_sync(total), 1)
    assert "another connection" in refusal(async_to_sync(total), 1, "replica")


async def test_canceled_function_ends_its_transaction():
    started = asyncio.Event()

    @cached
    async def wait():
        await Item.objects.acount()
        started.set()
        await asyncio.Future()

    call = asyncio.create_task(wait())
    await started.wait()
    call.cancel()
    with pytest.raises(asyncio.CancelledError):
        await call
    await Item.objects.aupdate(price=5)
    assert await sync_to_async(committed)() == ([5],)
    await sync_to_async(connections.close_all)()


def test_blocking_function_can_build_a_query_in_a_coroutine(book):
    async def fetch():
        assert await cached(lambda: Book.objects.all())().aget() == book
        assert await cached(lambda: Book.objects.aget())() == book

    async_to_sync(fetch)()


# -- keys


@cached
def describe(*args, **kwargs):
    return prices(), repr((args, kwargs))


def test_arguments_select_the_result():
    for value in 1, 1.0, True, "1", [1], {1}, {"a": 1}, SimpleNamespace(a=1), Item, Item.objects:
        assert describe(value) == ([10], repr(((value,), {})))
    assert describe(a=1) != describe(a=2)
    describe({0, 8}, "ab", "ab")
    assert is_hit(describe, {8, 0}, "ab", "".join("ab"))


def test_argument_without_a_value_is_passed_unchanged():
    cycle, lazy = [], Item.objects.all()
    cycle.append(cycle)
    identify = cached(lambda x: (prices(), id(x)))
    for value in lazy, HttpRequest(), object(), lambda: 1, (x for x in "a"), cycle:
        assert identify(value) == ([10], id(value))
        assert "arguments" in refusal(identify, value)
    assert lazy._result_cache is None


def test_state_of_an_instance_selects_the_result(book):
    assert book.rank() == 0 and is_hit(Book.objects.get().rank)
    assert [is_hit(Item.rank, SimpleLazyObject(Book.objects.get)) for _ in range(2)][1]
    book.price = 11
    assert book.rank() == 1
    assert [Item(price=x).rank() for x in (5, 20)] == [0, 1]
    note = cached(lambda x: (prices(), x.note)[1])
    assert [note(Item.objects.annotate(note=models.Value(x)).get()) for x in "ab"] == ["a", "b"]
    Item.objects.create(price=1)
    Book.objects.all().delete()
    assert book.rank() == 1 and is_hit(book.rank)


def test_deferred_field_is_a_dependency():
    price = cached(lambda x: x.price)
    for expected in 10, 11:
        assert price(Item.objects.defer("price").get()) == expected
        assert is_hit(price, Item.objects.defer("price").get())
        sql(INCREASE)


def test_loaded_relations_select_the_result():
    @cached
    def offers(brand):
        return Product.sellers.through.objects.count() + sum(x.price for x in brand.books.all())

    brands = Brand.objects.filter(pk=-2).prefetch_related("books")
    earlier = brands.get()
    assert offers(earlier) == 10 and is_hit(offers, brands.get())
    sql(INCREASE)
    assert (offers(brands.get()), offers(earlier)) == (11, 10)
    first, second = Item(1), Item(2)
    assert describe(first, second, first) != describe(first, second, second)


def test_functions_of_one_name_have_own_results():
    def times(factor):
        return cached(lambda: prices() * (factor() if callable(factor) else factor))

    assert [len(times(x)()) for x in (1, 2, lambda: 3, lambda: 4)] == [1, 2, 3, 4]
    assert is_hit(times(2))
    assert cached(lambda: prices() * 1)() != cached(lambda: prices() * 2)()


def test_decorators_and_parameter_names_select_the_result():
    def times(factor, function):
        return cached(functools.wraps(function)(lambda: function() * factor))

    assert [len(times(x, prices.__wrapped__)()) for x in (2, 3)] == [2, 3]
    assert is_hit(times(2, prices.__wrapped__))
    first, second = cached(lambda a, b: prices() * a), cached(lambda b, a: prices() * b)
    assert first(a=1, b=2) != second(a=1, b=2)


def test_defaults_and_inner_code_select_the_result():
    def decorate(function):
        return cached(functools.wraps(function)(lambda: [*function()]))

    for x in 1, 2:
        assert cached(lambda n=x: prices() * n)() == [10] * x
        assert cached(lambda *, n=x: prices() * n)() == [10] * x
    assert cached(lambda: len(prices()))() != cached(lambda: sum(prices()))()
    first, second = map(decorate, [lambda: prices() * 1, lambda: prices() * 2])
    assert first() != second()


def test_fields_of_captured_instance_select_the_result():
    def price(item):
        return cached(lambda: item.price + Product.sellers.through.objects.count())()

    assert price(Item.objects.get()) == 10
    sql(INCREASE)
    assert price(Item.objects.get()) == 11


def test_releases_and_locales_have_own_results():
    releases = using_cache("next release"), using_cache("other site")
    unversioned = using_cache("unversioned 1"), using_cache("unversioned 2")
    for context in *releases, *unversioned, translation.override("de"), timezone.override("UTC"):
        with context:
            assert not is_hit(prices) and is_hit(prices)
    with (
        mock.patch.object(Brand._meta, "object_name", "Maker"),
        mock.patch.object(reads, "_schema", reads._schema.__wrapped__),
    ):
        assert not is_hit(prices)


def test_releases_invalidate_each_others_explicit_keys():
    def brands():
        return read("brands", Brand.objects.count, tags=["all"])

    for count, key, alias in (2, "brands", "next release"), (3, "all", "other site"):
        assert brands() == count and is_hit(brands)
        with using_cache(alias), transaction.atomic():
            assert not is_hit(brands)
            Brand.objects.create()
            invalidate(key)
    assert brands() == 4


def test_failed_invalidation_prevents_the_commit():
    with transaction.atomic():
        sql(INCREASE)
        with connection.execute_wrapper(mock.Mock(side_effect=PermissionError)):
            assert outcome(invalidate, "key") is PermissionError
    assert prices() == [10]


# -- tenants


def test_databases_have_own_results(book):
    assert read("count", Item.objects.count) == 1
    assert read("count", Item.objects.using("tenant").count, using="tenant") == 0
    Item.objects.using("tenant").create(pk=book.pk, price=7)
    price = cached(lambda x: x.price)
    assert [price(Item.objects.using(x).only("pk").get()) for x in ("default", "tenant")] == [10, 7]
    alias = "default"
    routed = cached(prices.__wrapped__, using=lambda: alias)
    with override_settings(DATABASE_ROUTERS=[SimpleNamespace(db_for_read=lambda *_: alias)]):
        assert prices() == routed() == [10]
        alias = "tenant"
        assert prices() == routed() == [7] and is_hit(routed)
    router = SimpleNamespace(db_for_read=lambda model: alias if model is Brand else None)
    with override_settings(DATABASE_ROUTERS=[router]):
        for alias in "default", "tenant":
            assert read("brands", Brand.objects.exists) == (alias == "default")


def test_startup_options_select_the_result():
    @cached
    def tenant():
        return sql("SELECT current_setting('app.tenant') FROM shop_item")[0]

    for name in "ab":
        with mock.patch.dict(connection.settings_dict["OPTIONS"], options=f"-c app.tenant={name}"):
            assert in_other_thread(tenant) == name


def setting(**values):
    """Select a tenant just before each query."""

    def wrapper(execute, statement, params, many, context):
        for name, value in values.items():
            execute(f"SET {name} = {value}", None, False, context)
        return execute(statement, params, many, context)

    return connection.execute_wrapper(wrapper)


def test_schemas_have_own_results():
    sql("CREATE SCHEMA a; CREATE TABLE a.shop_item AS SELECT 7 AS price")
    with setting(search_path="a"):
        call_command("raftcache", "install")
    for schema, price in [("a", 7), ("public", 10)] * 2:
        with setting(search_path=schema):
            assert prices() == [price] and is_hit(prices)
    sql("RESET search_path; DROP SCHEMA a CASCADE")


def test_row_level_security_needs_named_settings():
    Item.objects.create(price=7)
    sql("""GRANT SELECT ON shop_item TO pg_monitor; ALTER TABLE shop_item ENABLE ROW LEVEL SECURITY;
        CREATE POLICY own ON shop_item USING (price = current_setting('app.price')::int)""")
    for names in None, [], ["app.price"]:
        for price in 7, 10:
            tenant = setting(role="pg_monitor", **{"app.price": price})
            with override_settings(RAFTCACHE_SESSION_SETTINGS=names), tenant:
                assert prices() == [price]
                assert is_hit(prices) if names else "row-level security" in refusal(prices)
    sql("RESET ROLE; ALTER POLICY own ON shop_item USING (true)")
    assert prices() == [7, 10] and "row-level security" in refusal(prices)
    sql("ALTER TABLE shop_item DISABLE ROW LEVEL SECURITY")


# -- migrations and checks


class Migration(migrations.Migration):
    pass


@pytest.fixture
def migrate(tmp_path, monkeypatch):
    """Return a function that runs ``manage.py migrate`` with one migration."""
    (package := tmp_path / tmp_path.name).mkdir()
    (package / "__init__.py").touch()
    (package / "first.py").write_text(f"from {__name__} import Migration")
    monkeypatch.syspath_prepend(tmp_path)

    @override_settings(MIGRATION_MODULES={"shop": package.name})
    def migrate(*operations, atomic=True, target="first"):
        Migration.operations, Migration.atomic = operations, atomic
        call_command("migrate", "shop", target, verbosity=0)

    yield migrate
    sql("DELETE FROM django_migrations")


def define_fee(amount):
    """Return DDL that changes a result, but no table."""
    return f"CREATE OR REPLACE FUNCTION fee() RETURNS int LANGUAGE sql AS 'SELECT {amount}'"


@cached
def fee():
    return sql("SELECT fee() FROM shop_item")[0]


@pytest.mark.parametrize("atomic", [True, False])
def test_migration_invalidates_with_each_commit(migrate, atomic):
    seen = []

    def look(*_):
        seen.append((fee(), in_other_thread(fee)))

    sql(define_fee(1))
    assert fee() == 1
    migrate(migrations.RunSQL(define_fee(2)), migrations.RunPython(look), atomic=atomic)
    assert fee() == 2 and is_hit(fee)
    backward = migrations.RunPython(look, look), migrations.RunSQL("", define_fee(1))
    migrate(*backward, atomic=atomic, target="zero")
    assert fee() == 1 and is_hit(fee)
    assert seen == ([(2, 1), (1, 2)] if atomic else [(2, 2), (1, 1)])


@pytest.mark.parametrize(("atomic", "expected"), [(True, 1), (False, 2)])
def test_failed_migration_prevents_hits_until_the_next(migrate, atomic, expected):
    sql(define_fee(1))
    assert fee() == 1
    with pytest.raises(DataError):
        migrate(migrations.RunSQL([define_fee(2), FAIL]), atomic=atomic)
    assert fee() == expected and "migration" in refusal(fee) and problems() == ["W005"]
    migrate(target="zero")
    assert fee() == expected and is_hit(fee)


def test_migrate_lists_table_with_deferred_checks():
    sql("DROP TRIGGER raftcache ON shop_book")
    with transaction.atomic():  # as when a request creates a tenant
        Book.objects.update(publisher=-1)
        call_command("migrate", verbosity=0)
    assert problems() == []


def test_migrate_without_changes_keeps_the_results():
    call_command("migrate", verbosity=0)
    assert is_hit(prices)


def test_triggers_follow_the_list():
    with override_settings(RAFTCACHE_MODELS=["shop"]):
        assert problems() == ["W002"]
        call_command("migrate", verbosity=0)
        assert problems() == []
    call_command("migrate", verbosity=0)
    sql("ALTER TABLE shop_item DISABLE TRIGGER raftcache")
    assert problems() == ["W002", "W003"]
    call_command("raftcache", "install")
    assert problems() == [] and prices() == [10]
    call_command("raftcache", "remove")
    with transaction.atomic():
        sql(INCREASE)
        assert prices() == [11] and "run install" in refusal(prices)
    call_command("raftcache", "install")
    assert prices() == [11] and is_hit(prices)


@pytest.mark.parametrize("kind", ["VIEW", "MATERIALIZED VIEW", "UNLOGGED TABLE"])
@override_settings(RAFTCACHE_MODELS=["shop.Offer", "shop.Report"])
def test_relation_without_a_trigger_can_be_listed(kind):
    sql(f"CREATE {kind} shop_report AS SELECT id FROM shop_item")
    call_command("migrate", verbosity=0)
    call_command("raftcache", "install")
    count = cached(lambda: Report.objects.count())
    assert count() == 1
    assert (is_hit(count), problems()) == ((True, []) if kind == "VIEW" else (False, ["W004"]))
    sql(f"DROP {kind.removeprefix('UNLOGGED')} shop_report")


def test_invalid_settings_are_reported_and_prevent_hits():
    for invalid in [
        {"RAFTCACHE_MODELS": "shop"},
        {"RAFTCACHE_MODELS": ["shop.Missing"]},
        {"RAFTCACHE_MODELS": [Item]},
        {"RAFTCACHE_SESSION_SETTINGS": "app.tenant"},
    ]:
        with override_settings(**invalid):
            assert problems() == ["E001"]
            assert prices() == [10] and "configuration" in refusal(prices)
    with override_settings(INSTALLED_APPS=settings.INSTALLED_APPS[1:]):
        assert prices() == [10] and "INSTALLED_APPS" in refusal(prices)
    with override_settings():
        del settings.RAFTCACHE_MODELS
        assert problems() == ["W001"]


@override_settings(RAFTCACHE_STRICT=True)
def test_settings_disable_the_cache():
    for context in override_settings(RAFTCACHE_READS=False), using_cache("disabled"):
        with context:
            assert prices() == [10] and not is_hit(prices)


def test_stats_name_the_causes_of_misses(caplog):
    @cached
    def count(model):
        return model.objects.count()

    for _ in range(3):
        assert [*map(count, [Item, Item, Brand])] == [1, 1, 2]
        sql(INCREASE)
    reasons = {"no stored result": 1, "changed: shop_item": 2, "unlisted tables: shop_brand": 3}
    assert stats()[f"{__name__}.{count.__qualname__}"][:3] == (3, 6, reasons)
    assert caplog.text.count("result not stored") == caplog.text.count("shop_brand") == 1


def test_wrong_use_of_the_interface_is_rejected():
    with pytest.raises(TypeError, match="not list"), transaction.atomic():
        invalidate(["key"])
    with pytest.raises(TypeError, match="single tag"):
        read("key", int, tags="tag")
    with pytest.raises(TypeError, match="by keyword"):
        cached(60)
    with pytest.raises(CommandError, match="not a PostgreSQL"):
        call_command("raftcache", "install", database="sqlite")
