"""Fuzz target that compares glob matching with a naive implementation of Redis's rules.

The first zero byte of the input separates the pattern from the key.
"""

from raftcache.cache.keyspace.glob import Glob


def run(data: bytes) -> None:
    pattern, _, key = data.partition(b"\0")
    assert Glob(pattern).matches(key) is reference_match(pattern, key)


def reference_match(pattern: bytes, key: bytes) -> bool:
    """Match by tracking the set of key offsets that are reachable after each pattern item."""
    ends = {0}
    offset = 0
    while offset < len(pattern):
        char = pattern[offset]
        offset += 1
        if char == ord("*"):
            ends = set(range(min(ends, default=len(key) + 1), len(key) + 1))
            continue
        accepted = {char}
        negated = False
        if char == ord("?"):
            accepted = set()
            negated = True
        elif char == ord("\\") and offset < len(pattern):
            accepted = {pattern[offset]}
            offset += 1
        elif char == ord("["):
            negated = pattern[offset : offset + 1] == b"^"
            accepted, offset = parse_class(pattern, offset + negated)
        ends = {end + 1 for end in ends if end < len(key) and (key[end] in accepted) is not negated}
    return len(key) in ends


def parse_class(pattern: bytes, offset: int) -> tuple[set[int], int]:
    """Parse a character class starting after ``[`` or ``[^``. Return its members and end offset."""
    found: set[int] = set()
    while offset < len(pattern):
        match list(pattern[offset : offset + 3]):
            case [93, *_]:  # ]
                break
            case [92, char, *_]:  # backslash
                found.add(char)
                offset += 2
            case [low, 45, high]:  # range, in either direction
                found.update(range(min(low, high), max(low, high) + 1))
                offset += 3
            case [char, *_]:
                found.add(char)
                offset += 1
    return found, offset + 1
