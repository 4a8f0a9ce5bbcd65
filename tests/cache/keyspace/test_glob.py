"""Patterns mean what they mean to Redis (``tests/server/resp`` asks one), and none of them takes
long."""

from __future__ import annotations

import pytest

from raftcache.cache.keyspace.glob import MAX_PATTERN_BYTES, Glob, matches
from tests.support.event_loop import cpu_s, quiet_ms


@pytest.mark.parametrize(
    ("pattern", "text", "expected"),
    [
        (b"", b"", True),
        (b"*", b"", True),
        (b"a*a", b"a", False),
        (b"a*a", b"aa", True),
        (b"*ab*ba*", b"aba", False),
        (b"*?b", b"ab", True),
        (b"h[^e-z]llo", b"hallo", True),
        (b"h[z-e]llo", b"hallo", False),
        (b"[]a", b"a", False),
        (b"[^]", b"\n", True),
        (b"\\*a\\", b"*a\\", True),
        (b"[ab", b"b", True),
        (b"user:*:[0-9]", b"user:ann:7", True),
    ],
)
def test_patterns(pattern: bytes, text: bytes, expected: bool) -> None:
    assert matches(pattern, text) is expected


@pytest.mark.parametrize("part", [b"*?", b"*a", b"?a", b"a", b"[^b]", b"*[a-z]"])
def test_no_pattern_takes_long(part: bytes) -> None:
    """Milliseconds to prepare, and less than that for a key of 1 KB."""
    pattern = (b"*" + part * MAX_PATTERN_BYTES)[: MAX_PATTERN_BYTES - 2] + b"b*"
    prepared, text = Glob(pattern), b"a" * 1024
    assert quiet_ms(min(cpu_s(lambda: Glob(pattern)) for _ in range(3))) < 40
    assert quiet_ms(min(cpu_s(lambda: prepared.matches(text)) for _ in range(5))) < 4
