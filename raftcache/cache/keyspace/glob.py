"""Linear-time matching of Redis glob-style patterns, equivalent to Redis's ``stringmatchlen``.

Each segment between two stars is searched for once, starting where the previous segment ended, so
there is no backtracking. A segment with wildcards is matched with the shift-and algorithm
(Baeza-Yates and Gonnet, "A new approach to text searching", 1992). The time per byte of the key is
independent of the pattern, and the longest pattern compiles in milliseconds.

``PythonGlob`` is the reference implementation for ``native/storage/glob.c``.
"""

from __future__ import annotations

import re
from functools import partial
from sys import getsizeof
from typing import TYPE_CHECKING, Final

from cachetools import LRUCache, cached

from raftcache.native import ENABLED, core

MAX_PATTERN_BYTES: Final = 512
"""Maximum pattern length. The protocol servers reject longer patterns."""
MAX_PREFIX_BYTES: Final = 255
"""Maximum length of the prefix of a listing or a deletion."""
MAX_PATTERNS: Final = 64
"""Number of compiled patterns to cache, because every call of a ``SCAN`` repeats its pattern."""

_ALL: Final = frozenset(range(256))
_SPECIAL: Final = re.compile(rb"[*?[\\]")


def matches(pattern: bytes, text: bytes) -> bool:
    """Return whether ``pattern`` matches all of ``text``."""
    return glob(pattern).matches(text)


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


class _Literal:
    """A pattern segment (the text between two ``*``) that contains no wildcards."""

    __slots__ = ("_bytes", "length", "size")

    def __init__(self, items: list[frozenset[int]]) -> None:
        self._bytes = bytes(byte for (byte,) in items)
        self.length = len(items)
        self.size = getsizeof(self) + getsizeof(self._bytes)

    def find(self, text: bytes, start: int, end: int) -> int:
        """Return the offset of the first match within ``text[start:end]``, or -1."""
        return text.find(self._bytes, start, end)


class _Wildcard:
    """A pattern segment that contains ``?`` or ``[...]``, matched with the shift-and algorithm.

    Bit n of the search state is set if the last n + 1 bytes of the text match the first n + 1
    positions of the segment.
    """

    __slots__ = ("_classes", "_masks", "length", "size")

    def __init__(self, items: list[frozenset[int]]) -> None:
        self.length = len(items)
        item_masks: dict[frozenset[int], int] = {}
        for position, item in enumerate(items):
            item_masks[item] = item_masks.get(item, 0) | 1 << position
        byte_masks = [item_masks.pop(_ALL, 0)] * 256
        for item, bits in item_masks.items():
            for byte in item:
                byte_masks[byte] |= bits
        classes = {mask: index for index, mask in enumerate(dict.fromkeys(byte_masks))}
        self._classes = bytes(map(classes.__getitem__, byte_masks))
        """The index in ``_masks`` for each byte value."""
        self._masks = tuple(classes)
        """Bit n of a byte's mask is set if the byte matches position n of the segment."""
        self.size = sum(map(getsizeof, (self, self._classes, self._masks, *self._masks)))

    def find(self, text: bytes, start: int, end: int) -> int:
        state = 0
        match_bit = 1 << (self.length - 1)
        masks = self._masks
        classes = self._classes
        for offset in range(start, end):
            state = (state << 1 | 1) & masks[classes[text[offset]]]
            if state & match_bit:
                return offset + 1 - self.length
        return -1


class PythonGlob:
    """A compiled pattern."""

    __slots__ = ("_first", "_last", "_middle", "size")

    def __init__(self, pattern: bytes) -> None:
        segments: list[_Literal | _Wildcard] = [
            _Literal(items) if all(len(item) == 1 for item in items) else _Wildcard(items)
            for items in _segments(pattern)
        ]
        self._first, *rest = segments
        self._middle = rest[:-1]
        self._last = rest[-1] if rest else None
        self.size = getsizeof(self) + getsizeof(self._middle) + sum(x.size for x in segments)
        """Memory usage in bytes, excluding the text of the pattern."""

    def matches(self, text: bytes) -> bool:
        """Return whether the pattern matches all of ``text``."""
        offset = self._first.length
        last = self._last
        end = len(text) - (0 if last is None else last.length)
        if (
            offset > end
            or (last is None and offset != end)
            or self._first.find(text, 0, offset) != 0
        ):
            return False
        for part in self._middle:
            found = part.find(text, offset, end)
            if found < 0:
                return False
            offset = found + part.length
        return last is None or last.find(text, end, len(text)) == end


class NativeGlob:
    """A pattern that the C extension interprets, with the interface of ``PythonGlob``."""

    __slots__ = ("matches",)
    size = 320

    def __init__(self, pattern: bytes) -> None:
        self.matches = partial(core.glob_matches, pattern)


if TYPE_CHECKING or not ENABLED:
    Glob = PythonGlob
else:
    Glob = NativeGlob

glob: Final = cached(LRUCache[bytes, Glob](MAX_PATTERNS))(Glob)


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
