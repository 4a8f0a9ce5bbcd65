"""Sorted set commands (https://redis.io/docs/latest/commands/?group=sorted-set).

- ``common``: code that the other modules share.
- ``members``: commands that add, remove, look up, pop, sample or scan members.
- ``ranges``: commands on ranges by rank, score or lexicographical order.
- ``combinations``: unions, intersections and differences.
"""

from raftcache.compat.redis.commands.sorted_sets import combinations, members, ranges

__all__ = ["combinations", "members", "ranges"]
