"""The demo and load test of ``raftcache.postgres`` (``make demo-database``).

- ``programs``: finds or downloads PostgreSQL.
- ``postgres``: runs a temporary PostgreSQL server.
"""
