"""Tests of ``BITOP``, CRC-64 and LZF decompression against their definitions."""

from functools import reduce
from operator import and_, or_, xor

from hypothesis import example, given, settings
from hypothesis import strategies as st

from raftcache.native import core
from tests.support.repetitions import EXAMPLES


@settings(deadline=None, max_examples=EXAMPLES)
@given(
    st.sampled_from([b"AND", b"OR", b"XOR", b"NOT"]),
    st.lists(st.binary(max_size=40), min_size=1, max_size=4),
)
def test_bitop_matches_integer_operations(name: bytes, values: list[bytes]) -> None:
    values = values[:1] if name == b"NOT" else values
    size = max(map(len, values))
    numbers = [int.from_bytes(value, "little") for value in values]
    numbers += [256**size - 1] if name == b"NOT" else []
    expected = reduce({b"AND": and_, b"OR": or_}.get(name, xor), numbers)
    assert core.combine(name, values) == expected.to_bytes(size, "little")


def crc64_by_bit(data: bytes) -> int:
    crc = 0
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ 0x95AC9329AC4BC9B5 * (crc & 1)
    return crc


def lzf_expanded(data: bytes) -> bytes | None:
    rest = [*data]
    output = bytearray()
    try:
        while rest:
            count, low = divmod(rest.pop(0), 32)
            if not count:
                output.extend([rest.pop(0) for _ in range(low + 1)])
                continue
            count += rest.pop(0) if count == 7 else 0
            distance = 256 * low + rest.pop(0) + 1
            for _ in range(count + 2):
                output.append(output[-distance])
    except IndexError:
        return None
    return bytes(output)


@settings(deadline=None, max_examples=4 * EXAMPLES)
@given(st.binary(), st.integers(0, 400))
@example(b"\x02abc\xe0\x05\x02\x20\x00", 20)
def test_crc64_and_lzf_match_their_definitions(data: bytes, size: int) -> None:
    assert core.crc64(data) == crc64_by_bit(data)
    assert core.crc64(data[9:], core.crc64(data[:9])) == core.crc64(data)
    expected = lzf_expanded(data)
    for length in size, len(expected or b""):
        fits = expected is not None and len(expected) == length
        assert core.expand(data, length) == (expected if fits else None)
