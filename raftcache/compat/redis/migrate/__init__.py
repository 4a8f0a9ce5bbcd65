"""Live migration between two servers that use the Redis protocol (docs/operate/migration.md).

- ``session``: one run of ``raftcache import`` or ``export``, with its output and exit status.
- ``mirror``: copies all keys, follows changes, and verifies the result.
- ``changes``: tracks which keys have changed at the source.
- ``values``: the commands that read and write a value of each type.
- ``servers``: pipelines to a server or cluster, with retries.
- ``rdb_file``: starts a Redis server on a ``dump.rdb`` file.

Only ordinary commands are used. Managed services forbid ``SYNC``, ``MONITOR`` and ``CONFIG``, and
older servers and other implementations reject the format of ``DUMP``.
"""
