"""A cache in front of PostgreSQL that never returns stale or uncommitted data.

- ``cache``: the protocol, ``PostgresCache`` and ``AsyncPostgresCache``.
- ``connections``: adapters for psycopg and SQLAlchemy, which are never imported.
- ``django``: the same for Django's models and connections.
"""

from raftcache.postgres.cache import AsyncPostgresCache, InvalidationFailed, PostgresCache

__all__ = ["AsyncPostgresCache", "InvalidationFailed", "PostgresCache"]
