"""Sorted set commands (https://redis.io/docs/latest/commands/?group=sorted-set).

- ``sorted_set``: the value type and the encoding of scores.
- ``members``: commands that add, remove, look up, pop, sample or scan members.
- ``ranges``: commands on ranges by rank, score or lexicographical order.
- ``combinations``: unions, intersections and differences.
"""

from raftcache.compat.redis.commands.sorted_sets import combinations, members, ranges
from raftcache.compat.redis.commands.sorted_sets.sorted_set import SortedSet

__all__ = ["SortedSet", "combinations", "members", "ranges"]
