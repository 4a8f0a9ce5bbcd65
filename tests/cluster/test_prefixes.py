"""The index of patterns and tracked prefixes."""

import random

from raftcache.cluster.prefixes import PrefixIndex


def test_prefix_index_finds_exactly_the_prefixes_of_a_name() -> None:
    rng = random.Random(1)
    index = PrefixIndex[int]()
    present = set[bytes]()
    for _ in range(2000):
        prefix, name = (bytes(rng.choices(b"\0a\xff", k=rng.randrange(6))) for _ in range(2))
        (index.remove if prefix in present else index.add)(prefix, 0)
        present ^= {prefix}
        assert index.prefixes_of(name) == sorted(filter(name.startswith, present), reverse=True)
