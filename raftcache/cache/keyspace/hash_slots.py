"""Hash slots as in Redis Cluster, whose clients use them to find the leader for a key.

See "Key distribution model" and "Hash tags" in the Redis Cluster specification.
"""

from collections.abc import Sequence

from raftcache.cache.databases import name_of
from raftcache.common import hash_tags
from raftcache.common.hash_tags import SLOTS as SLOTS


def slot_of(key: bytes) -> int:
    """Return the slot of a stored key, which does not depend on its database."""
    return hash_tags.slot_of(name_of(key))


class ColocationRules:
    """The slot mapping defined by the ``colocate_prefixes`` setting."""

    def __init__(self, patterns: Sequence[str] = ()) -> None:
        self.patterns = tuple(pattern.encode() for pattern in patterns)
        self._hashed_part = hash_tags.colocating(patterns)

    def slot_of(self, key: bytes) -> int:
        """Return the slot of ``key``, which may differ from that of a Redis Cluster client."""
        return hash_tags.slot_of(name_of(key), self._hashed_part)
