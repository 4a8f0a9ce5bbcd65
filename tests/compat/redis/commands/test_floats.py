"""Tests that ``INCRBYFLOAT`` arithmetic matches Redis on x86 (long double) exactly, on any
platform.
"""

import contextlib
from decimal import Decimal

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftcache.compat.redis.commands.encodings.floats import FloatError, add_floats
from tests.support.event_loop import cpu_s, normalized_ms

# The number with 64 significant bits that is nearest to 10**4500.
_UNIT = 2 ** ((10**4500).bit_length() - 64)
_1E4500 = (10**4500 + _UNIT // 2) // _UNIT * _UNIT


@pytest.mark.parametrize(
    ("text", "by", "total"),
    [
        # Results from Redis 7.0 on x86-64.
        (b"10.50", b"0.1", b"10.6"),
        (b"5.0e3", b"2.0e2", b"5200"),
        (b"0.1", b"0.2", b"0.3"),
        (b"-1", b"1", b"0"),
        (b"-0", b"0", b"0"),
        (b"1.", b"1", b"2"),
        (b"1e15", b"0.000001", b"1000000000000000"),
        (b"1e17", b"0.5", b"100000000000000000.5"),
        (b"1e4500", b"0", b"%b" % format(Decimal(_1E4500), "f").encode()),
        (b"0" * 5000 + b"7", b"1", b"8"),
        (b"1", b"0x10", b"17"),
        (b"-0X1.8p+3", b"0", b"-12"),
        (b"0", b"0x1p-5", b"0.03125"),
        (b"2.5", b"1e-4900", b"2.5"),
        (b"1", b"1e0000000000000005", b"100001"),
        (b"123456789.123456789", b"9.87654321e-5", b"123456789.12355555443355115"),
    ],
)
def test_sums_match_redis(text: bytes, by: bytes, total: bytes) -> None:
    assert add_floats(text, by) == total


@pytest.mark.parametrize(
    "text",
    [
        b"",
        b" 1",
        b"1 ",
        b"nan",
        b"1_0",
        b"1e",
        b".",
        b"1e-4951",
        b"1e999999999",
        b"0" * 5120,
        b"0x",
        b"0x.p1",
        b"0x1p16384",
        b"0x1p-16446",
        b"1e-99999999999999999999",
        b"0x1p",
        b"1\x00",
    ],
)
def test_invalid_numbers_are_rejected(text: bytes) -> None:
    with pytest.raises(FloatError) as error:
        add_floats(text, b"1")
    assert not error.value.overflow


@pytest.mark.parametrize(("text", "by"), [(b"inf", b"1"), (b"1", b"-inf"), (b"1e4932", b"1e4932")])
def test_infinite_sum_is_an_overflow(text: bytes, by: bytes) -> None:
    with pytest.raises(FloatError) as error:
        add_floats(text, by)
    assert error.value.overflow


@pytest.mark.parametrize(
    ("text", "by"),
    [(b"0.5", b"1e-4900"), (b"1e4900", b"1e4900"), (b"0." + b"3" * 5000, b"0x" + b"f" * 4000)],
)
def test_longest_numbers_are_added_quickly(text: bytes, by: bytes) -> None:
    """The longest numbers take about 0.1 ms on every replica. Exact fractions took up to 10 ms."""

    assert normalized_ms(min(cpu_s(lambda: add_floats(text, by)) for _ in range(9))) < 1


@given(st.decimals(-(10**9), 10**9, places=6), st.decimals(-(10**9), 10**9, places=6))
def test_sum_is_accurate_to_19_digits(one: Decimal, other: Decimal) -> None:
    total = Decimal(add_floats(str(one).encode(), str(other).encode()).decode())
    assert abs(total - (one + other)) <= Decimal(2) ** -32


@given(st.binary(max_size=40))
def test_arbitrary_bytes_raise_only_float_error(text: bytes) -> None:
    with contextlib.suppress(FloatError):
        add_floats(text, b"0")
