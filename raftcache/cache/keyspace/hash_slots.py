"""Hash slots as in Redis Cluster, whose clients use them to find the leader for a key.

See "Key distribution model" and "Hash tags" in the Redis Cluster specification.
"""

from binascii import crc_hqx
from collections.abc import Sequence
from typing import Final

from raftcache.cache.databases import name_of
from raftcache.common.hash_tags import SLOTS as SLOTS
from raftcache.common.hash_tags import colocating, hash_tag

_SLOT_MASK: Final = SLOTS - 1
_BRACE: Final = ord("{")  # searching for an int is 5 times faster than for bytes


def slot_of(key: bytes) -> int:
    """Return the CRC16 (XMODEM) of the hash tag modulo 16384, ignoring the database prefix."""
    if key[:1] == b"\0":
        key = name_of(key)
    return crc_hqx(hash_tag(key) if _BRACE in key else key, 0) & _SLOT_MASK


class ColocationRules:
    """The slot mapping defined by the ``colocate_prefixes`` setting."""

    def __init__(self, patterns: Sequence[str] = ()) -> None:
        self.patterns = tuple(pattern.encode() for pattern in patterns)
        self._hashed_part = colocating(patterns)

    def slot_of(self, key: bytes) -> int:
        """Return the slot of ``key``, which may differ from that of a Redis Cluster client."""
        return crc_hqx(self._hashed_part(name_of(key)), 0) & _SLOT_MASK
