"""Redis glob-style patterns. ``native/storage/glob.c`` matches them in linear time."""

import re
from functools import partial
from typing import Final

from raftcache.native import core

MAX_PATTERN_BYTES: Final = 512
"""Maximum pattern length. The protocol servers reject longer patterns."""
MAX_PREFIX_BYTES: Final = 255
"""Maximum length of the prefix of a listing or a deletion."""

_ALL: Final = frozenset(range(256))
_SPECIAL: Final = re.compile(rb"[*?[\\]")


class Glob:
    """A pattern. ``matches(text)`` returns whether it matches all of ``text``."""

    __slots__ = ("matches",)
    size = 320
    """Memory usage in bytes, excluding the text of the pattern."""

    def __init__(self, pattern: bytes) -> None:
        self.matches = partial(core.glob_matches, pattern)


def literal_prefix(pattern: bytes) -> bytes:
    """Return the bytes before the first special character. Every match starts with them."""
    return _SPECIAL.split(pattern, maxsplit=1)[0]


def ends_with_star(pattern: bytes) -> bool:
    """Return whether ``pattern`` ends with a wildcard ``*``, as opposed to a literal one."""
    segments = _segments(pattern)
    return len(segments) > 1 and not segments[-1]


def as_regex(pattern: bytes) -> bytes:
    """Translate a pattern to a regular expression for ``fullmatch`` with ``re.DOTALL``.

    Atomic groups prevent backtracking, as in ``fnmatch``.
    """
    first, *rest = (b"".join(map(_item_as_regex, items)) for items in _segments(pattern))
    middle = b"".join(b"(?>.*?%b)" % part for part in rest[:-1])
    return first + middle + b".*" + rest[-1] if rest else first


def _item_as_regex(item: frozenset[int]) -> bytes:
    if len(item) in (0, len(_ALL)):
        return b"." if item else b"(?!)"
    negated = len(item) > len(_ALL) // 2
    members = re.escape(bytes(sorted(_ALL - item if negated else item)))
    return members if len(item) == 1 else b"[%b%b]" % (b"^" * negated, members)


def _segments(pattern: bytes) -> list[list[frozenset[int]]]:
    """Split a pattern at its stars into lists of the bytes that match at each position."""
    parts: list[list[frozenset[int]]] = [[]]
    offset = 0
    while offset < len(pattern):
        char = pattern[offset : offset + 1]
        offset += 1
        if char == b"*":
            if parts[-1] or len(parts) == 1:
                parts.append([])
        elif char == b"?":
            parts[-1].append(_ALL)
        elif char == b"[":
            members, offset = _parse_class(pattern, offset)
            parts[-1].append(members)
        else:
            if char == b"\\" and offset < len(pattern):
                char = pattern[offset : offset + 1]
                offset += 1
            parts[-1].append(frozenset(char))
    return parts


def _parse_class(pattern: bytes, offset: int) -> tuple[frozenset[int], int]:
    """Parse a ``[...]`` class that starts at ``offset``, just after the opening bracket.

    Return the bytes that it matches and the offset after it. As in Redis, an unclosed class extends
    to the end of the pattern.
    """
    negated = pattern[offset : offset + 1] == b"^"
    offset += negated
    members: set[int] = set()
    while offset < len(pattern) and pattern[offset : offset + 1] != b"]":
        if pattern[offset : offset + 1] == b"\\" and offset + 1 < len(pattern):
            members.add(pattern[offset + 1])
            offset += 2
        elif offset + 2 < len(pattern) and pattern[offset + 1 : offset + 2] == b"-":
            low, high = sorted((pattern[offset], pattern[offset + 2]))
            members.update(range(low, high + 1))
            offset += 3
        else:
            members.add(pattern[offset])
            offset += 1
    return (_ALL - members if negated else frozenset(members)), offset + 1
