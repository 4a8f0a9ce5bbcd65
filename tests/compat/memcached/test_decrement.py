"""Tests of the read-modify-write path that a decrement takes when it would fall below 0."""

from __future__ import annotations

import pytest

from raftcache.compat.memcached.operations import MemcachedError, _decrement


def test_decrement_stops_at_zero() -> None:
    assert (_decrement(b"3", 50), _decrement(b"53", 50)) == (b"0", b"3")


@pytest.mark.parametrize("value", [b"03", b"-0", b"-1", b"%d" % 2**63])
def test_decrement_rejects_concurrently_written_value_that_is_not_a_counter(value: bytes) -> None:
    with pytest.raises(MemcachedError, match="non-numeric"):
        _decrement(value, 50)
