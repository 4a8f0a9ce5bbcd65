"""Tests of the checker that writes do not outrun eviction."""

from jepsen_like.simulation.invariants.memory_bound import largest_write
from raftcache.cache.ops import Atomic, Effects, Set


def test_largest_write_sums_only_the_keys_of_one_command() -> None:
    effects = Effects(0, 0, None, 0)
    costs = {b"a": 20, b"b": 30, b"c": 40}
    a, b, c = (Set(key, b"") for key in costs)
    assert largest_write(effects, costs, [a, b, c]) == 40
    assert largest_write(effects, costs, [Atomic((a, b)), c]) == 50
