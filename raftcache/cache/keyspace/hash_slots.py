"""The hash slot of a key, as in Redis Cluster, whose clients use it to find a key's leader. Source:
Redis Cluster specification, "Key distribution model" and "Hash tags"."""

from __future__ import annotations

import re
from binascii import crc_hqx
from collections.abc import Sequence
from typing import Final

from raftcache.cache.databases import name_of

SLOTS: Final = 16384
_SLOT_MASK: Final = SLOTS - 1
_BRACE: Final = ord("{")  # searching a byte is five times as quick as a one-byte string


def hash_tag(key: bytes) -> bytes:
    """The part of ``key`` that is hashed: what stands between the first ``{`` and the first ``}``
    after it, or the whole key when there is no such part or it is empty (Redis Cluster
    specification, "Hash tags")."""
    start = key.find(b"{")
    if start < 0:
        return key
    end = key.find(b"}", start + 1)
    return key[start + 1 : end] if end > start + 1 else key


def slot_of(key: bytes) -> int:
    """Slot of ``key``, 0 to 16383: CRC16 (XMODEM) of its hash tag. Its database does not count."""
    if key[:1] == b"\0":
        key = name_of(key)
    return crc_hqx(hash_tag(key) if _BRACE in key else key, 0) & _SLOT_MASK


class Together:
    """The setting ``together``: a key without a hash tag that begins as one of the ``patterns``
    says has the slot of that beginning. The first pattern that fits counts. ``*`` stands for all
    bytes before the next one of the pattern, and at its end for the rest of the key."""

    def __init__(self, patterns: Sequence[str] = ()) -> None:
        self.patterns = tuple(pattern.encode() for pattern in patterns)
        any_of = b"|".join(map(_expression, self.patterns)) or b"(?!)"
        self._match = re.compile(any_of, re.DOTALL).match

    def slot_of(self, key: bytes) -> int:
        """The slot that has ``key``. Clients of Redis Cluster take it for ``slot_of(key)``."""
        name = name_of(key)
        found = self._match(name)
        if found is None or len(hash_tag(name)) < len(name):
            return slot_of(key)
        return crc_hqx(found[0], 0) & _SLOT_MASK


def _expression(pattern: bytes) -> bytes:
    """A pattern as a regular expression that never goes back."""
    head, *rest = pattern.split(b"*")
    stars = (b"[^%b]*+%b" % (re.escape(x[:1]), re.escape(x)) if x else b".*" for x in rest)
    return re.escape(head) + b"".join(stars)
