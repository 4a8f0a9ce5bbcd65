"""Commands that derive a value from the stored one take one step, so they cannot lose a race."""

from typing import Any

import pytest

from raftcache.cache.ops import STALE, Get, Set
from raftcache.compat.memcached.operations import (
    Expiry,
    MemcachedError,
    increment,
    increment_or_create,
    mark_stale,
    store,
)
from tests.support.cluster.stage import Stage


@pytest.fixture(scope="module")
def stage() -> Stage:
    return Stage(durable=False, groups=1)


def run_after_write(stage: Stage, steps: Any, value: bytes) -> None:
    """Run one step of a command, just after another client has stored ``value``."""
    (op,) = next(steps)
    stage.submit(Set(b"k", value, ttl_ms=60_000, flags=7), 0)
    with pytest.raises(StopIteration):
        steps.send((stage.submit(op, 0),))


def test_rewrite_succeeds_despite_concurrent_write(stage: Stage) -> None:
    for steps, value, flags in (
        (increment(b"k", -50), b"3", 7),
        (increment(b"k", -99), b"0", 7),
        (store(b"k", b"x", b"P", 0, Expiry(), None, 100), b"x53", 7),
        (mark_stale(b"k", None, None), b"53", STALE | 7),
    ):
        run_after_write(stage, steps, b"53")
        entry = stage.submit(Get(b"k"), 0)
        assert (entry.value, entry.flags) == (value, flags) and entry.ttl_ms > 0


@pytest.mark.parametrize("value", [b"03", b"-0", b"-1", b"%d" % 2**63])
def test_decrement_rejects_value_that_is_not_a_counter(stage: Stage, value: bytes) -> None:
    with pytest.raises(MemcachedError, match="non-numeric"):
        run_after_write(stage, increment(b"k", -50), value)


def test_counter_creation_does_not_overwrite_concurrent_one(stage: Stage) -> None:
    steps: Any = increment_or_create(b"counter", 1, 0, Expiry())
    next(steps)  # requests exclusive use of the connection
    (op,) = next(steps)
    missing = stage.submit(op, 0)
    stage.submit(Set(b"counter", b"5"), 0)
    (create,) = steps.send((missing,))
    rejected = stage.submit(create, 0)
    assert stage.submit(Get(b"counter"), 0).value == b"5"
    (retry,) = steps.send((rejected,))
    assert stage.submit(retry, 0).number == 6
