"""The demo and load test of ``raftcache.postgres`` (``make demo-database``).

- ``shop``: the example application.
- ``workers``: processes that run the application, and check every read.
- ``__main__``: injects cache faults, and prints the results.
- ``postgres``: runs a temporary PostgreSQL server.
- ``programs``: finds or downloads PostgreSQL.
"""
