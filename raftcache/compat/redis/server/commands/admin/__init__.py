"""Commands that inspect or configure the node and the cluster.

- ``info``: ``INFO`` and related server commands.
- ``acl``, ``cluster``, ``command``, ``config``, ``memory``, ``monitor``, ``sentinel``, ``slowlog``:
  the Redis commands of the same names.
- ``pause``: ``CLIENT PAUSE``.
- ``unsupported``: error replies for Redis commands that raftcache does not implement.
"""
