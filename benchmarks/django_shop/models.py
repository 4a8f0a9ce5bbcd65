from django.db import models


class Product(models.Model):
    category = models.IntegerField(db_index=True)
    price = models.IntegerField()


class Visit(models.Model):
    """Not cached."""

    count = models.IntegerField()
