"""The demo and load test of ``raftcache.postgres`` (``make demo-database``).

- ``workers``: processes that run ``examples/shop.py``, and check every read.
- ``__main__``: injects cache faults, and prints the results.
- ``postgres``: runs a temporary PostgreSQL server.
- ``programs``: finds or downloads PostgreSQL.
"""
