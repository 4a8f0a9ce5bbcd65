"""The endpoints of the HTTP API.

- ``keys``: one key. ``keyspace``: prefixes. ``usage``: their sizes and traffic.
- ``batch`` with ``operations``, and ``multi_get``: several keys.
- ``watch``: streams of changes. ``leases``: near caches. ``backups``: backup and restore.
- ``admin`` with ``dashboard``: cluster administration. ``discovery``: the index and ``/docs``.
"""
