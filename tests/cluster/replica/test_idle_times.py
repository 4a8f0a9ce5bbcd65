"""Tests for the leader's sample of idle times."""

import math

from raftcache.cache import Machine
from raftcache.cache.ops import Configure, LogCommand, Set
from raftcache.cluster.replica.idle_times import IdleTimes
from tests.support.cache.machine import apply_command


def test_keys_of_an_earlier_leader_have_no_age_until_they_are_used() -> None:
    """Otherwise they would look young, and the other groups would evict keys to make room."""
    machine = Machine()
    keys = [b"%d" % number for number in range(1000)]
    configure = Configure(10**6, "cache-lru", 1000, 1000)
    apply_command(machine, LogCommand(0, (), (configure, *(Set(key, b"") for key in keys))))
    sample = IdleTimes(machine.cache, 0.0)
    apply_command(machine, LogCommand(0, (), (Set(b"new", b""),)))
    assert sample.quantiles(1.0)
    assert sample.oldest_s(2.0) == math.inf
    sample.on_read(keys, 3.0)
    assert sample.oldest_s(5.0) == 2.0
