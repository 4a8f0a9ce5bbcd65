"""Tests that glob patterns follow Redis's semantics and are never slow.

``tests/compat/redis/server`` compares them with a real server.
"""

import pytest

from raftcache.cache.keyspace.glob import MAX_PATTERN_BYTES, Glob
from tests.support.event_loop import cpu_s, normalized_ms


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
def test_glob_matches_like_redis(pattern: bytes, text: bytes, expected: bool) -> None:
    assert Glob(pattern).matches(text) is expected


@pytest.mark.parametrize("part", [b"*?", b"*a", b"?a", b"a", b"[^b]", b"*[a-z]"])
def test_glob_has_no_slow_patterns(part: bytes) -> None:
    """Matching a 1 KB key takes less than a few milliseconds."""
    pattern = (b"*" + part * MAX_PATTERN_BYTES)[: MAX_PATTERN_BYTES - 2] + b"b*"
    compiled = Glob(pattern)
    text = b"a" * 1024
    assert normalized_ms(min(cpu_s(lambda: compiled.matches(text)) for _ in range(5))) < 4
