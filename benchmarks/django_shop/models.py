from django.db import models


class Product(models.Model):
    category = models.IntegerField(db_index=True)
    price = models.IntegerField()
