"""Tests for Django's runner, which creates and clones its own databases."""

from django.test import TestCase, TransactionTestCase

from raftcache import InvalidRequest
from raftcache.postgres.django import cached
from tests.support.shop.models import Brand, Item, prices


class RolledBack(TestCase):
    def test_reads_see_only_own_rows(self):
        assert prices() == []
        with self.assertNumQueries(1):
            Item.objects.create()
        assert prices() == [10]
        self.assertRaises(InvalidRequest, cached(lambda: Brand.objects.count()))

    test_again = test_reads_see_only_own_rows


class Flushed(TransactionTestCase):
    def test_reads_are_cached(self):
        assert prices() == []
        with self.assertNumQueries(1):
            Item.objects.create(price=5)
        assert prices() == [5]
        with self.assertNumQueries(0):
            assert prices() == [5]

    test_again = test_reads_are_cached
