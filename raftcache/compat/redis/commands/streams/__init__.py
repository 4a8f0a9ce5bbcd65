"""Stream commands (https://redis.io/docs/latest/commands/?group=stream).

- ``ids``: parsing, formatting and packing of entry IDs.
- ``stream``: the storage layout of entries, consumers and pending entries.
- ``entries``: commands that add, delete and trim entries, and range queries.
- ``reading``: ``XREAD`` and ``XREADGROUP``.
- ``groups``: consumer group management, acknowledgment and claiming.
- ``info``: ``XINFO`` and ``XPENDING``.
"""

from raftcache.compat.redis.commands.streams import entries, groups, info, reading
from raftcache.compat.redis.commands.streams.stream import Stream

__all__ = ["Stream", "entries", "groups", "info", "reading"]
