"""Bit ranges in values of any length. ``test_same_as_redis`` compares the replies with Redis."""

from hypothesis import given, settings
from hypothesis import strategies as st

from raftcache.compat.redis.commands.bitmaps import count_bits, find_bit
from raftcache.native import core

fills = st.builds(
    lambda byte, size: byte * size,
    st.sampled_from([b"\0", b"\xff", b"\x10"]),
    st.integers(0, 9000),
)


@settings(deadline=None)
@given(
    st.lists(st.one_of(st.binary(max_size=3), fills), max_size=4),
    st.integers(0, 80_000),
    st.integers(0, 80_000),
)
def test_count_and_find_bits_in_any_range(parts: list[bytes], start: int, stop_at: int) -> None:
    value = b"".join(parts)
    first, stop = sorted((min(start, 8 * len(value)), min(stop_at, 8 * len(value))))
    text = "".join(f"{byte:08b}" for byte in value)
    assert count_bits(value, first, stop) == text.count("1", first, stop)
    begin, end = first // 8, stop // 8
    assert core.count_bits(value, begin, end) == text.count("1", 8 * begin, 8 * end)
    for bit in (0, 1):
        assert find_bit(value, bit, first, stop) == text.find(str(bit), first, stop)
