"""Differential tests of ``BITOP``, CRC-64 and LZF decompression in C and Python."""

from __future__ import annotations

from hypothesis import example, given, settings
from hypothesis import strategies as st

from raftcache.compat.redis.commands import bitmaps
from raftcache.compat.redis.commands.rdb import payload
from raftcache.native import core
from tests.support.repetitions import EXAMPLES


@settings(deadline=None, max_examples=EXAMPLES)
@given(
    st.sampled_from([b"AND", b"OR", b"XOR", b"NOT"]),
    st.lists(st.binary(max_size=40), min_size=1, max_size=4),
)
def test_bitop_matches_python(name: bytes, values: list[bytes]) -> None:
    values = values[:1] if name == b"NOT" else values
    assert core.combine(name, values) == bitmaps.combine_in_python(name, values)


@settings(deadline=None, max_examples=4 * EXAMPLES)
@given(st.binary(), st.integers(0, 400))
@example(b"\x02abc\xe0\x05\x02\x20\x00", 20)
def test_crc64_and_lzf_match_python(data: bytes, size: int) -> None:
    assert core.crc64(data) == payload.crc64_in_python(data)
    assert core.crc64(data[9:], core.crc64(data[:9])) == core.crc64(data)
    assert core.expand(data, size) == payload.expand_in_python(data, size)
