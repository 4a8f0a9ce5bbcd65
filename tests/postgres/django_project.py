"""Tests of ``raftcache.postgres.django``. ``test_applications`` runs them in their own process."""

import os
import sys
from concurrent.futures import ThreadPoolExecutor
from types import ModuleType
from urllib.parse import urlsplit

import django
import pytest
from asgiref.sync import async_to_sync
from django.conf import settings
from django.core import serializers
from django.core.cache import cache
from django.core.exceptions import ImproperlyConfigured
from django.db import IntegrityError, connection, connections, models, transaction

from raftcache import InvalidRequest
from raftcache.postgres import InvalidationFailed
from tests.support.docs.pages import blocks

URL = urlsplit(os.environ["DATABASE_URL"])
POSTGRES = {
    "ENGINE": "django.db.backends.postgresql",
    "HOST": URL.hostname,
    "PORT": URL.port,
    "NAME": URL.path[1:],
    "USER": URL.username,
    "PASSWORD": URL.password,
}
CACHE = {"BACKEND": "raftcache.django.Cache", "LOCATION": os.environ["CACHE_URL"]}
settings.configure(
    INSTALLED_APPS=["tests.postgres"],
    DATABASES={
        "default": POSTGRES,
        "replica": POSTGRES,
        "sqlite": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"},
    },
    CACHES={
        "default": CACHE,
        "next release": CACHE | {"VERSION": 2},
        "down": CACHE | {"LOCATION": "http://127.0.0.1:1"},
        "local": {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"},
    },
)
django.setup()

from raftcache.postgres.django import CachedModel, invalidate, read  # noqa: E402

guide = sys.modules["tests.postgres.guide"] = ModuleType("tests.postgres.guide")
for block in blocks("docs/develop/database.md", "python"):
    if block.heading == "Django":
        exec(block.text, vars(guide))
Product = guide.Product


class Book(Product):
    pages = models.IntegerField(default=1)

    def cache_keys(self):
        return ["books"]


class Offer(Product):
    class Meta:
        proxy = True

    def cache_keys(self):
        return ["offers"]


class Review(CachedModel):
    product = models.ForeignKey(Product, models.CASCADE)

    def cache_keys(self):
        yield "reviews"


@pytest.fixture(scope="module", autouse=True)
def tables():
    with connection.schema_editor() as editor:
        for model in Product, Book, Review:
            editor.create_model(model)


@pytest.fixture(autouse=True)
def product():
    """Return the only product, whose price of 10 is cached."""
    Product.objects.all().delete()
    cache.clear()
    product = Book.objects.create(category="tea", price=10).product_ptr
    assert prices() == [10]
    assert read("cheapest:tea", pytest.fail, tags=["category:tea", "all-products"]) == [product]
    return product


def prices(category="tea"):
    return [each.price for each in guide.get_cheapest(category)]


def in_other_thread(function):
    with ThreadPoolExecutor(1) as pool:
        result = pool.submit(function)
        pool.submit(connections.close_all)
    return result.result()


def set_price(product, price=5, **options):
    product.price = price
    product.save(**options)


def load_fixture(product):
    product.price = 5
    with transaction.atomic():
        next(serializers.deserialize("json", serializers.serialize("json", [product]))).save()


CHANGES = {
    "save": (set_price, [5]),
    "expression": (lambda x: set_price(x, models.F("price") - 5, update_fields=["price"]), [5]),
    "deferred": (lambda _: set_price(Product.objects.only("price").get()), [5]),
    "proxy": (lambda _: set_price(Offer.objects.get()), [5]),
    "child": (lambda _: set_price(Book.objects.get()), [5]),
    "child by ID": (lambda x: Book(id=x.pk, category="coffee", price=5).save(), []),
    "fixture": (load_fixture, [5]),
    "create": (lambda _: Product.objects.create(category="tea", price=5), [5, 10]),
    "asave": (lambda _: async_to_sync(Product(category="tea", price=5).asave)(), [5, 10]),
    "move": (lambda x: Product(x.pk, "coffee", 5).save(), []),
    "delete": (lambda x: Product(x.pk).delete(), []),
    "queryset": (lambda _: Offer.objects.all().delete(), []),
    "update": (lambda _: guide.double_prices(), [20]),
}


@pytest.mark.parametrize(("change", "expected"), CHANGES.values(), ids=CHANGES)
def test_change_invalidates(product, change, expected):
    change(product)
    assert prices() == expected


def test_outdated_instance_invalidates_stored_keys(product):
    Product(product.pk, "coffee", 10).save()
    assert prices("coffee") == [10]
    set_price(product, update_fields=["price"])
    assert prices("coffee") == [5]


@pytest.mark.parametrize("change", [set_price, Product.delete])
@pytest.mark.parametrize("key", ["books", "offers"])
def test_parent_invalidates_keys_of_subclasses(product, change, key):
    read(key, lambda: "old")
    change(product)
    assert read(key, lambda: "new") == "new"


def test_new_child_invalidates_old_keys_of_parent():
    parent = Product.objects.create(category="coffee", price=1)
    assert prices("coffee") == [1]
    Book(product_ptr=parent, category="tea", price=1).save()
    assert prices("coffee") == []


def test_test_database_has_own_keys(monkeypatch):
    read("key", lambda: "production")
    monkeypatch.setitem(connection.settings_dict, "NAME", "test_shop")
    assert read("key", lambda: "test") == "test"


def test_cascade_invalidates(product):
    Review.objects.create(product=product)
    assert read("reviews", Review.objects.count) == 1
    product.delete()
    assert read("reviews", Review.objects.count) == 0


@pytest.mark.parametrize("rollback", [False, True])
def test_reads_during_transaction_are_not_stored(product, rollback):
    with transaction.atomic():
        set_price(product)
        assert guide.get_product(product.pk).price == 5
        assert in_other_thread(lambda: guide.get_product(product.pk)).price == 10
        transaction.set_rollback(rollback)
    assert guide.get_product(product.pk).price == (10 if rollback else 5)


def test_rows_created_by_load_are_not_stored():
    def load():
        Product.objects.bulk_create([Product(category="tea", price=5)])
        return Product.objects.count()

    with transaction.atomic():
        assert read("count", load) == 2
        transaction.set_rollback(True)
    assert read("count", Product.objects.count) == 1


def test_rows_changed_in_pipeline_are_not_stored():
    raw = connection.connection
    update = f"UPDATE {Product._meta.db_table} SET price = 5 RETURNING price"
    with raw.pipeline():
        assert read("price", lambda: raw.execute(update).fetchone()[0]) == 5
        assert in_other_thread(lambda: read("price", lambda: Product.objects.get().price)) == 10


def test_save_over_concurrent_insert_is_rejected():
    def insert(**_):
        in_other_thread(lambda: Product.objects.bulk_create([Product(-1, "tea", 1)]))

    models.signals.pre_save.connect(insert, Product)
    with pytest.raises(IntegrityError, match="concurrently"):
        Product(-1, "coffee", 1).save()
    models.signals.pre_save.disconnect(insert, Product)
    assert Product.objects.get(pk=-1).category == "tea"


def test_releases_invalidate_each_other():
    assert read("key", lambda: "old") == "old"
    with transaction.atomic():
        invalidate("key", cache="next release")
    assert read("key", lambda: "new") == "new"


@pytest.mark.parametrize("change", [set_price, Product.delete])
def test_outage_rolls_back_in_autocommit_mode(product, change):
    product.cache_alias = "down"
    with pytest.raises(InvalidationFailed):
        change(product)
    assert read("product", Product.objects.get, cache="down").price == 10


def test_ignored_failure_rolls_back():
    with transaction.atomic():
        transaction.on_commit(pytest.fail)
        Product.objects.update(price=5)
        with pytest.raises(InvalidationFailed):
            invalidate("all-products", cache="down")
    assert Product.objects.get().price == 10


def test_misuse_is_rejected(product, monkeypatch):
    with pytest.raises(InvalidRequest, match="outside a transaction"), transaction.atomic():
        transaction.on_commit(lambda: invalidate("key"))
    with pytest.raises(InvalidRequest, match="'replica'"):
        read("lazy", lambda: Product.objects.using("replica"))
    with pytest.raises(TypeError, match="sqlite"):
        read("key", int, using="sqlite")
    with pytest.raises(ImproperlyConfigured):
        read("key", int, cache="local")
    with pytest.raises(TypeError, match="not list"), transaction.atomic():
        invalidate(["key"])
    monkeypatch.setattr(Product, "cache_keys", lambda _: "key")
    with pytest.raises(TypeError, match="single key"):
        product.save()
