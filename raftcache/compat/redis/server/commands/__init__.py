"""Handlers of the Redis commands that need a connection, the node or several groups.

All other commands are in ``compat.redis.commands``.

- ``transactions``: ``MULTI``, ``EXEC`` and ``WATCH``.
- ``after_commit``: work that follows the commit of a script or transaction.
- ``pubsub``: Pub/Sub.
- ``tracking``: client-side caching (``CLIENT TRACKING``).
- ``connection``: connection settings and ``CLIENT``.
- ``keyspace``: commands on keys of any type, and cross-group commands.
- ``admin``: commands that inspect or configure the node and the cluster.

The scripting commands are in ``compat.redis.scripting``.
"""
