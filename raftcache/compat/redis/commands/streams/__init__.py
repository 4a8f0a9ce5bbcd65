"""Stream commands (https://redis.io/docs/latest/commands/?group=stream).

- ``ids``: parsing and formatting of entry IDs.
- ``common``: code that the other modules share.
- ``entries``: commands that add, delete and trim entries, and range queries.
- ``reading``: ``XREAD`` and ``XREADGROUP``.
- ``groups``: consumer group management, acknowledgment and claiming.
- ``info``: ``XINFO`` and ``XPENDING``.
"""

from raftcache.compat.redis.commands.streams import entries, groups, info, reading

__all__ = ["entries", "groups", "info", "reading"]
