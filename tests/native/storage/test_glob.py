"""Tests of glob matching against regular expressions."""

import itertools
import random
import re
from collections.abc import Callable

from raftcache.cache.keyspace.glob import as_regex
from raftcache.native import core


def regex_matcher(pattern: bytes) -> Callable[[bytes], bool]:
    regex = re.compile(as_regex(pattern), re.DOTALL)
    return lambda text: regex.fullmatch(text) is not None


def test_glob_matches_agrees_with_regex_on_short_patterns() -> None:
    rng = random.Random(1)
    texts = [bytes(x) for size in range(3) for x in itertools.product(b"ab]-\\", repeat=size)]
    for _ in range(1500):
        pattern = bytes(rng.choices(b"ab***?[]^-\\\xff", k=rng.randrange(9)))
        longer = (bytes(rng.choices(b"aab^*\0\xff", k=rng.randrange(3, 9))) for _ in range(20))
        matches = regex_matcher(pattern)
        for text in (*texts, *longer):
            assert core.glob_matches(pattern, text) == matches(text), (pattern, text)
        wrapped = b"*%b*" % pattern  # a long text selects the other search algorithms
        matches = regex_matcher(wrapped)
        for text in rng.sample(texts, 4):
            padded = b"z" * 130 + text
            assert core.glob_matches(wrapped, padded) == matches(padded), (wrapped, text)


def test_glob_matches_agrees_with_regex_across_word_boundaries() -> None:
    rng = random.Random(2)
    outcomes = set()
    items = (b"?", b"[ab]", b"[^c]", b"[a-b]")
    for length in (1, 63, 64, 65, 127, 128, 129, 512, 700):
        for wildcard_share in (0.0, 0.3):
            middle = bytes(rng.choices(b"ab", k=length))
            part = b"".join(
                rng.choice(items) if rng.random() < wildcard_share else b"%c" % x for x in middle
            )
            pattern = b"*%b*" % part
            matches = regex_matcher(pattern)
            for index in (0, length // 2, length - 1, length):
                text = b"abab%bc%bb" % (middle[:index], middle[index + 1 :])
                outcomes.add(matches(text))
                assert core.glob_matches(pattern, text) == matches(text), (pattern, text)
    assert outcomes == {False, True}
