"""Patterns of keys: they match what a plain reading of Redis's rules says. The pattern stands
before the first zero byte, the key behind it."""

from __future__ import annotations

from raftcache.cache.keyspace.glob import matches


def run(data: bytes) -> None:
    """See above."""
    pattern, _, key = data.partition(b"\0")
    assert matches(pattern, key) is expected(pattern, key)


def expected(pattern: bytes, key: bytes) -> bool:
    """All ways at once: after each item, where in the key it may have ended."""
    ends, at = {0}, 0
    while at < len(pattern):
        char = pattern[at]
        at += 1
        if char == ord("*"):
            ends = set(range(min(ends, default=len(key) + 1), len(key) + 1))
            continue
        wanted, negated = {char}, False
        if char == ord("?"):
            wanted, negated = set(), True
        elif char == ord("\\") and at < len(pattern):
            wanted, at = {pattern[at]}, at + 1
        elif char == ord("["):
            negated = pattern[at : at + 1] == b"^"
            wanted, at = members(pattern, at + negated)
        ends = {end + 1 for end in ends if end < len(key) and (key[end] in wanted) is not negated}
    return len(key) in ends


def members(pattern: bytes, at: int) -> tuple[set[int], int]:
    """The members of a set, from behind ``[`` or ``[^``, and the end of the set."""
    found: set[int] = set()
    while at < len(pattern):
        match list(pattern[at : at + 3]):
            case [93, *_]:  # ]
                break
            case [92, char, *_]:  # a backslash
                found.add(char)
                at += 2
            case [low, 45, high]:  # a range, either way round
                found.update(range(min(low, high), max(low, high) + 1))
                at += 3
            case [char, *_]:
                found.add(char)
                at += 1
    return found, at + 1
