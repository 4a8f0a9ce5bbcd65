"""Migrates the database, and creates the home page and an editor."""

import django
from django.apps import apps
from django.core.management import call_command

django.setup()
call_command("makemigrations", "news", verbosity=0)
call_command("migrate", verbosity=0)
model = apps.get_model
model("auth.User").objects.create_superuser("editor", password="secret")
home = model("news.Section")(title="News", slug="news")
model("wagtailcore.Page").get_first_root_node().add_child(instance=home)
site = model("wagtailcore.Site").objects.get()
site.root_page = home
site.save()
