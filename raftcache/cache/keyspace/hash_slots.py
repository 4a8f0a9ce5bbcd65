"""Hash slots as in Redis Cluster, whose clients use them to find the leader for a key.

See "Key distribution model" and "Hash tags" in the Redis Cluster specification.
"""

from __future__ import annotations

import re
from binascii import crc_hqx
from collections.abc import Sequence
from typing import Final

from raftcache.cache.databases import name_of

SLOTS: Final = 16384
_SLOT_MASK: Final = SLOTS - 1
_BRACE: Final = ord("{")  # searching for an int is 5 times faster than for bytes


def hash_tag(key: bytes) -> bytes:
    """Return the text between the first ``{`` and the next ``}``, or ``key`` if there is none."""
    start = key.find(b"{")
    if start < 0:
        return key
    end = key.find(b"}", start + 1)
    return key[start + 1 : end] if end > start + 1 else key


def slot_of(key: bytes) -> int:
    """Return the CRC16 (XMODEM) of the hash tag modulo 16384, ignoring the database prefix."""
    if key[:1] == b"\0":
        key = name_of(key)
    return crc_hqx(hash_tag(key) if _BRACE in key else key, 0) & _SLOT_MASK


class ColocationRules:
    """The slot mapping defined by the ``colocate_prefixes`` setting.

    If a key has no hash tag and starts with a match of one of ``patterns``, only the matched prefix
    is hashed. The first matching pattern wins. ``*`` matches everything up to the next byte of the
    pattern, or the rest of the key if it ends the pattern.
    """

    def __init__(self, patterns: Sequence[str] = ()) -> None:
        self.patterns = tuple(pattern.encode() for pattern in patterns)
        any_of = b"|".join(map(_to_regex, self.patterns)) or b"(?!)"
        self._match = re.compile(any_of, re.DOTALL).match

    def slot_of(self, key: bytes) -> int:
        """Return the slot of ``key``, which may differ from that of a Redis Cluster client."""
        name = name_of(key)
        found = self._match(name)
        if found is None or len(hash_tag(name)) < len(name):
            return slot_of(key)
        return crc_hqx(found[0], 0) & _SLOT_MASK


def _to_regex(pattern: bytes) -> bytes:
    """Translate a ``colocate_prefixes`` pattern to a regular expression that never backtracks."""
    head, *rest = pattern.split(b"*")
    stars = (b"[^%b]*+%b" % (re.escape(x[:1]), re.escape(x)) if x else b".*" for x in rest)
    return re.escape(head) + b"".join(stars)
