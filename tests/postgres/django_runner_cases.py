"""Tests for Django's runner, which creates and clones its own databases."""

from django.test import SimpleTestCase, TestCase, TransactionTestCase, override_settings

from raftcache.postgres import NotCached
from raftcache.postgres.django import cached
from tests.support.shop.models import Brand, Item, prices


class WithoutDatabase(SimpleTestCase):
    def test_only_the_functions_own_queries_fail(self):
        assert cached(lambda: 1)() == 1
        assert cached(lambda: Item.objects.all())().model is Item
        self.assertRaisesMessage(AssertionError, "not allowed in SimpleTestCase", prices)


@override_settings(RAFTCACHE_STRICT=True)
class RolledBack(TestCase):
    def test_reads_see_only_own_rows(self):
        assert prices() == []
        with self.assertNumQueries(1):
            Item.objects.create()
        with self.assertNumQueries(1):
            assert prices() == [10]
        self.assertRaises(NotCached, cached(lambda: Brand.objects.count()))

    test_again = test_reads_see_only_own_rows


@override_settings(RAFTCACHE_STRICT=True)
class Flushed(TransactionTestCase):
    def test_reads_are_cached(self):
        assert prices() == []
        with self.assertNumQueries(1):
            Item.objects.create(price=5)
        assert prices() == [5]
        with self.assertNumQueries(0):
            assert prices() == [5]

    test_again = test_reads_are_cached
