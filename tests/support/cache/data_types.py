"""Parameters for tests that run once per collection type."""

import pytest

from raftcache.cache.types.collection import TYPES

ADD = {
    "hash": "HSET k {} v",
    "list": "RPUSH k {}",
    "set": "SADD k {}",
    "zset": "ZADD k 1 {}",
    "stream": "XADD k * f {}",
}
each_type = pytest.mark.parametrize("kind", sorted(each.name for each in TYPES.values()))
