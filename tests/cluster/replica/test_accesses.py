"""Which requests count as accesses, and so keep a key from being evicted as idle."""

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
    Set,
    SetMany,
)
from tests.support.cluster.stage import Stage
from tests.support.native.http import HttpClient, create_server
from tests.support.resp.simulated_client import Client

pytestmark = pytest.mark.slow

ABSENT = Condition(Match.ABSENT)
LOOKUPS = ("EXISTS", "TYPE", "TTL", "PTTL", "EXPIRETIME", "OBJECT ENCODING", "MEMORY USAGE")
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


def survives(use: Callable[[Stage, bytes, int], object], native: bool) -> bool:
    """Repeat ``use`` while the cache turns over, and return whether its key remains."""
    stage = Stage(durable=False, groups=2, native=native, max_memory="2mb")
    key = stage.key_of(0)
    version = stage.set(key, b"3").version
    for number in range(40):
        use(stage, key, number)
        stage.batch([Set(b"filler %d %d" % (number, each), bytes(10_000)) for each in range(10)])
    stage.wait(1.0)
    machines = [node.replicas[0].machine for node in stage.cluster.nodes.values()]
    assert machines[0].stats.evictions > 100
    (last_version,) = {machine.reader.read(key).version for machine in machines}
    return last_version == version


@pytest.mark.parametrize("native", [True, False])
@pytest.mark.parametrize("name", ACCESSES)
def test_key_that_rejects_writes_is_not_evicted(name: str, native: bool) -> None:
    def use(stage: Stage, key: bytes, number: int) -> None:
        op = ACCESSES[name](key, stage.key_of(1), number)
        if isinstance(op, Atomic) and not op.independent:
            stage.batch(op.ops, atomic=True)
        else:
            stage.batch([op])

    assert survives(use, native)


@pytest.mark.parametrize("native", [True, False])
@pytest.mark.parametrize("command", [*LOOKUPS, "STRLEN", "TOUCH", "SETNX"])
def test_redis_lookup_of_metadata_is_no_access(command: str, native: bool) -> None:
    def use(stage: Stage, key: bytes, number: int) -> None:
        client = Client(stage, stage.cluster.names[number % 3])
        client.pipeline((*command.split(), key, *["0"] * (command == "SETNX")))

    assert survives(use, native) == (command not in LOOKUPS)


def test_listing_with_values_is_no_access() -> None:
    def use(stage: Stage, key: bytes, number: int) -> None:
        client = HttpClient(stage, create_server(stage, native=True))
        client.send("GET", f"/v1/keys?values=true&prefix={key.decode()}")
        assert number or b'"value":"3"' in client.receive()

    assert not survives(use, native=True)
