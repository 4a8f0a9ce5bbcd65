"""A cache for PostgreSQL queries, whose results are validated by versions in the database.

- ``cache``: ``PostgresCache`` and ``AsyncPostgresCache``.
- ``read``: one hit or miss.
- ``loads``: the observation of the application's function.
- ``outcomes``: statistics, and the reasons of misses.
- ``schema``: the installation of ``schema.sql``, which has the trigger and the versions.
- ``connections``: the interface to a connection.
- ``psycopg``, ``sqlalchemy``, ``django``: the adapters.
- ``__main__``: the operators' command.
"""

from raftcache.postgres.cache import AsyncPostgresCache, PostgresCache
from raftcache.postgres.outcomes import NotCached, QueryStats
from raftcache.postgres.schema import (
    Installation,
    begin_migration,
    install,
    installation,
    invalidate_all,
    remove,
)

__all__ = [
    "AsyncPostgresCache",
    "Installation",
    "NotCached",
    "PostgresCache",
    "QueryStats",
    "begin_migration",
    "install",
    "installation",
    "invalidate_all",
    "remove",
]
