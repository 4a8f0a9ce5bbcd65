"""Models of which only the proxy ``Offer`` is named in ``RAFTCACHE_MODELS``."""

from django.db import models

from raftcache.postgres.django import cached


class Brand(models.Model):
    pass


class Item(models.Model):
    price = models.IntegerField(default=10)
    objects = models.QuerySet.as_manager()

    @cached
    def rank(self):
        return Item.objects.filter(price__lt=self.price).count()


class Product(Item):
    brand = models.ForeignKey(Brand, models.SET_NULL, null=True)
    sellers = models.ManyToManyField(Brand, related_name="stock")


class Offer(Product):
    class Meta:
        proxy = True


class Book(Product):
    publisher = models.ForeignKey(Brand, models.CASCADE, related_name="books")


class Report(models.Model):
    """Each test creates the kind of relation that it needs."""

    class Meta:
        managed = False


@cached
def prices():
    return [*Item.objects.order_by("price").values_list("price", flat=True)]


@cached
def catalog():
    related = "product__brand", "product__sellers", "product__book__publisher"
    return Item.objects.order_by("pk", *related).values_list("pk", "price", *related)
