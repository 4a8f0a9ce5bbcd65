"""A write that changes nothing is an access, so a key that is in use is not evicted as idle."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from raftcache.cache.ops import (
    Append,
    Atomic,
    Check,
    Condition,
    Delete,
    Execute,
    Expire,
    Idempotent,
    Incr,
    Match,
    Move,
    Peek,
    Set,
    SetMany,
)
from tests.support.cluster.stage import Stage

pytestmark = pytest.mark.slow

ABSENT = Condition(Match.ABSENT)
Request = Callable[[bytes, bytes, int], Any]
"""Builds an operation from the key in use, a key of another group, and a request number."""

ACCESSES: dict[str, Request] = {
    "incr": lambda key, other, number: Incr(key, bound=3),
    "overflow": lambda key, other, number: Incr(key, 2**63 - 1),
    "idempotent": lambda key, other, number: Idempotent(b"%d" % number, 0, Incr(key, bound=3)),
    "set": lambda key, other, number: Set(key, b"", condition=ABSENT),
    "delete": lambda key, other, number: Delete(key, ABSENT),
    "expire": lambda key, other, number: Expire(key, 1000, ABSENT),
    "append": lambda key, other, number: Append(key, b"0", max_bytes=1),
    "msetnx": lambda key, other, number: SetMany(((key, b""),), only_new=True),
    "copy": lambda key, other, number: Move(key, b"{%b}copy" % key, copy=True),
    "wrong type": lambda key, other, number: Execute("sadd", key, (b"member",)),
    "independent": lambda key, other, number: Atomic((Incr(key, bound=3),), independent=True),
    "before the failure": lambda key, other, number: Atomic((Incr(key), Check(key, ABSENT))),
    "after the failure": lambda key, other, number: Atomic(
        (Incr(b"{%b}zero" % key, bound=0), Incr(key))
    ),
    "no vote": lambda key, other, number: Atomic((Incr(key, bound=3), Incr(other))),
    "yes vote": lambda key, other, number: Atomic((Incr(key), Incr(other, bound=0))),
}


def survives(request: Request, native: bool) -> bool:
    """Repeat ``request`` while the cache turns over, and return whether its key remains."""
    stage = Stage(durable=False, groups=2, native=native, max_memory="2mb")
    key, other = stage.key_of(0), stage.key_of(1)
    stage.set(key, b"3")
    for number in range(40):
        op = request(key, other, number)
        if isinstance(op, Atomic) and not op.independent:
            stage.batch(op.ops, atomic=True)
        else:
            stage.batch([op])
        stage.batch([Set(b"filler %d %d" % (number, each), bytes(10_000)) for each in range(10)])
    stage.wait(1.0)
    machines = [node.replicas[0].machine for node in stage.cluster.nodes.values()]
    assert machines[0].stats.evictions > 100
    (value,) = {machine.read(key).value for machine in machines}
    return value == b"3" and stage.read(key).version < machines[0].cache.table.version - 150


@pytest.mark.parametrize("native", [True, False])
@pytest.mark.parametrize("name", ACCESSES)
def test_key_that_rejects_writes_is_not_evicted(name: str, native: bool) -> None:
    assert survives(ACCESSES[name], native)


def test_key_that_is_only_inspected_is_evicted() -> None:
    assert not survives(lambda key, other, number: Peek(key), native=True)
