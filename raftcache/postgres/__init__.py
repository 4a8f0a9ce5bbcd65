"""A cache in front of PostgreSQL that never returns stale or uncommitted data.

- ``cache``: the protocol, ``PostgresCache`` and ``AsyncPostgresCache``.
- ``sql``: the trigger, and the protocol's queries.
- ``connections``: the interface to a connection.
- ``psycopg``, ``sqlalchemy``, ``django``: the adapters, which hook statements and commits.
- ``__main__``: the operators' command.
"""

from raftcache.postgres.cache import (
    AsyncPostgresCache,
    Installation,
    InvalidationFailed,
    PostgresCache,
)

__all__ = ["AsyncPostgresCache", "Installation", "InvalidationFailed", "PostgresCache"]
