"""Tests for the conversion of results to Redis errors."""

import msgspec
import pytest

from raftcache.cache.errors import LimitError
from raftcache.cache.ops import Cause, Result, Status
from raftcache.compat.redis.commands.rendering import checked


def test_each_limit_cause_has_its_own_error_after_forwarding() -> None:
    numbers = [0, *range(Cause.VALUE_TOO_LONG, Cause.POSTPONED)]
    texts = set()
    for number in numbers:
        encoded = msgspec.msgpack.encode(Result(Status.LIMIT_EXCEEDED, number=number))
        with pytest.raises(LimitError) as raised:
            checked(msgspec.msgpack.decode(encoded, type=Result))
        texts.add(str(raised.value))
    assert len(texts) == len(numbers)
