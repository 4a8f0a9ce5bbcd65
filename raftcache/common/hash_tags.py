"""The hash slot of a key name, for the client, the tools and the server.

``native/storage/slots.c`` computes the same slot, because the fast path creates no Python objects,
and the client runs without the extension.
"""

import re
from binascii import crc_hqx
from collections.abc import Callable, Sequence
from typing import Final

SLOTS: Final = 16384
_BRACE: Final = ord("{")  # searching for an int is 5 times faster than for bytes


def hash_tag(key: bytes) -> bytes:
    """Return the text between the first ``{`` and the next ``}``, or ``key`` if there is none."""
    start = key.find(_BRACE)
    if start < 0:
        return key
    end = key.find(b"}", start + 1)
    return key[start + 1 : end] if end > start + 1 else key


def slot_of(name: bytes, hashed_part: Callable[[bytes], bytes] = hash_tag) -> int:
    """Return the CRC16 (XMODEM) of the hashed part of ``name``, modulo ``SLOTS``."""
    return crc_hqx(hashed_part(name), 0) % SLOTS


def colocating(patterns: Sequence[str]) -> Callable[[bytes], bytes]:
    """Return a variant of ``hash_tag`` that follows the ``colocate_prefixes`` setting.

    If a key has no hash tag and starts with a match of one of ``patterns``, only the matched prefix
    is hashed. The first matching pattern wins. ``*`` matches everything up to the next byte of the
    pattern, or the rest of the key if it ends the pattern.
    """
    any_of = b"|".join(_to_regex(pattern.encode()) for pattern in patterns) or b"(?!)"
    match = re.compile(any_of, re.DOTALL).match

    def hashed_part(key: bytes) -> bytes:
        tag = hash_tag(key)
        found = match(key)
        return tag if found is None or len(tag) < len(key) else found[0]

    return hashed_part


def _to_regex(pattern: bytes) -> bytes:
    """Translate a ``colocate_prefixes`` pattern to a regular expression that never backtracks."""
    head, *rest = pattern.split(b"*")
    stars = (b"[^%b]*+%b" % (re.escape(x[:1]), re.escape(x)) if x else b".*" for x in rest)
    return re.escape(head) + b"".join(stars)
