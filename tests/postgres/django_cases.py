"""Tests of ``raftcache.postgres.django``, for pytest."""

import asyncio
import functools
import io
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from types import SimpleNamespace
from unittest import mock

import django
import pytest
from asgiref.sync import async_to_sync
from django.conf import settings
from django.contrib.sessions.backends import cached_db, db
from django.core import checks, serializers
from django.core.cache import cache
from django.core.exceptions import ImproperlyConfigured
from django.core.management import CommandError, call_command
from django.db import DatabaseError, connection, connections, migrations, models, transaction
from django.db.migrations.executor import MigrationExecutor
from django.db.migrations.state import ProjectState
from django.http import HttpRequest, JsonResponse
from django.test import Client, override_settings
from django.test.utils import CaptureQueriesContext
from django.urls import path
from django.utils import timezone, translation
from django.utils.functional import SimpleLazyObject

from raftcache import InvalidRequest, Unavailable
from raftcache.postgres import InvalidationFailed
from raftcache.postgres.connections import Psycopg
from raftcache.postgres.django import cached, invalidate, read, reads

django.setup()

from tests.support.shop.models import Book, Brand, Item, Offer, Product, catalog, prices  # noqa: E402

INCREASE = "UPDATE shop_item SET price = price + 1"
DOUBLE = "ALTER TABLE shop_item ALTER price TYPE int USING price * 2"


def sql(statement, *args, method="execute"):
    with connection.cursor() as cursor:
        getattr(cursor, method)(statement, *args)


def using_cache(alias):
    return override_settings(RAFTCACHE_ALIAS=alias)


def is_hit(function, *args):
    with CaptureQueriesContext(connection) as queries:
        function(*args)
    return not queries


def in_other_thread(function):
    with ThreadPoolExecutor(1) as pool:
        result = pool.submit(function)
        pool.submit(connections.close_all)
    return result.result()


def problems():
    return [each.id.removeprefix("raftcache.") for each in checks.run_checks(databases=["default"])]


@pytest.fixture(scope="module", autouse=True)
def tables():
    assert problems() == ["W002"]
    for alias in "default", "tenant", "sqlite":
        call_command("migrate", database=alias, run_syncdb=True, verbosity=0)
    sql(f"""CREATE FUNCTION increase() RETURNS void LANGUAGE sql AS '{INCREASE}';
        CREATE PROCEDURE raise() LANGUAGE sql AS '{INCREASE}';
        CREATE FUNCTION rewrite() RETURNS void LANGUAGE sql AS '{DOUBLE}';
        CREATE FUNCTION fire() RETURNS trigger LANGUAGE plpgsql
            AS 'BEGIN {INCREASE}; RETURN NULL; END';
        CREATE TRIGGER fire AFTER UPDATE ON shop_brand EXECUTE FUNCTION fire()""")
    yield
    connections.close_all()
    connection.close_pool()


@pytest.fixture(autouse=True)
def book():
    """Return the only item, whose price of 10 is cached."""
    with transaction.atomic():
        Item.objects.all().delete()
        Brand.objects.all().delete()
        book = Book.objects.create(brand=Brand.objects.create(), publisher=Brand.objects.create())
    assert prices() == [10] and is_hit(prices)
    return book


def copy(_):
    statement = "COPY shop_item (price) FROM STDIN"
    with connection.cursor() as cursor:
        if hasattr(cursor, "copy"):
            with cursor.copy(statement) as stream:
                stream.write("5\n")
        else:
            cursor.copy_expert(statement, io.StringIO("5\n"))
            cursor.copy_from(io.StringIO("5\n"), "shop_item", columns=["price"])


def load_fixture(book):
    fixture = serializers.serialize("json", [Item(book.pk, 5)])
    with mock.patch.object(sys, "stdin", io.StringIO(fixture)):
        call_command("loaddata", "-", format="json", verbosity=0)


def commit_manually(_):
    transaction.set_autocommit(False)
    sql(INCREASE)
    transaction.commit()
    transaction.set_autocommit(True)


CHANGES = {
    "parent": lambda x: Item(x.pk, 5).save(),
    "proxy": lambda _: Offer.objects.update(price=models.F("price") - 1),
    "child": lambda x: Book.objects.update(publisher=x.brand),
    "asave": lambda _: async_to_sync(Product().asave)(),
    "bulk_create": lambda _: Item.objects.bulk_create([Item()]),
    "bulk_update": lambda x: Item.objects.bulk_update([Item(x.pk, 5)], ["price"]),
    "cascade": lambda x: x.publisher.delete(),
    "set null": lambda x: x.brand.delete(),
    "reverse add": lambda x: x.publisher.product_set.add(x),
    "many-to-many": lambda x: x.brand.stock.add(x),
    "raw": lambda _: [*Item.objects.raw(f"WITH x AS ({INCREASE} RETURNING *) TABLE x")],
    "bytes": lambda _: sql(INCREASE.encode()),
    "executemany": lambda _: sql(f"{INCREASE} + %s", iter([[1], [2]]), method="executemany"),
    "function": lambda _: sql("SELECT increase()"),
    "comment": lambda _: sql("/* it's */ (SELECT increase(), '; END')"),
    "call": lambda _: sql("CALL raise()"),
    "do": lambda _: sql(f"DO $$BEGIN {INCREASE}; END$$;"),
    "script": lambda _: sql(f"SELECT 1; {INCREASE}"),
    "callproc": lambda _: sql("increase", method="callproc"),
    "copy": copy,
    "loaddata": load_fixture,
    "flush": lambda _: call_command("flush", interactive=False),
    "manual commit": commit_manually,
    "other alias": lambda _: Item.objects.using("replica").update(price=5),
    "other site": using_cache("other site")(lambda _: sql(INCREASE)),
}


@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
def test_change_invalidates(book, change):
    before = [*catalog()]
    assert is_hit(catalog)
    change(book)
    assert [*catalog()] == [*catalog.__wrapped__()] != before


def test_unlisted_write_is_unchanged_unless_it_has_a_trigger():
    with mock.patch.object(Psycopg, "scalar", None):
        Brand.objects.create()
    for price in 11, 12:
        Brand.objects.update(id=models.F("id"))
        assert prices() == [price]


def test_raw_commit_is_rejected_and_not_repeated():
    with pytest.raises(DatabaseError, match="stale"):
        sql(f"SELECT 1; INSERT INTO shop_brand DEFAULT VALUES; COMMIT; {INCREASE}")
    with pytest.raises(DatabaseError, match="stale"), transaction.atomic():
        sql(f"{INCREASE}; COMMIT")
    assert (Item.objects.get().price, Brand.objects.count()) == (10, 3)


def test_procedure_commits_once():
    procedure = "DO $$BEGIN INSERT INTO shop_brand DEFAULT VALUES; COMMIT; {}; END$$"
    sql(procedure.format("NULL"))
    with pytest.raises(DatabaseError, match="stale"):
        sql(procedure.format(INCREASE))
    assert (Item.objects.get().price, Brand.objects.count()) == (10, 4)


def test_script_keeps_its_transaction_open():
    sql("INSERT INTO shop_brand DEFAULT VALUES; BEGIN")
    sql("ROLLBACK")
    assert Brand.objects.count() == 2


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


def test_hit_opens_no_connection_until_clear():
    connection.close()
    assert prices() == [10] and connection.connection is None
    cache.clear()
    assert not is_hit(prices)


def test_outage_rolls_back_and_drops_callbacks(book):
    with using_cache("down"):
        for name in "parent", "function", "callproc", "copy", "cascade":
            with pytest.raises(InvalidationFailed):
                CHANGES[name](book)
        with pytest.raises(InvalidationFailed), transaction.atomic():
            transaction.on_commit(pytest.fail)
            sql(INCREASE)
        transaction.atomic(Brand.objects.create)()
        with transaction.atomic():
            transaction.on_commit(pytest.fail)
            sql(INCREASE)
            with pytest.raises(InvalidationFailed):
                invalidate("key")
        assert prices() == [10]


def test_other_backend_fails_only_listed_writes():
    with using_cache("local"):
        assert problems() == ["E001"]
        transaction.atomic(Brand.objects.create)()
        with pytest.raises(DatabaseError, match="stale"):
            sql(INCREASE)
        with pytest.raises(ImproperlyConfigured):
            prices()


def migrate(*operations, atomic=True, backward=False):
    migration, executor = migrations.Migration("test", "shop"), MigrationExecutor(connection)
    migration.operations, migration.atomic = operations, atomic
    apply = executor.unapply_migration if backward else executor.apply_migration
    apply(ProjectState(), migration)


@pytest.mark.parametrize("atomic", [True, False])
@pytest.mark.parametrize("statement", [DOUBLE, "SELECT rewrite()"])
def test_migration_invalidates(atomic, statement):
    migrate(migrations.RunSQL(statement), atomic=atomic)
    assert prices() == [20]
    migrate(migrations.RunSQL("", [INCREASE, statement]), atomic=atomic, backward=True)
    assert prices() == [42]


def test_non_atomic_migration_invalidates_with_each_statement():
    def check(*_):
        assert in_other_thread(prices) == [20]

    index = migrations.RunSQL("CREATE INDEX CONCURRENTLY ON shop_item (price)")
    migrate(migrations.RunSQL(DOUBLE), migrations.RunPython(check), index, atomic=False)


@pytest.mark.parametrize(("statement", "atomic"), [("SELECT rewrite()", True), (DOUBLE, False)])
def test_migration_fails_in_outage(statement, atomic):
    migrate()  # creates the table of migrations
    for alias, error in ("down", InvalidationFailed), ("local", ImproperlyConfigured):
        with using_cache(alias), pytest.raises(error):
            migrate(migrations.RunSQL(statement), atomic=atomic)
    assert Item.objects.get().price == 10 and not connection.in_atomic_block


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
    connection.connection.cursor().execute(INCREASE)
    assert prices() == [11]
    call_command("raftcache", "install")
    with override_settings(RAFTCACHE_MODELS="shop"), pytest.raises(ImproperlyConfigured):
        problems()


def test_suspension_permits_writes_in_outage():
    with using_cache("down"):
        for options in [], ["--without-cache"]:
            with pytest.raises(CommandError):
                call_command("raftcache", "suspend", *options)
    with override_settings(RAFTCACHE_READS=False):
        with using_cache("down"):
            call_command("raftcache", "suspend", "--without-cache")
            migrate(migrations.RunSQL([INCREASE, DOUBLE]))
            call_command("migrate", verbosity=0)
        assert prices() == [22] and problems() == ["W004"]
        call_command("raftcache", "resume")
    assert prices() == [22] and is_hit(prices)


@cached
def describe(*args, **kwargs):
    return prices(), repr((args, kwargs))


def test_arguments_select_the_result():
    for value in 1, 1.0, True, "1", [1], {1}, {"a": 1}, SimpleNamespace(a=1), Item, Item.objects:
        assert describe(value) == ([10], repr(((value,), {})))
    assert describe(a=1) != describe(a=2)
    describe({0, 8}, "ab", "ab")
    assert is_hit(describe, {8, 0}, "ab", "".join("ab"))
    for value in Item(), Item.objects.all(), HttpRequest(), lambda: 1:
        with pytest.raises(TypeError, match="key of the arguments"):
            describe([value])


def test_instances_are_fetched_again(book):
    sql(INCREASE)
    book.price = 0
    assert book.total(2) == 22 and is_hit(Book.objects.get().total, 2)
    assert is_hit(Item.total, SimpleLazyObject(lambda: book), 2)
    assert cached(lambda x: x["a"].pop().price)({"a": {book}}) == 11
    assert Item.objects.create(price=1).total(2) == 2


def test_functions_of_one_name_have_own_results():
    def times(factor):
        return cached(lambda: prices() * (factor() if callable(factor) else factor))

    assert [len(times(x)()) for x in (1, 2, lambda: 3, lambda: 4)] == [1, 2, 3, 4]
    assert is_hit(times(2))
    assert cached(lambda: prices() * 1)() != cached(lambda: prices() * 2)()


def test_wrappers_and_parameter_names_select_the_result():
    def times(factor, function):
        return cached(functools.wraps(function)(lambda: function() * factor))

    assert [len(times(x, prices.__wrapped__)()) for x in (2, 3)] == [2, 3]
    assert is_hit(times(2, prices.__wrapped__))
    first, second = cached(lambda a, b: prices() * a), cached(lambda b, a: prices() * b)
    assert first(a=1, b=2) != second(a=1, b=2)


def test_fields_of_captured_instance_select_the_result():
    def price(item):
        return cached(lambda: item.price + Product.sellers.through.objects.count())()

    assert price(Item.objects.get()) == 10
    sql(INCREASE)
    assert price(Item.objects.get()) == 11


def test_empty_input_needs_no_query():
    nothing = cached(lambda: Item.objects.none())
    assert not nothing() and not cached(lambda: Item.objects.in_bulk([]))()
    assert cached(lambda: [Item.objects.filter(pk__in=[]).count()])() == [0]
    outer = cached(lambda: [*nothing(), *prices()])
    assert outer() == [10] and is_hit(outer)


def test_function_may_create_a_row():
    is_new = cached(lambda: Item.objects.get_or_create(price=777)[1])
    assert is_new() and not is_new() and is_hit(is_new)


def test_check_reports_another_cluster():
    sql("UPDATE raftcache.state SET cluster = reverse(cluster)")
    found = problems()
    sql("UPDATE raftcache.state SET cluster = reverse(cluster)")
    assert found == ["W005"]


def test_async_function_is_cached():
    @cached(ttl=600)
    async def total(alias, count):
        return (await Item.objects.using(alias).aget()).price * count

    @async_to_sync
    async def price(alias):
        return min(await asyncio.gather(total(alias, 1), total(alias, 2)))

    assert price("default") == 10 and is_hit(price, "default")
    sql(INCREASE)
    assert price("default") == 11
    with pytest.raises(InvalidRequest, match="another connection"):
        async_to_sync(total)("tenant", 1)


def test_releases_and_locales_have_own_results():
    releases = using_cache("next release"), using_cache("other site")
    for context in *releases, translation.override("de"), timezone.override("UTC"):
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

    for count, key in enumerate(["brands", "all"], start=2):
        assert brands() == count and is_hit(brands)
        with using_cache("next release"), transaction.atomic():
            assert not is_hit(brands)
            Brand.objects.create()
            invalidate(key)
    assert brands() == 4


def test_tenants_have_own_results(book):
    assert read("count", Item.objects.count) == 1
    assert read("count", Item.objects.using("tenant").count, using="tenant") == 0
    assert Item.objects.get().total(1) == 10
    with pytest.raises(InvalidRequest, match="another connection"):
        Item.objects.using("tenant").create(pk=book.pk, price=7).total(1)
    alias = "default"
    router = SimpleNamespace(db_for_read=lambda *_, **hints: alias)
    routed = cached(prices.__wrapped__, using=lambda: alias)
    with override_settings(DATABASE_ROUTERS=[router]):
        assert prices() == routed() == [10]
        alias = "tenant"
        assert routed() == [7]
        with pytest.raises(InvalidRequest, match="another connection"):
            prices()


def test_instance_of_replica_is_fetched_from_primary():
    router = SimpleNamespace(db_for_write=lambda *_, **hints: "default")
    with override_settings(DATABASE_ROUTERS=[router]):
        assert Item.objects.using("replica").get().total(1) == 10


def test_read_in_rolled_back_savepoint_is_not_stored():
    @cached
    def price():
        with suppress(KeyError), transaction.atomic():
            found = Item.objects.get().price
            raise KeyError
        return found + Product.sellers.through.objects.count()

    assert price() == 10
    sql(INCREASE)
    assert price() == 11


def test_catalog_of_postgis_needs_no_trigger():
    sql("CREATE TABLE IF NOT EXISTS spatial_ref_sys ()")
    located = cached(lambda: sql("TABLE spatial_ref_sys") or prices())
    assert located() == [10] and is_hit(located)


def test_misuse_is_rejected(book):
    for message, function in [
        ("no table", lambda: book.price),
        ("shop_brand", lambda: Brand.objects.all()),
        ("another connection", lambda: (prices(), Item.objects.using("sqlite"))),
        ("another connection", lambda: (prices(), connections["tenant"].cursor().callproc("now"))),
    ]:
        with pytest.raises(InvalidRequest, match=message):
            cached(function)()
    with pytest.raises(InvalidRequest, match="outside a transaction"):
        invalidate("key")
    with pytest.raises(TypeError, match="sqlite"):
        read("key", int, using="sqlite")
    with pytest.raises(TypeError, match="not list"), transaction.atomic():
        invalidate(["key"])
    with pytest.raises(TypeError, match="by keyword"):
        cached(60)
    without_hooks = override_settings(INSTALLED_APPS=settings.INSTALLED_APPS[1:])
    with without_hooks, pytest.raises(ImproperlyConfigured, match="INSTALLED_APPS"):
        prices()
