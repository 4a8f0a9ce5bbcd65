"""``manage.py raftcache``: ``python -m raftcache.postgres`` with Django's settings."""

from typing import Any

from django.core.management import BaseCommand, CommandError
from django.db import DEFAULT_DB_ALIAS, DatabaseError, connections

from raftcache.postgres import schema
from raftcache.postgres.django import models
from raftcache.postgres.django.connections import Django


class Command(BaseCommand):  # type: ignore[misc]
    help = (
        "install: make the triggers match RAFTCACHE_MODELS, and invalidate all results."
        " remove: drop the triggers and the schema raftcache."
    )

    def add_arguments(self, parser: Any) -> None:
        parser.add_argument("action", choices=["install", "remove"])
        parser.add_argument("--database", default=DEFAULT_DB_ALIAS, choices=[*connections])

    def handle(self, *, action: str, database: str, **_: Any) -> None:
        db = Django(connections[database])
        if db.vendor != "postgresql":
            raise CommandError(f"Cannot {action}, because {database} is not a PostgreSQL database.")
        try:
            if action == "remove":
                schema.remove(db)
                return
            models.install(db)
            if surplus := models.surplus_tables(db):
                schema.remove(db, *surplus)
        except DatabaseError as error:
            raise CommandError(f"Cannot {action}. It is safe to repeat: {error}") from error
