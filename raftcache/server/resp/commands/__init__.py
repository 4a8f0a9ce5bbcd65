"""Handlers of Redis commands.

- ``declared``: adapts the commands that ``cache.commands`` declares. New commands belong there.
- ``strings``, ``bits``, ``bitop``, ``lcs``: string and bitmap commands.
- ``transactions``: ``MULTI``, ``EXEC`` and ``WATCH``.
- ``pubsub``: publish/subscribe. ``tracking``: ``CLIENT TRACKING``.
- ``connection``: connection settings and ``CLIENT``.
- ``keyspace``: commands on keys of any type, and on keys of several groups.
- ``admin``: commands that inspect or configure the node and the cluster.

The script commands are in ``server.resp.scripting``.
"""
