"""``manage.py raftcache``: ``python -m raftcache.postgres`` with Django's settings."""

from typing import Any

from django.conf import settings
from django.core.management import BaseCommand, CommandError
from django.db import DEFAULT_DB_ALIAS, DatabaseError, connections, transaction

from raftcache.client import Error
from raftcache.postgres.__main__ import LOCK_TIMEOUT_S
from raftcache.postgres.django.connections import Django, protocol
from raftcache.postgres.django.models import listed_tables


class Command(BaseCommand):  # type: ignore[misc]
    help = (
        "install: make the triggers match RAFTCACHE_MODELS. remove: drop them all."
        " suspend: stop caching, and let any program write. resume: end a suspension."
    )

    def add_arguments(self, parser: Any) -> None:
        parser.add_argument("action", choices=["install", "remove", "suspend", "resume"])
        parser.add_argument("--database", default=DEFAULT_DB_ALIAS, choices=[*connections])
        parser.add_argument(
            "--without-cache",
            action="store_true",
            help="Suspend during an outage, after all processes have RAFTCACHE_READS = False.",
        )

    def handle(self, *, action: str, database: str, without_cache: bool, **_: Any) -> None:
        if without_cache and action != "suspend":
            raise CommandError("--without-cache applies only to suspend.")
        if without_cache and getattr(settings, "RAFTCACHE_READS", True):
            raise CommandError(
                "Cannot suspend without the cache, because readers could return old results. First"
                " set RAFTCACHE_READS = False, and restart all processes."
            )
        connection, cache = connections[database], protocol()
        try:
            db = Django(connection)
            with transaction.atomic(database), connection.cursor() as cursor:
                cursor.execute("SET TRANSACTION ISOLATION LEVEL READ COMMITTED")
                cursor.execute(f"SET LOCAL lock_timeout = '{LOCK_TIMEOUT_S}s'")
                if action == "install":
                    found, tables = cache.installation(db), listed_tables(connection)
                    cache.install(db, *sorted(tables))
                    if found and (surplus := found.tables.keys() - tables):
                        cache.remove(db, *sorted(surplus))
                elif without_cache:
                    cache.suspend(db, without_cache=True)
                else:
                    getattr(cache, action)(db)
        except (Error, DatabaseError, TypeError) as error:
            raise CommandError(f"Cannot {action}, so nothing was changed: {error}") from error
