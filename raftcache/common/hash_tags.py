"""The part of a key that determines its hash slot. The client and the server share this module."""

import re
from collections.abc import Callable, Sequence
from typing import Final

SLOTS: Final = 16384


def hash_tag(key: bytes) -> bytes:
    """Return the text between the first ``{`` and the next ``}``, or ``key`` if there is none."""
    start = key.find(b"{")
    if start < 0:
        return key
    end = key.find(b"}", start + 1)
    return key[start + 1 : end] if end > start + 1 else key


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
