"""The endpoints of the HTTP API.

- ``keys``: one key. ``batch`` with ``operations``: several keys. ``keyspace``: prefixes.
- ``watch``: streams of changes. ``leases``: near caches. ``backups``: backup and restore.
- ``admin`` with ``dashboard``: cluster administration. ``discovery``: the index and ``/docs``.
"""
