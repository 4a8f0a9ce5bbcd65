"""Log entries of earlier releases have plain writes in a form of their own."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from raftcache.cache.ops import MAX_TTL_MS, LogCommand, Set
from tests.support.cache.strategies import configured, image, keeps, keys, policies, ttls, values

some_ttls = st.one_of(ttls, st.sampled_from([-1, MAX_TTL_MS, MAX_TTL_MS + 1]))


@given(policies, st.sampled_from([0, 1200]), keeps, st.lists(st.tuples(keys, values, some_ttls)))
def test_pairs_mean_the_same_as_operations(
    policy: str, budget: int, keep: tuple[bytes, ...], writes: list[tuple[bytes, bytes, int]]
) -> None:
    earlier, now = (configured(policy, budget, keep=keep) for _ in range(2))
    pairs = tuple(each for key, value, _ in writes for each in (key, value))
    given = earlier.apply(LogCommand(1, (), (), pairs, tuple(ttl_ms for *_, ttl_ms in writes)))
    assert given == now.apply(LogCommand(1, (), tuple(Set(*write) for write in writes)))
    assert image(earlier) == image(now)


def test_an_entry_may_have_both_and_too_few_times_to_live() -> None:
    machine = configured()
    results = machine.apply(
        LogCommand(0, (), (Set(b"k", b"1"),), (b"k", b"2", b"l", b"3", b"odd"), (7,))
    )
    assert [(result.version, result.ttl_ms) for result in results] == [(1, -1), (2, 7), (3, -1)]
    assert machine.read(b"k").value == b"2"
