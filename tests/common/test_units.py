"""Parsing and formatting of durations and sizes."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftcache.common.units import (
    DURATION_PATTERN,
    format_duration,
    format_size,
    parse_duration,
    parse_duration_ms,
    parse_size,
)


@pytest.mark.parametrize(
    ("text", "milliseconds"),
    [
        ("500ms", 500),
        ("30s", 30_000),
        ("5m", 300_000),
        ("2h", 7_200_000),
        ("1d", 86_400_000),
        ("1.5h", 5_400_000),
        ("0.001s", 1),
        ("1m30s", 90_000),
        ("4.999873211s", 4999),
        ("1h0m0s", 3_600_000),
        ("2h45m0.5s", 9_900_500),
        ("1d1h1m1s1ms", 90_061_001),
        ("30", 30_000),
        ("0", 0),
        ("007s", 7_000),
    ],
)
def test_parse_duration_accepts_number_and_unit(text: str, milliseconds: int) -> None:
    assert parse_duration_ms(text) == milliseconds
    assert parse_duration(text) == milliseconds / 1000


@pytest.mark.parametrize(
    "text",
    [
        *("", "s", "-1s", "+1s", "1 s", "1e3", "1S", "1w", ".5s", "5.s", "٣s", "nan", "1" * 30),
        *("1s\n", "1m30", "1m 30s", "1m-30s", "1s" * 6),
    ],
)
def test_parse_duration_rejects_invalid_input_with_example(text: str) -> None:
    with pytest.raises(ValueError, match="such as 500ms"):
        parse_duration_ms(text)


def test_parse_duration_rejects_fractional_millisecond() -> None:
    with pytest.raises(ValueError, match="shorter than 1ms"):
        parse_duration_ms("0.5ms")


@given(st.integers(0, 2**53))
def test_format_duration_round_trips(milliseconds: int) -> None:
    text = format_duration(milliseconds)
    assert parse_duration_ms(text) == milliseconds
    assert re.search(DURATION_PATTERN, text)


@pytest.mark.parametrize(
    ("text", "size"),
    [
        ("256mb", 256 * 1024**2),
        ("1gb", 1024**3),
        ("64kib", 65_536),
        ("64K", 65_536),
        ("1.5 GB", 1024**3 * 3 // 2),
        ("2tb", 2 * 1024**4),
        ("12b", 12),
        ("12", 12),
        ("0", 0),
    ],
)
def test_parse_size_uses_binary_units(text: str, size: int) -> None:
    assert parse_size(text) == size


@pytest.mark.parametrize("text", ["", "mb", "-1mb", "1pb", "1mbb", "1 000", "1e6", "many"])
def test_parse_size_rejects_invalid_input_with_example(text: str) -> None:
    with pytest.raises(ValueError, match="such as 256mb"):
        parse_size(text)


def test_parse_size_rejects_fractional_byte() -> None:
    with pytest.raises(ValueError, match="whole number of bytes"):
        parse_size("0.3b")


@given(st.integers(0, 2**60))
def test_format_size_round_trips(size: int) -> None:
    assert parse_size(format_size(size)) == size
