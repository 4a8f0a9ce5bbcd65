"""Migrates the database, and creates two customers and three products with images."""

from pathlib import Path

import django
from django.apps import apps
from django.core import checks
from django.core.management import call_command
from PIL import Image

django.setup()
call_command("migrate", verbosity=0)
call_command("raftcache", "install")
(warning,) = checks.run_checks(tags=["caches"], databases=["default"])
assert warning.id == "raftcache.W004", warning  # the catalogue has a materialized view
model = apps.get_model
for name in "ann", "bob":
    model("auth.User").objects.create_user(name, f"{name}@example.com", "secret")
kind = model("catalogue.ProductClass").objects.create(name="Tea")
partner = model("partner.Partner").objects.create(name="Importer")
category = model("catalogue.Category").objects.create(name="Tea", path="0001", depth=1)
Path("media").mkdir()
for color in "black", "green", "white":
    product = kind.products.create(title=color)
    product.categories.add(category)
    product.stockrecords.create(partner=partner, partner_sku=color, price=10, num_in_stock=5)
    Image.new("RGB", (8, 8), color).save(f"media/{color}.png")
    product.images.create(original=f"{color}.png")
call_command("update_index", verbosity=0)
