"""The configuration that Django loads for the entry in ``INSTALLED_APPS``."""

from django.apps import AppConfig
from django.core import checks
from django.db import connections
from django.db.backends.signals import connection_created
from django.db.models.signals import post_migrate, pre_migrate

from raftcache.postgres.django import models
from raftcache.postgres.django.connections import attach


class Config(AppConfig):  # type: ignore[misc]
    name, label = "raftcache.postgres.django", "raftcache"

    def ready(self) -> None:
        connection_created.connect(attach)
        for connection in connections.all(initialized_only=True):
            attach(connection)
        pre_migrate.connect(models.before_migrate, sender=self)
        post_migrate.connect(models.after_migrate, sender=self)
        checks.register(models.check, checks.Tags.caches)
